"""The file system interface that consensus needs, and its real implementation.

A simulated disk implements the same interface and loses unsynced writes in a crash. Every method
raises an OSError that names the file. A caller that writes acknowledged data must then halt the
node and never retry: Linux calls the lost pages clean, so they can still be read, and a later sync
succeeds without them, also in another process. Only a full disk is recoverable, and only before
anything relies on the write (see `raising_disk_full`).
"""

import asyncio
import errno
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from timeball._system import files, users
from timeball.cluster.raft.errors import DiskFull, HeldElsewhere, Misconfigured
from timeball.cluster.raft.storage.io_thread import DiskWriter, IoThread
from timeball.cluster.runtime.data_lock import DataLock, InUse, InUseElsewhere
from timeball.cluster.runtime.eager_task import shielded

_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
SPARE_FILES = 16
"""A file system that can hold fewer new files than this counts as full."""


@contextmanager
def raising_disk_full() -> Iterator[None]:
    """Raise DiskFull instead of an out-of-space OSError. The block must be safe to abandon."""
    try:
        yield
    except OSError as error:
        if error.errno in _DISK_FULL_ERRNOS:
            raise DiskFull(str(error)) from error
        raise


class _AddFilename:
    """Adds the file name to an OSError, which calls on file descriptors leave out."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def __enter__(self) -> None:
        return

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, OSError) and error.filename is None:
            error.filename = str(self._path)


class DiskFile(Protocol):
    """An open file."""

    def append(self, data: bytes) -> None:
        """Write all of `data` at the end; it is durable only after `sync`."""

    def write(self, offset: int, data: bytes) -> None:
        """Overwrite the bytes at `offset` with `data`, which must fit within the file."""

    def read(self, offset: int, length: int) -> bytes:
        """Up to `length` bytes from `offset`; fewer only at the end of the file."""

    def size(self) -> int: ...

    def truncate(self, size: int) -> None: ...

    def sync(self) -> None:
        """Make content and size durable."""

    def drop_cache(self) -> None:
        """Let the next reads get what the disk has. Call `sync` first."""

    def close(self) -> None: ...


class Lock(Protocol):
    """An exclusive lock on a data directory."""

    def close(self) -> None: ...


class Disk(Protocol):
    """A file system, as far as consensus needs one."""

    def lock(self, directory: Path) -> Lock:
        """Create and lock the directory. Raises Misconfigured if another process holds it."""

    def names(self, directory: Path) -> list[str]:
        """The file names in a directory, sorted."""

    def create(self, path: Path) -> DiskFile:
        """An empty file, in place of any old one; its name is durable after `sync_directory`."""

    def open(self, path: Path) -> DiskFile:
        """An existing file; FileNotFoundError otherwise."""

    def replace(self, source: Path, target: Path) -> None: ...

    def remove(self, path: Path) -> None: ...

    def sync_directory(self, directory: Path) -> None:
        """Make creations, renames and removals in the directory durable."""

    def free_bytes(self, directory: Path) -> int:
        """Return the free space, or 0 if no more files can be created."""

    def writer(self) -> DiskWriter:
        """Return a new writer for the journal."""

    async def run_in_thread(self, work: Callable[[], None]) -> None:
        """Run slow disk work without blocking the event loop.

        The work has ended when this returns, even if the caller is cancelled. Until then nothing
        else may touch its files.
        """


class RealFile:
    """A `DiskFile` on the operating system's disk. `confirm` is `DataLock.confirm`."""

    def __init__(self, path: Path, flags: int, confirm: Callable[[], None]) -> None:
        self._confirm = confirm
        self._naming = _AddFilename(path)
        self._fd = files.open_descriptor(path, flags | os.O_RDWR)
        self._size = os.fstat(self._fd).st_size

    def append(self, data: bytes) -> None:
        self.write(self._size, data)

    def write(self, offset: int, data: bytes) -> None:
        view = memoryview(data)
        with self._naming:
            while view:  # a write may be partial, as on a full disk
                self._confirm()
                written = files.pwrite(self._fd, view, offset)
                offset += written
                # The size is updated after each partial write, so that it is right after an error.
                self._size = max(self._size, offset)
                view = view[written:]

    def read(self, offset: int, length: int) -> bytes:
        parts = []
        with self._naming:
            while length > 0:
                part = files.pread(self._fd, length, offset)
                if not part:
                    break
                parts.append(part)
                offset += len(part)
                length -= len(part)
        return b"".join(parts)

    def size(self) -> int:
        return self._size

    def truncate(self, size: int) -> None:
        self._confirm()
        with self._naming:
            files.truncate(self._fd, size)
        self._size = size

    def sync(self) -> None:
        with self._naming:
            files.sync_data(self._fd)
        self._confirm()  # a successor may have read the file before the data arrived

    def drop_cache(self) -> None:
        with self._naming:
            files.drop_cache(self._fd)

    def close(self) -> None:
        os.close(self._fd)


def staged_path(data: Path) -> Path:
    """Return the name that a data directory's replacement gets once it is complete."""
    return Path(f"{data}.new")


def _create_data_directory(directory: Path) -> None:
    """Raise Misconfigured if the data is missing only between the two renames of a recovery.

    No lock covers that moment, and a service manager keeps restarting a damaged node. That node
    would begin a new, empty cluster.
    """
    staged = staged_path(directory)
    if os.path.exists(staged):
        raise Misconfigured(
            f"{directory} is being replaced by {staged}; start the node again to finish that"
        )
    missing = [each for each in directory.parents if not each.exists()]
    directory.mkdir(users.SUBDIRECTORY_MODE, parents=True, exist_ok=True)
    for each in missing:
        # A power loss that drops a parent's name would take the acknowledged data with it.
        _sync_name(each)


def _sync_name(directory: Path) -> None:
    """Make a directory's entry in its parent durable, if this process may."""
    with suppress(OSError):  # the parent may be unreadable, or on a file system without syncs
        files.sync_directory(directory / "..")


class RealDisk:
    """The `Disk` of the operating system. It changes nothing under a lock that it has lost."""

    def __init__(self) -> None:
        self._locks: dict[Path, DataLock] = {}

    def lock(self, directory: Path, waiting: Callable[[], None] = lambda: None) -> Lock:
        """See `DataLock` for `waiting`."""
        if not directory.is_dir():
            _create_data_directory(directory)
        _sync_name(directory)  # the process that created or renamed it may have been killed
        try:
            self._locks[directory] = DataLock(directory, waiting)
        # This is a subclass of InUse, so it comes first.
        except InUseElsewhere as error:
            raise HeldElsewhere(str(error)) from error
        except InUse as error:
            raise Misconfigured(str(error)) from error
        return self._locks[directory]

    def confirm_locks(self) -> None:
        """Raise OSError if another process has taken over a directory that this disk has locked."""
        # The I/O threads call this too, so it iterates over a copy.
        for lock in tuple(self._locks.values()):
            lock.confirm()

    def names(self, directory: Path) -> list[str]:
        return sorted(os.listdir(directory))

    def create(self, path: Path) -> DiskFile:
        self.confirm_locks()
        return RealFile(path, os.O_CREAT | os.O_TRUNC, self.confirm_locks)

    def open(self, path: Path) -> DiskFile:
        return RealFile(path, 0, self.confirm_locks)

    def replace(self, source: Path, target: Path) -> None:
        self.confirm_locks()
        files.replace(source, target)

    def remove(self, path: Path) -> None:
        self.confirm_locks()
        files.remove(path)

    def sync_directory(self, directory: Path) -> None:
        with _AddFilename(directory):
            files.sync_directory(directory)

    def free_bytes(self, directory: Path) -> int:
        self.confirm_locks()  # this periodic call halts an idle node too
        return files.free_bytes(directory, SPARE_FILES)

    def writer(self) -> DiskWriter:
        return IoThread()

    async def run_in_thread(self, work: Callable[[], None]) -> None:
        done = asyncio.get_running_loop().run_in_executor(None, work)
        try:
            await shielded(done)
        except asyncio.CancelledError:
            # A thread cannot be cancelled, and the caller's clean-up closes or deletes its files.
            await asyncio.wait([done])
            raise
