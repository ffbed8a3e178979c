"""Runs Python with the code of this checkout, or of an earlier commit."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from compatibility import facts

TESTS = Path(__file__).parents[2]
COMMITS = {
    "0.13.0": "7331d8cb",
    "0.14.0": "42040259",
    "0.15.0": "5a1f447e",
    "0.16.0": "f7028c4b",
    "0.19.4": "a76fe51a",
    "0.20.0": "9182e48e",
    "0.21.0": "77c63a48",
    "0.22.0": "a60e8d2a",
    "0.23.0": "a7826fc2",
    "0.24.0": "0b9b7bf1",
    "0.25.0": "a095c63f",
}
PREVIOUS = list(COMMITS)[-1]
"""The one release that this checkout runs beside."""


def copy_from_git(release: str, directory: Path, *paths: str) -> None:
    """Copy these paths of a release, or of any commit, into a directory."""
    command = ["git", "archive", COMMITS.get(release, release), *paths]
    archive = subprocess.check_output(command, cwd=TESTS.parent)
    subprocess.run(["tar", "-x", "-C", directory], input=archive, check=True)


def extract(release: str, directory: Path) -> Path:
    """Copy a release, or any commit, from git. Return the directory to import it from."""
    (package := directory / "timeball").mkdir(parents=True)
    copy_from_git(release, package, "client", "cluster", "wheel")
    shutil.copytree(package / "client/toplevel", package, dirs_exist_ok=True)
    return directory


def python(code: Path | None = None) -> list[str]:
    """Return the command for Python with an extracted release, or else with this checkout."""
    path = f"{code}:{TESTS}" if code else TESTS
    return ["env", f"PYTHONPATH={path}", sys.executable, "-P"]


def record_digests(code: Path | None = None) -> facts.Interface:
    """Return the digests of the sample application. Its own process keeps its tasks apart."""
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "digests.json")
        command = [*python(code), "-m", "compatibility.digests.recording", path]
        subprocess.run(command, check=True, timeout=100)
        return facts.read(path)
