"""Downloads what the hosts and the image are made of, and keeps it in build/hosts.

The tests have no route to the outside, so pip gets a directory of wheels there.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from support.debian import make_tree
from support.programs import program

ROOT = Path(__file__).resolve().parents[3]
HOME = ROOT / "build/hosts"
MINIMAL_TREE = HOME / "trees/minimal"
HOST_TREE = HOME / "trees/host"
COMPILER_TREE = HOME / "trees/compiler"
WHEELS = HOME / "wheels"
DIST = HOME / "dist"
"""Has the wheel of this checkout."""
RUN = HOME / "run"
"""Has the disks of the hosts and the images, while the tests run."""
PIP_SETTINGS = "[global]\nno-index = true\nfind-links = /wheels\n"
PYTHON = "python3.15"

_RELEASE = "bookworm"
_HOST_PACKAGES = ("systemd-sysv", "dbus", "openssh-server", "curl", "procps")
_COMPILER_PACKAGES = ("gcc", "libc6-dev")
_BUILD_TOOLS = ("setuptools", "mypy[mypyc]")


def prepare() -> None:
    """Build this checkout's wheel, and whatever else is missing or out of date."""
    _tree(MINIMAL_TREE, _RELEASE, ())
    _tree(HOST_TREE, MINIMAL_TREE, _HOST_PACKAGES)
    _tree(COMPILER_TREE, MINIMAL_TREE, _COMPILER_PACKAGES)
    program("docker-compose")
    uv = Path(sys.executable).with_name("uv")
    _run(uv, "build", "--quiet", "--wheel", "--clear", "--out-dir", DIST, ROOT)
    (wheel,) = DIST.glob("*.whl")
    _wheels(WHEELS, program(PYTHON), f"{wheel}[server,store]", *_BUILD_TOOLS)


def _tree(tree: Path, base: str | Path, packages: tuple[str, ...]) -> None:
    def make() -> None:
        make_tree(tree, base, packages)
        if base == _RELEASE:
            _add_python(tree)

    _cache(tree, [_RELEASE, PYTHON, *packages], make)


def _add_python(tree: Path) -> None:
    """Debian's own is too old. The official images also have theirs in /usr/local."""
    python = program(PYTHON).parents[1]
    shutil.rmtree(tree / "usr/local")
    _run("cp", "--archive", python, tree / "usr/local")
    for flags in tree.glob(f"usr/local/lib/{PYTHON}/_sysconfigdata_*.py"):
        flags.write_text(flags.read_text().replace(str(python), "/usr/local"))


def _wheels(directory: Path, python: Path, *requirements: str) -> None:
    def download() -> None:
        _run(
            *(sys.executable, "-m", "pip", "--python", python, "wheel", "--quiet"),
            *("--constraint", ROOT / "constraints.txt", "--wheel-dir", directory, *requirements),
        )
        (own,) = directory.glob("timeball-*.whl")
        own.unlink()

    pins = [(ROOT / name).read_text("utf-8") for name in ("constraints.txt", "pyproject.toml")]
    _cache(directory, [str(python), *requirements, *pins], download)


def _cache(directory: Path, inputs: list[str], make: Callable[[], None]) -> None:
    """Call `make`, unless it has already made `directory` from these inputs."""
    stamp = directory.with_suffix(".inputs")
    if directory.exists() and stamp.exists() and stamp.read_text("utf-8") == repr(inputs):
        return
    print(f"preparing {directory.relative_to(ROOT)}", flush=True)
    stamp.unlink(missing_ok=True)
    shutil.rmtree(directory, ignore_errors=True)
    make()
    stamp.write_text(repr(inputs), "utf-8")


def _run(*command: str | Path) -> None:
    environment = os.environ | {"TIMEBALL_COMPILE": "0"}
    subprocess.run(command, stdin=subprocess.DEVNULL, env=environment, check=True)
