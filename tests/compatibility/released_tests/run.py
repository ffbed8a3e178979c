"""Runs the tests of earlier releases, unedited, against today's code. It needs the git history.

Usage: `PYTHONPATH=tests python -m compatibility.released_tests.run [RELEASE [PATH ...]] [OPTIONS]`

It takes the tests in `tests/unit/client` that are not `slow` and use only the public client (see
`selection`). A path is relative to that directory, and may end with `::test_name`. Options go to
pytest, as `--name=value`. Any failure gives exit code 1, unless `RELEASE.toml` lists it with its
reason. An entry there is one case, a whole function, or a file that cannot be imported.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory

from compatibility import recorded_releases
from compatibility.digests.processes import TESTS, copy_from_git
from compatibility.released_tests.selection import Selection

HERE = Path(__file__).parent
RELEASES = sorted(path.stem for path in HERE.glob("*.toml"))
CLIENT_TESTS = "tests/unit/client"
PLUGIN = "released_tests_plugin"


def expected_failures(release: str) -> dict[str, str]:
    """Return the reason of each expected failure, by pytest's node id."""
    listed = tomllib.loads((HERE / f"{release}.toml").read_text("utf-8")).get("failures", [])
    return {f"{CLIENT_TESTS}/{test}": each["reason"] for each in listed for test in each["tests"]}


def run(release: str, root: Path, paths: Sequence[str], options: Sequence[str]) -> int:
    """Copy a release's tests to `root`, run them, and return pytest's exit code."""
    copy_from_git(release, root, "tests", "docs", "examples", "README.md", "pyproject.toml")
    for layer in ("client", "wheel", "cluster", "bench"):
        (root / layer).symlink_to(TESTS.parent / layer)
    public_names = recorded_releases.read(recorded_releases.RELEASES / release, "python")
    selection = Selection(root / "tests", public_names)
    expected = expected_failures(release)
    public = [
        f"{file.relative_to(root).as_posix()}::{test}"
        for file in sorted((root / CLIENT_TESTS).rglob("test_*.py"))
        if file.relative_to(root).as_posix() not in expected
        for test in selection.tests_in(file)
    ]
    prefixes = tuple(f"{CLIENT_TESTS}/{path}" for path in paths or [""])
    selected = [test for test in public if test.startswith(prefixes)]
    if not selected:
        print(f"{release} has no test of the public client in {' '.join(paths)}")
        return 1
    plan = {
        "selected": selected,
        "internal_imports": sorted(selection.internal_imports),
        "expected_failures": expected,
    }
    (root / f"tests/{PLUGIN}.json").write_text(json.dumps(plan), "utf-8")
    shutil.copy(HERE / "plugin.py", root / f"tests/{PLUGIN}.py")
    files = dict.fromkeys(test.partition("::")[0] for test in selected)
    command = [sys.executable, "-m", "pytest", "-q", "-p", PLUGIN, "-m", "not slow", "-rfEX"]
    # A test of 0.16.0 leaves a connection open, and the warning would fail some later test.
    command += ["-W", "ignore:unclosed database:ResourceWarning"]
    command += ["--continue-on-collection-errors", *options, *files]
    print(f"The tests of {release}:", flush=True)
    environment = {**os.environ, "PYTHONPATH": str(root / "tests"), "PYTHONSAFEPATH": "1"}
    return subprocess.run(command, cwd=root, env=environment, check=False).returncode


def main() -> int:
    """Run the command line, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0], allow_abbrev=False)
    parser.add_argument("release", nargs="?", choices=RELEASES, help="default: all")
    parser.add_argument("paths", nargs="*", help=f"in {CLIENT_TESTS}, such as durable or agents")
    chosen, options = parser.parse_known_args()
    codes = []
    for release in [chosen.release] if chosen.release else RELEASES:
        with TemporaryDirectory(prefix="timeball-released-") as directory:
            codes.append(run(release, Path(directory), chosen.paths, options))
    return 1 if any(codes) else 0


if __name__ == "__main__":
    sys.exit(main())
