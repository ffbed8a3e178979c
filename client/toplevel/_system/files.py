"""Files as Unix has them: binary, written at an offset, renamed while open, and synced."""

import errno
import os
import re
import sys
from pathlib import Path
from typing import IO
lazy import tempfile

if sys.platform == "win32":
    import shutil

    from timeball._system.windows import files as windows

    _DIRECTORY_ONLY = 0
    NO_FOLLOW = 0
else:
    _DIRECTORY_ONLY = os.O_DIRECTORY
    NO_FOLLOW = os.O_NOFOLLOW

MOVES_DIRECTORY_IN_USE = sys.platform != "win32"
"""Whether a directory can be renamed while any process has one of its files open."""
_UNSUPPORTED = (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL)
"""How file systems on macOS reject F_FULLFSYNC, depending on their driver."""
_FOLDER_NOTES = (".ds_store", ".localized", "icon\r", ".directory", "desktop.ini", "thumbs.db")


def is_of_file_manager(name: str) -> bool:
    """Return whether Finder, Explorer or Dolphin adds a file of this name to users' folders."""
    # Such files appear when a user only looks at a folder, so they must not count as foreign data.
    return name.lower() in _FOLDER_NOTES or name.startswith("._")


def exists(path: Path) -> bool:
    """Return False only if nothing is there. `Path.exists` would also hide a `PermissionError`."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def open_descriptor(path: str | Path, flags: int, mode: int = 0o600) -> int:
    """Like `os.open`, but a new file is private. It may be renamed or removed while it is open."""
    if sys.platform == "win32":
        return windows.open_descriptor(path, flags)
    return os.open(path, flags, mode)


def open_nameless(size: int) -> IO[bytes]:
    """Create a file of zeros that has no name, for `mmap`. Writes go behind them."""
    file: IO[bytes]
    if sys.platform == "linux" and hasattr(os, "memfd_create"):  # no directory need be writable
        file = open(os.memfd_create("timeball"), "r+b")  # noqa: SIM115 (the caller closes it)
    else:
        file = tempfile.TemporaryFile()  # noqa: SIM115
    file.truncate(size)
    file.seek(size)
    return file


def file_system_type(path: Path) -> str:
    """Return the type of the file system that holds a path, or will. Only Linux tells; else ""."""
    try:
        mounts = Path("/proc/self/mounts").read_bytes().splitlines()
    except OSError:
        return ""
    real = Path(os.path.realpath(path))
    holders = []
    for mount in mounts:
        _, escaped, kind, *_ = mount.split(b" ")
        point = re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), escaped)
        if real.is_relative_to(os.fsdecode(point)):
            holders.append((len(point), kind.decode()))
    # The deepest mount point holds the path. Of several mounts there, the latest hides the others.
    return max(reversed(holders), key=lambda holder: holder[0], default=(0, ""))[1]


def pread(descriptor: int, length: int, offset: int) -> bytes:
    """Like `os.pread`."""
    if sys.platform == "win32":
        return windows.pread(descriptor, length, offset)
    return os.pread(descriptor, length, offset)


def pwrite(descriptor: int, data: bytes | memoryview, offset: int) -> int:
    """Like `os.pwrite`."""
    if sys.platform == "win32":
        return windows.pwrite(descriptor, data, offset)
    return os.pwrite(descriptor, data, offset)


def truncate(descriptor: int, size: int) -> None:
    """Like `os.ftruncate`, also while another thread calls `pread` or `pwrite`."""
    if sys.platform == "win32":
        windows.truncate(descriptor, size)
    else:
        os.ftruncate(descriptor, size)


def replace(source: str | Path, target: str | Path) -> None:
    """Like `os.replace`. On Windows, this waits a moment for a virus scanner to close the file."""
    if sys.platform == "win32":
        windows.replace(source, target)
    else:
        os.replace(source, target)


def remove(path: str | Path, *, missing_ok: bool = False) -> None:
    """Like `Path.unlink`, and as patient as `replace`."""
    try:
        if sys.platform == "win32":
            windows.remove(path)
        else:
            os.unlink(path)
    except FileNotFoundError:
        if not missing_ok:
            raise


def sync(descriptor: int) -> None:
    """Write a file's content and attributes, or a directory's entries, to stable storage."""
    if not _flush_drive(descriptor):
        os.fsync(descriptor)


def sync_data(descriptor: int) -> None:
    """Write a file's content and size to stable storage."""
    if not _flush_drive(descriptor):
        getattr(os, "fdatasync", os.fsync)(descriptor)


def drop_cache(descriptor: int) -> None:
    """Make the next reads of a synced file get what the disk has.

    Linux keeps the pages of a failed write, and calls them clean. Elsewhere this does nothing.
    """
    if sys.platform == "linux":
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def _flush_drive(descriptor: int) -> bool:
    """On macOS, fsync leaves the data in the drive's cache; only F_FULLFSYNC flushes that.

    Return False on other systems. A file system without F_FULLFSYNC, such as a network share, gets
    fsync. Any other error is raised: a second sync could succeed although the first lost the data.
    """
    try:
        import fcntl
    except ImportError:
        return False
    full_sync = getattr(fcntl, "F_FULLFSYNC", None)
    if sys.platform == "win32" or full_sync is None:
        return False
    try:
        fcntl.fcntl(descriptor, full_sync)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        os.fsync(descriptor)
    return True


def sync_directory(path: Path) -> None:
    """Keep a power cut from losing a file that was created or renamed in this directory."""
    if hasattr(os, "geteuid"):  # not on Windows, which cannot open a directory
        descriptor = os.open(path, os.O_RDONLY | _DIRECTORY_ONLY)
        try:
            sync(descriptor)
        finally:
            os.close(descriptor)


def free_bytes(directory: Path, spare_files: int = 0) -> int:
    """Return the free space, or 0 if fewer than `spare_files` files can still be created."""
    if sys.platform == "win32":
        return shutil.disk_usage(directory).free
    found = os.statvfs(directory)
    # A file system without a fixed number of inodes, such as Btrfs, reports 0 of them.
    if spare_files and found.f_files and found.f_favail < spare_files:
        return 0
    # `f_bfree` would include the blocks that are reserved for root.
    return found.f_bavail * found.f_frsize


def open_report() -> tuple[int, int]:
    """Return the reading and the writing end of a pipe, whose reads never block."""
    if sys.platform == "win32":
        return windows.open_report()
    # A directory's node reports through it why it cannot start, and its launcher polls.
    reading, writing = os.pipe()
    os.set_blocking(reading, False)
    return reading, writing
