"""Files and their locks on Windows."""

import sys
lazy import tempfile

if sys.platform == "win32":
    import ctypes
    import msvcrt
    import os
    import threading
    import time
    from collections.abc import Callable
    from ctypes.wintypes import HANDLE
    from pathlib import Path
    from typing import TypeVar

    from timeball._system.windows.api import INVALID_HANDLE, check, error_of, kernel

    T = TypeVar("T")

    RETRY_S = 2.0
    """How long a busy file is waited for. The lock of a node's data allows a write 3 s to end."""
    _RETRY_PAUSE_S = 0.01
    _ACCESS_DENIED = 5
    _SHARING_VIOLATION = 32
    _LOCK_VIOLATION = 33
    _READ = 0x8000_0000
    _WRITE = 0x4000_0000
    _SHARE_WRITE = 2
    _SHARE_ALL = 7
    _CREATE_NEW = 1
    _CREATE_ALWAYS = 2
    _OPEN_EXISTING = 3
    _OPEN_ALWAYS = 4
    _REPLACE_EXISTING = 1
    _WRITE_THROUGH = 8
    _FAIL_IMMEDIATELY = 1
    _EXCLUSIVE = 2
    _LOCKED_BYTE = 2**30
    """A lock also blocks reads and writes, so it covers one byte that no locked file has."""
    _seeking = threading.Lock()
    """Held from a seek until its read or write: the journal's thread shares the loop's files."""

    class _Overlapped(ctypes.Structure):
        _fields_ = (("status", ctypes.c_size_t * 2), ("offset", ctypes.c_uint64), ("event", HANDLE))

    def _retried[T](call: Callable[[], T]) -> T:
        """A virus scanner, an indexer or a synced folder may have the file open for a moment."""
        for _ in range(round(RETRY_S / _RETRY_PAUSE_S)):
            try:
                return call()
            except OSError as error:
                # Windows also denies access to a file that is open while it is being replaced or
                # deleted.
                if error.winerror not in (_ACCESS_DENIED, _SHARING_VIOLATION):
                    raise
            time.sleep(_RETRY_PAUSE_S)
        return call()

    def open_descriptor(path: str | Path, flags: int) -> int:
        """`os.open` would translate line ends, and forbid renaming the open file."""
        access = _READ | _WRITE if flags & (os.O_WRONLY | os.O_RDWR) else _READ
        if not flags & os.O_CREAT:
            how = _OPEN_EXISTING
        elif flags & os.O_EXCL:
            how = _CREATE_NEW
        else:
            how = _CREATE_ALWAYS if flags & os.O_TRUNC else _OPEN_ALWAYS

        def create() -> int:
            handle = kernel.CreateFileW(os.fspath(path), access, _SHARE_ALL, None, how, 0, None)
            check(handle != INVALID_HANDLE, path)
            return msvcrt.open_osfhandle(handle, os.O_NOINHERIT | flags & os.O_APPEND)

        return _retried(create)

    def pread(descriptor: int, length: int, offset: int) -> bytes:
        """Seek and read."""
        with _seeking:
            os.lseek(descriptor, offset, os.SEEK_SET)
            return os.read(descriptor, length)

    def pwrite(descriptor: int, data: bytes | memoryview, offset: int) -> int:
        """Seek and write."""
        with _seeking:
            os.lseek(descriptor, offset, os.SEEK_SET)
            return os.write(descriptor, data)

    def truncate(descriptor: int, size: int) -> None:
        """The C library seeks to the new end."""
        with _seeking:
            os.ftruncate(descriptor, size)

    def replace(source: str | Path, target: str | Path) -> None:
        """No directory can be synced, so this asks for the rename itself to be written."""
        names = (os.fspath(source), os.fspath(target))
        flags = _REPLACE_EXISTING | _WRITE_THROUGH
        _retried(lambda: check(kernel.MoveFileExW(*names, flags), source))

    def remove(path: str | Path) -> None:
        """Delete a file."""
        _retried(lambda: os.unlink(path))

    def open_report() -> tuple[int, int]:
        """Use a deleted file. A pipe would block its reader, and its writer after 4 KiB."""
        descriptor, path = tempfile.mkstemp(prefix="timeball-")
        os.close(descriptor)
        try:
            return open_descriptor(path, os.O_RDONLY), open_descriptor(path, os.O_WRONLY)
        finally:
            remove(path)

    def lock(descriptor: int, *, shared: bool, wait: bool) -> bool:
        """Return False if another holds the lock."""
        flags = (0 if shared else _EXCLUSIVE) | (0 if wait else _FAIL_IMMEDIATELY)
        place = ctypes.byref(_Overlapped(offset=_LOCKED_BYTE))
        if kernel.LockFileEx(msvcrt.get_osfhandle(descriptor), flags, 0, 1, 0, place):
            return True
        check(ctypes.get_last_error() == _LOCK_VIOLATION)
        return False

    def unlock(descriptor: int) -> None:
        """Undo one `lock`."""
        place = ctypes.byref(_Overlapped(offset=_LOCKED_BYTE))
        check(kernel.UnlockFileEx(msvcrt.get_osfhandle(descriptor), 0, 1, 0, place))

    def is_locked(descriptor: int) -> bool:
        """Return whether another descriptor has an exclusive lock."""
        if not lock(descriptor, shared=True, wait=False):
            return True
        unlock(descriptor)  # closing may release it late
        return False

    def exclude_writers(descriptor: int) -> bool:
        """Become a file's only writer. A copy in a child keeps that, but no lock of `lock`."""
        try:
            _reopen(descriptor, _READ | _WRITE, _SHARE_ALL & ~_SHARE_WRITE)
        except OSError as error:
            if error.winerror != _SHARING_VIOLATION:
                raise
            return False
        return True

    def admit_writers(descriptor: int) -> None:
        """Undo `exclude_writers`, once no other process has a copy of the descriptor."""
        _reopen(descriptor, _READ, _SHARE_ALL)

    def _reopen(descriptor: int, access: int, share: int) -> None:
        handle = kernel.ReOpenFile(msvcrt.get_osfhandle(descriptor), access, share, 0)
        if handle == INVALID_HANDLE:
            raise error_of()
        reopened = msvcrt.open_osfhandle(handle, os.O_NOINHERIT)
        # A handle's sharing mode is fixed, so a new handle takes over the caller's descriptor.
        os.dup2(reopened, descriptor, inheritable=False)
        os.close(reopened)
