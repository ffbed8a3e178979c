"""Copies the web UI's libraries from the packages that package.json pins.

`--check` fails instead if a copy differs. Run `make node_modules` first.
"""

import re
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
VENDOR = ROOT / "cluster/ui/static/vendor"
SOURCES = {
    "dagre.js": "@dagrejs/dagre/dist/dagre.esm.js",
    "dagre-license.txt": "@dagrejs/dagre/LICENSE",
    "preact.js": "preact/dist/preact.mjs",
    "preact-hooks.js": "preact/hooks/dist/hooks.mjs",
    "preact-license.txt": "preact/LICENSE",
    "htm.js": "htm/dist/htm.mjs",
    "htm-license.txt": "htm/LICENSE",
    "uplot.js": "uplot/dist/uPlot.esm.js",
    "uplot.css": "uplot/dist/uPlot.min.css",
    "uplot-license.txt": "uplot/LICENSE",
}


def contents(source: str) -> bytes:
    """Read a package's file. Browsers cannot resolve package names, and no source map is served."""
    data = (ROOT / "node_modules" / source).read_bytes()
    data = data.replace(b'from"preact"', b'from"./preact.js"')
    return re.sub(rb"//# sourceMappingURL=\S+\n?", b"", data)


def main() -> None:
    for name, source in SOURCES.items():
        if "--check" not in sys.argv:
            (VENDOR / name).write_bytes(contents(source))
        elif (VENDOR / name).read_bytes() != contents(source):
            sys.exit(f"{VENDOR / name} differs from {source}: run tests/ui/vendor.py")
    if unknown := {path.name for path in VENDOR.iterdir() if path.suffix != ".ts"} - set(SOURCES):
        sys.exit(f"{VENDOR} has files that no pinned package provides: {sorted(unknown)}")


if __name__ == "__main__":
    main()
