"""`NODE_LOCK`, which a directory's node holds, or a command that replaces its data."""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from timeball._system import files, locks, users
from timeball.client.runtime.directory_layout import NODE_LOCK

_POLL_S = 0.02


def acquire(directory: Path, waiting: Callable[[], None]) -> int:
    """Return the locked file's descriptor. `waiting` is called while another process holds it."""
    path = directory / NODE_LOCK
    try:
        # Root gives this file to the directory's owner below, so it must not follow a link.
        lock = files.open_descriptor(path, os.O_RDWR | os.O_CREAT | files.NO_FOLLOW, 0o600)
    except PermissionError:
        if not path.exists():
            raise
        _remove_foreign(path, waiting)
        return acquire(directory, waiting)
    try:
        owner = directory.stat()
        # A file that root's command has created would lock the directory's owner out.
        if owner.st_uid != os.fstat(lock).st_uid:
            with suppress(OSError):  # only root may, and some file systems have no owners
                users.give(lock, owner)
        _wait_for(lock, waiting)
    except BaseException:
        os.close(lock)
        raise
    return lock


def _remove_foreign(path: Path, waiting: Callable[[], None]) -> None:
    """Delete the file that root's `flock` has created, once that command has ended."""
    with suppress(PermissionError), path.open("rb") as file:
        _wait_for(file.fileno(), waiting)
    path.unlink(missing_ok=True)


def _wait_for(lock: int, waiting: Callable[[], None]) -> None:
    while not locks.try_lock(lock):
        waiting()
        time.sleep(_POLL_S)
