"""Runs the tests of earlier releases, unedited, against today's code. It needs the git history.

Usage: `PYTHONPATH=tests python -m compatibility.released_tests.run [RELEASE [PATH ...]] [OPTIONS]`

It takes the tests in `tests/unit/client` that are not `slow` and use only the public client (see
`selection`). A path is relative to that directory, and may end with `::test_name`. Options go to
pytest, as `--name=value`.

The exit code is 1 unless exactly those tests fail that `RELEASE.toml` lists under `failures`. An
entry there is one case, a whole function, or a file that cannot be imported. The tests under
`warnings` turn a newer warning into an error, and must pass once it is ignored.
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


def listed(release: str, table: str, key: str) -> dict[str, str]:
    """Return one value of each entry in a release's list, by test."""
    entries = tomllib.loads((HERE / f"{release}.toml").read_text("utf-8")).get(table, [])
    return {f"{CLIENT_TESTS}/{test}": each[key] for each in entries for test in each["tests"]}


def _python_in(root: Path) -> Path:
    """Return this Python by another path. Some tests do not quote it, so it must have no space."""
    if " " not in sys.executable:
        return Path(sys.executable)
    (link := root / ".venv").symlink_to(sys.prefix)
    return link / Path(sys.executable).relative_to(sys.prefix)


def run(
    release: str, root: Path, paths: Sequence[str], only_listed: bool, options: Sequence[str]
) -> int:
    """Copy a release's tests to `root`, run them, and return pytest's exit code."""
    copy_from_git(release, root, "tests", "docs", "examples", "README.md", "pyproject.toml")
    for layer in ("client", "wheel", "cluster", "bench"):
        (root / layer).symlink_to(TESTS.parent / layer)
    public_names = recorded_releases.read(recorded_releases.RELEASES / release, "python")
    selection = Selection(root / "tests", public_names)
    expected = listed(release, "failures", "reason")
    ignored = listed(release, "warnings", "pattern")
    public = [
        f"{file.relative_to(root).as_posix()}::{test}"
        for file in sorted((root / CLIENT_TESTS).rglob("test_*.py"))
        if file.relative_to(root).as_posix() not in expected
        for test in selection.tests_in(file)
    ]
    functions = {test.partition("[")[0] for test in (*expected, *ignored) if "::" in test}
    if unknown := functions.difference(public):
        print(f"{release}.toml lists tests that are not run: {', '.join(sorted(unknown))}")
        return 1
    prefixes = tuple(f"{CLIENT_TESTS}/{path}" for path in paths or [""])
    selected = [test for test in public if test.startswith(prefixes)]
    if not selected:
        print(f"{release} has no test of the public client in {' '.join(paths)}")
        return 1
    if only_listed and not (selected := sorted(functions.intersection(selected))):
        return 0
    plan = {
        "selected": selected,
        "internal_imports": sorted(selection.internal_imports),
        "expected_failures": expected,
        "ignored_warnings": ignored,
    }
    (root / f"tests/{PLUGIN}.json").write_text(json.dumps(plan), "utf-8")
    shutil.copy(HERE / "plugin.py", root / f"tests/{PLUGIN}.py")
    command = [_python_in(root), "-m", "pytest", "-q", "-p", PLUGIN, "-m", "not slow", "-rfE"]
    # A test of 0.16.0 leaves a connection open, and the warning would fail some later test.
    command += ["-W", "ignore:unclosed database:ResourceWarning"]
    command += ["--continue-on-collection-errors", *options, CLIENT_TESTS]
    print(f"The tests of {release}:", flush=True)
    environment = {**os.environ, "PYTHONPATH": str(root / "tests"), "PYTHONSAFEPATH": "1"}
    return subprocess.run(command, cwd=root, env=environment, check=False).returncode


def main() -> int:
    """Run the command line, and return the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0], allow_abbrev=False)
    parser.add_argument("release", nargs="?", choices=RELEASES, help="default: all")
    parser.add_argument("paths", nargs="*", help=f"in {CLIENT_TESTS}, such as durable or agents")
    parser.add_argument("--listed", action="store_true", help="only the tests in the lists")
    chosen, options = parser.parse_known_args()
    codes = []
    for release in [chosen.release] if chosen.release else RELEASES:
        with TemporaryDirectory(prefix="timeball-released-") as directory:
            codes.append(run(release, Path(directory), chosen.paths, chosen.listed, options))
    return 1 if any(codes) else 0


if __name__ == "__main__":
    sys.exit(main())
