"""Sets up Wine and a Windows Python under build/wine, and runs that Python with the arguments.

    python tests/support/wine.py --install       build this checkout's wheel, and install it there
    python tests/support/wine.py -m pytest …     run the Windows Python

The first form needs `PYTHONPATH=tests`.

Wine 8 lacks a library that wheels in Rust import. Without a newer Wine on PATH, Debian 13's is
unpacked by `debootstrap`, which needs root.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
HOME = ROOT / "build" / "wine"
PYTHON_VERSION = "3.15"
_OLDEST_WINE = 9
_DEBIAN = HOME / "debian"
_BASE_PYTHON = HOME / "python"
_VENV = HOME / "venv"
_VARIABLES = {
    "WINEPREFIX": str(HOME / "prefix"),
    "WINEDEBUG": "-all",
    "WINEDLLOVERRIDES": "mscoree,mshtml=",
    "LC_ALL": "C.UTF-8",  # the encoding of file names
}


def python_command() -> list[str]:
    """Return the command of the Windows Python, in a virtual environment as users have it."""
    return [*_wine_command(), str(_VENV / "Scripts" / "python.exe")]


def _wine_command() -> list[str]:
    variables = ["env", "-u", "PYTHONDONTWRITEBYTECODE", *map("=".join, _VARIABLES.items())]
    if not _DEBIAN.exists():
        return [*variables, "wine"]
    # Only these processes see the other /usr. All other paths stay the same for them.
    script = 'mount --bind "$0" /usr && exec /usr/lib/wine/wine64 "$@"'
    return [*variables, "unshare", "--mount", "sh", "-c", script, str(_DEBIAN / "usr")]


def install() -> None:
    """Set up what is missing, and install the wheel with the packages of the tests."""
    HOME.mkdir(parents=True, exist_ok=True)
    if not (_BASE_PYTHON / "python.exe").exists():
        _download_python()
    if not (_DEBIAN.exists() or _has_recent_wine()):
        _unpack_wine()
    if not _VENV.exists():
        _run(*_wine_command(), _BASE_PYTHON / "python.exe", "-m", "venv", "--without-pip", _VENV)
    uv = Path(sys.executable).with_name("uv")
    wheels = HOME / "wheels"
    _run(uv, "build", "--quiet", "--wheel", "--clear", "--out-dir", wheels, ROOT)
    (wheel,) = wheels.glob("*.whl")
    _run(
        *(uv, "pip", "install", "--quiet", "--constraints", ROOT / "constraints.txt"),
        *("--python-platform", "windows", "--python-version", PYTHON_VERSION),
        *("--target", _VENV / "Lib" / "site-packages", "--reinstall-package", "timeball"),
        f"timeball[test] @ {wheel.as_uri()}",
    )


def _download_python() -> None:
    from project import release_check  # only `--install` needs PYTHONPATH

    shutil.rmtree(_BASE_PYTHON, ignore_errors=True)  # micromamba refuses what a failure has left
    try:
        _run(
            *("micromamba", "create", "--yes", "--quiet", "--prefix", _BASE_PYTHON),
            *("--platform", "win-64", "--override-channels", "--channel", "conda-forge"),
            f"python={PYTHON_VERSION}",
        )
    except OSError, subprocess.CalledProcessError:
        release_check.cannot_run(f"micromamba cannot install Python {PYTHON_VERSION} for Windows")


def _has_recent_wine() -> bool:
    if shutil.which("wine") is None:
        return False
    found = re.search(r"wine-(\d+)", subprocess.check_output(["wine", "--version"], text=True))
    return found is not None and int(found[1]) >= _OLDEST_WINE


def _unpack_wine() -> None:
    # Only `--install` needs PYTHONPATH.
    from project import release_check, system_packages
    from support.debian import make_tree

    lacking = system_packages.missing(["debootstrap"])
    if os.geteuid() != 0 or (lacking and not system_packages.install(lacking)):
        release_check.cannot_run(f"it needs Wine {_OLDEST_WINE} or newer, or root on Debian")
    make_tree(_DEBIAN, "trixie", ["wine", "wine64"])


def _run(*command: str | Path) -> None:
    environment = os.environ | {"TIMEBALL_COMPILE": "0"}
    subprocess.run(command, stdin=subprocess.DEVNULL, env=environment, check=True)


if __name__ == "__main__":
    if sys.argv[1:] == ["--install"]:
        install()
    else:
        os.execvp("env", [*python_command(), *sys.argv[1:]])
