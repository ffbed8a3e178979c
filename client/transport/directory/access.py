"""Opens the directory of a node, and makes sure that only its owner can use it."""

import shlex
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from timeball._system import files, locks, users
from timeball.client.runtime.directory_layout import BACKUPS, DATA, SETTINGS, START_LOCK, USERS_LOCK

_HARMLESS = {DATA, BACKUPS, SETTINGS, ".gitignore", ".gitkeep", ".keep", "lost+found"}
# A list lets blocks nest. The CLI enters one for each command that adds nothing to the cluster.
_only_existing: list[None] = []


class UnusableDirectory(Exception):
    """No node can serve a directory. The message says why, and what to do."""


@contextmanager
def only_existing() -> Iterator[None]:
    """Keep this process's clients from setting up a new directory, whose path may be mistyped."""
    _only_existing.append(None)
    try:
        yield
    finally:
        _only_existing.pop()


def is_short_command() -> bool:
    """Return whether this process is within `only_existing`."""
    return bool(_only_existing)


def open_private(path: Path) -> int:
    """Open the lock of the directory, which may be new. Raises UnusableDirectory, OSError."""
    if not files.exists(path) and not _only_existing:
        _create(path)
    if path.exists():
        _check_owner(path)
    if _only_existing and not any(files.exists(path / name) for name in (DATA, START_LOCK)):
        raise UnusableDirectory("no program has stored jobs there; check the path")
    # The directory's node has no API keys, so these permissions are its only access control.
    _make_private(path)
    return locks.open_directory_lock(path, USERS_LOCK)


def _create(path: Path) -> None:
    """Sync the parents too, or a power cut could lose the directory with all its jobs."""
    new = [each for each in (path, *path.parents) if not each.exists()]
    users.create_private(path)
    for each in new:
        # A sync opens the parent for reading, which this user may only be allowed to enter.
        with suppress(PermissionError):
            files.sync_directory(each.parent)


def _check_owner(path: Path) -> None:
    if not path.is_dir():
        raise UnusableDirectory("it is a file, not a directory")
    # Root may use any directory, because `launch` starts the node as the directory's owner.
    if users.user_id() != 0 and not users.is_own(path):
        raise UnusableDirectory(
            f"it belongs to user {users.owner_name(path)}; run this as that user, or name a "
            "directory of your own"
        )


def _is_harmless(name: str) -> bool:
    return name in _HARMLESS or name.startswith("node.") or files.is_of_file_manager(name)


def _make_private(path: Path) -> None:
    """Change the permissions of a directory that was made for the node, but of no other."""
    if users.is_private(path):
        return
    status = path.stat()
    # The sticky bit marks a shared directory such as /tmp, which must stay open even if empty.
    is_public = status.st_mode & stat.S_ISVTX
    # Other files may be in use by other users. And one of the node's own files that another user
    # has planted, such as its settings, would still be trusted after the change.
    foreign = [
        each.name
        for each in path.iterdir()
        if not _is_harmless(each.name) or users.is_planted(each, status)
    ]
    if foreign or is_public:
        raise UnusableDirectory(
            "other users have access to it"
            + (f", and it holds other files, such as {min(foreign)!r}" if foreign else "")
            + f"; name a directory of its own, such as {shlex.quote(f'dir:{path}/jobs')}"
            + ("" if is_public else f", or make it private {users.PRIVACY_ADVICE}")
        )
    users.make_private(path)
