"""Launches the node of a directory as a process that belongs to no program."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from timeball._system import processes, users
from timeball.client.runtime.extras import needs_extra
from timeball.client.runtime.log_thread import DeferringLogger
from timeball.client.transport.directory.access import UnusableDirectory, is_short_command

log = DeferringLogger("timeball.client")

_NODE = "timeball.cluster.directory"
_INHERITED = ("PATH", "PYTHON", "LANG", "LC_", "TZ", *processes.SYSTEM_VARIABLES)
"""Prefixes of variables. The others may be secrets, which another user's node must not get."""


def require_server() -> None:
    """Raise UnusableDirectory unless this program could launch a node."""
    if getattr(sys, "frozen", False):
        raise UnusableDirectory(
            "a frozen program has no Python for its node; use `timeball server`"
        )
    # A client can be installed without the extra `server`, which brings this library.
    if find_spec("pysyncobj") is None:
        raise UnusableDirectory(f"its node {needs_extra('server')}")


def launch(path: Path, start_lock: int, errors: int) -> None:
    """Start a node as the directory's owner. Raises UnusableDirectory.

    The node releases `start_lock` when it serves, or when it has written to `errors` why not.
    """
    require_server()
    python = processes.standalone_python()
    user = users.as_owner_of(path)
    # The node must import the same Timeball as this program, which may have changed `sys.path`.
    environment = _variables() | {"PYTHONPATH": os.pathsep.join(import_path())}
    try:
        if user:
            _check_reachable(path, python, user)
        # `-P` keeps the working directory, where the data is, off the import path.
        arguments = ["-P", "-m", _NODE, str(path)]
        processes.start_detached(
            arguments, environment, start_lock, stderr=errors, cwd=path, **user
        )
    except OSError as error:
        raise UnusableDirectory(f"its owner cannot run {python}: {error.strerror}") from error


def _check_reachable(path: Path, python: str, user: dict[str, Any]) -> None:
    """SQLite opens the archive by its absolute path, which root may reach and the owner not.

    A command then starts no node, which the owner's programs would go on to use.
    """
    probe = [python, "-I", "-S", "-c", "import os, sys; os.stat(sys.argv[1])", str(path)]
    if subprocess.run(probe, capture_output=True, env=_variables(), check=False, **user).returncode:
        closed = [each for each in path.parents if not each.stat().st_mode & 0o001] or [path.parent]
        problem = (
            f"its owner may not enter {closed[-1]}, so a node that is started from here cannot use "
            "the history. Let the owner in; or, if it belongs to a service with DynamicUser=yes, "
            "start that service first"
        )
        if is_short_command():
            raise UnusableDirectory(problem)
        log.warning("%s: %s", path, problem)


def _variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if name.startswith(_INHERITED)}


def import_path() -> list[str]:
    """Put the program's own directories last: its `secrets.py` must not hide the standard one."""
    paths = list(map(os.path.abspath, sys.path))
    standard = os.path.dirname(os.__file__)
    first = paths.index(standard) if standard in paths else 0
    # The directory that holds this Timeball stays ahead of any other installed copy.
    with_timeball = [each for each in paths[:first] if Path(each) == Path(__file__).parents[4]]
    return [standard, *with_timeball, *paths[first:], *paths[:first]]
