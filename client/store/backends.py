"""A directory and a bucket, which hold objects named `FOLDER/NAME`.

Each method of `Backend` makes one attempt: it blocks, may be called in any thread, and raises
OSError. `access` decides how long to wait, and what to repeat.
"""

import os
import stat
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Protocol

from timeball._system import files, users
from timeball.client.errors import InvalidRequest
from timeball.client.runtime.extras import needs_extra
from timeball.client.store.bucket_options import BucketOptions, summary

PARTIAL = ".partial"
"""Ends the name of a file that is still being written, or whose writer has died."""
PAGE_KEYS = 10_000
_CHUNK_BYTES = 64 * 1024
_READ_TIMEOUT = timedelta(seconds=30)
_STREAM_RETRIES = 5
_PARTS_IN_FLIGHT = 2
_PART_TIMEOUT = timedelta(minutes=5)
"""For each 10 MiB of an upload in parts."""
_SHARED = stat.S_IWGRP | stat.S_IWOTH | stat.S_ISGID
"""A directory with one of these bits was set up for several users."""
_OF_A_GROUP = stat.S_IWGRP | stat.S_ISGID


class Backend(Protocol):
    """Where the objects are."""

    def put(self, key: str, data: memoryview, limit_s: float = 60) -> bool:
        """Write an object, which appears whole and is durable when this returns.

        Nothing waits for it after `limit_s`. Return whether the store keeps deleted objects.
        """

    def confirm(self, key: str) -> None:
        """Make an object durable that another process may have only just written."""

    def get(self, key: str, on_progress: Callable[[], None]) -> memoryview:
        """Read an object. Raises FileNotFoundError, and what `on_progress` raises."""

    def keys(self, folder: str = "", after: str = "") -> list[str]:
        """List the objects of a folder, or all, in order. Fewer than `PAGE_KEYS` are the last."""

    def delete(self, key: str) -> None:
        """Delete an object, if it exists."""


class Directory:
    """A directory that all clients and workers can reach.

    What it holds is private to its owner. If it was set up for several users, what it holds gets
    its group and permissions instead, whatever the umask.
    """

    def __init__(self, root: Path) -> None:
        self._root = root
        with suppress(OSError):  # each use reports it
            # A missing parent may be a volume that is not mounted.
            is_for_group = root.parent.stat().st_mode & _OF_A_GROUP == _OF_A_GROUP
            root.mkdir(0o770 if is_for_group else users.SUBDIRECTORY_MODE, exist_ok=True)

    def put(self, key: str, data: memoryview, limit_s: float = 60) -> bool:  # noqa: ARG002
        path = self._root / key
        # The root is not created again: if its volume is gone, the value would go to another disk.
        path.parent.mkdir(users.SUBDIRECTORY_MODE, exist_ok=True)
        root = self._root.stat()
        _hand_over(path.parent, root)
        partial = path.with_name(path.name + PARTIAL)
        try:
            with open(partial, "wb", opener=files.open_descriptor) as file:
                _hand_over(partial, root)
                file.write(data)
                file.flush()
                files.sync(file.fileno())
            files.replace(partial, path)
        except OSError:
            self.delete(key + PARTIAL)
            raise
        self.confirm(key)
        return False

    def confirm(self, key: str) -> None:
        files.sync_directory((self._root / key).parent)
        # The folder may be new too, and its entry is in the root.
        files.sync_directory(self._root)

    def get(self, key: str, on_progress: Callable[[], None]) -> memoryview:
        with (self._root / key).open("rb", buffering=0) as file:
            data = memoryview(bytearray(os.fstat(file.fileno()).st_size))
            size = 0
            while count := file.readinto(data[size : size + 16 * _CHUNK_BYTES]):
                size += count
                on_progress()
        return data[:size]

    def keys(self, folder: str = "", after: str = "") -> list[str]:
        if not files.exists(self._root.parent):
            # An empty list would make every value look lost. An error makes the caller wait.
            raise OSError(f"the directory {self._root.parent} does not exist: mount or create it")
        root = self._root.stat()
        first = after.partition("/")[0]
        found: list[str] = []
        for each in [folder] if folder else sorted(os.listdir(self._root)):
            if each < first or each == "lost+found":
                continue
            try:
                _share(self._root / each, root)  # an earlier release has used the umask
                keys = sorted(f"{each}/{name}" for name in os.listdir(self._root / each))
            except FileNotFoundError, NotADirectoryError:
                os.scandir(self._root).close()  # without it the store is down, not empty
            except PermissionError:
                # A sweep lists all folders, and goes on past one that it may not read.
                if folder:
                    raise
            else:
                found += [key for key in keys if each > first or key > after]
            if len(found) >= PAGE_KEYS:
                break
        return found

    def delete(self, key: str) -> None:
        path = self._root / key
        path.unlink(missing_ok=True)
        with suppress(OSError):  # it is not empty
            # Each value has its own folder.
            # A `put` that loses its folder to this fails, and is repeated.
            path.parent.rmdir()


def _is_unix() -> bool:
    """Windows has no user ids."""
    return hasattr(os, "geteuid")


def _hand_over(path: Path, root: os.stat_result) -> None:
    """Let the users of the store's directory use a new file or folder."""
    if root.st_mode & _SHARED:
        _share(path, root)
    elif _is_unix() and os.geteuid() == 0 and root.st_uid != 0:  # as in an enqueue with sudo
        with suppress(OSError):  # the file system has no owners
            os.chown(path, root.st_uid, root.st_gid, follow_symlinks=False)


def _share(path: Path, root: os.stat_result) -> None:
    """Give a file or folder of this user the group and the permissions of a shared root."""
    if not (root.st_mode & _SHARED and _is_unix()) or (own := path.lstat()).st_uid != os.geteuid():
        return
    mode = root.st_mode & (0o2777 if stat.S_ISDIR(own.st_mode) else 0o666)
    # Other users may read only if they may write, or if the owner has no other way in.
    if mode & stat.S_IRWXO and not mode & stat.S_IWOTH and users.is_owner_in_group(root):
        mode &= ~stat.S_IRWXO
    if own.st_gid != root.st_gid:
        with suppress(OSError):  # the user is not in that group
            os.chown(path, -1, root.st_gid, follow_symlinks=False)
    if stat.S_IMODE(own.st_mode) != mode and not stat.S_ISLNK(own.st_mode):
        with suppress(OSError):  # the file system has no permissions
            path.chmod(mode)


class Bucket:
    """S3, Google Cloud Storage or Azure. Raises ValueError for an invalid setting."""

    _used_by = 0
    """The process that has started obstore's threads, which a fork does not copy."""

    def __init__(self, url: str, options: Mapping[str, str]) -> None:
        try:
            import obstore
        except ImportError:
            raise ValueError(f"{url} {needs_extra('store')}") from None
        self._errors: Any = obstore.exceptions
        self._url = url
        self._options = BucketOptions(url, options)
        # A large download may take any time, so only a pause in it counts as a failure.
        self._reader = self._options.open(timeout=timedelta(days=1), read_timeout=_READ_TIMEOUT)
        self._writers: dict[int, Any] = {}
        """By their timeouts in seconds. That is the only way to end a request."""

    def put(self, key: str, data: memoryview, limit_s: float = 60) -> bool:
        # Rounding up to a power of two bounds the number of clients in `_writers`.
        timeout_s = 1 << int(limit_s).bit_length()
        with self._translating_errors():
            if timeout_s not in self._writers:
                self._writers[timeout_s] = self._options.open(timeout=timedelta(seconds=timeout_s))
            # An interrupted multipart upload would leave its parts.
            written = self._writers[timeout_s].put(key, data, use_multipart=False)
        # Google numbers every object, whether or not the bucket keeps versions.
        return written["version"] not in (None, "null") and not self._url.startswith("gs:")

    def confirm(self, key: str) -> None:
        """An object that is listed is durable."""

    def get(self, key: str, on_progress: Callable[[], None]) -> memoryview:
        with self._translating_errors():
            response = self._reader.get(key)
            size = 0
            data = memoryview(bytearray(response.meta["size"]))
            # Each chunk shows progress.
            # With large ones, `access` would take a slow link for a stall.
            for chunk in response.stream(min_chunk_size=1):
                data[size : size + len(chunk)] = memoryview(chunk).cast("B")
                size += len(chunk)
                on_progress()
        return data[:size]

    def keys(self, folder: str = "", after: str = "") -> list[str]:
        with self._translating_errors():
            pages = self._reader.list(folder or None, offset=after or None, chunk_size=PAGE_KEYS)
            return sorted(each["path"] for each in next(pages, ()))

    def delete(self, key: str) -> None:
        with suppress(FileNotFoundError), self._translating_errors():
            self._reader.delete(key)

    def exists(self, key: str) -> bool:
        """Return whether there is an object with this key."""
        with suppress(FileNotFoundError), self._translating_errors():
            self._reader.head(key)
            return True
        return False

    def read_parts(self, key: str) -> Iterator[bytes]:
        """Yield an object that may not fit into memory. Failed requests are repeated."""
        with self._translating_errors():
            store = self._options.open(
                _STREAM_RETRIES, timeout=timedelta(days=1), read_timeout=_READ_TIMEOUT
            )
            parts = iter(store.get(key).stream(min_chunk_size=16 * _CHUNK_BYTES))
        while True:
            with self._translating_errors():
                part = next(parts, None)
            if part is None:
                return
            yield bytes(part)

    @contextmanager
    def writing(self, key: str) -> Iterator[Callable[[bytes], None]]:
        """Yield a function that uploads the next part of an object. Failed requests are repeated.

        The object appears when the block ends, and never if it raises.
        """
        import obstore

        with self._translating_errors():
            store = self._options.open(_STREAM_RETRIES, timeout=_PART_TIMEOUT)
            writer = obstore.open_writer(store, key, max_concurrency=_PARTS_IN_FLIGHT)

        def write(part: bytes) -> None:
            with self._translating_errors():
                writer.write(part)

        try:
            yield write
        except BaseException as error:
            # This aborts the upload. Credentials may not allow that, which must not hide `error`.
            with suppress(OSError), self._translating_errors():
                writer.__exit__(type(error), error, error.__traceback__)
            raise
        with self._translating_errors():
            writer.close()

    @contextmanager
    def _translating_errors(self) -> Iterator[None]:
        Bucket._used_by = Bucket._used_by or os.getpid()
        if Bucket._used_by != os.getpid():
            raise InvalidRequest(
                f"cannot use {self._url} in a process that was forked after its parent had used a "
                "bucket, because obstore would hang: fork earlier, or start processes with spawn"
            )
        try:
            yield
        except (self._errors.PermissionDeniedError, self._errors.UnauthenticatedError) as error:
            # `access` tells a refusal from an outage by this class.
            raise PermissionError(summary(error)) from None
        except OSError, KeyboardInterrupt, SystemExit, GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001 (a panic in obstore is no `Exception`)
            raise OSError(summary(error)) from None
