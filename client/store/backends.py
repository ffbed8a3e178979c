"""A directory and a bucket, which hold objects named `FOLDER/NAME`.

All methods block, may be called in any thread, and raise OSError.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, Protocol

from timeball.client.errors import InvalidRequest

PARTIAL = ".partial"
"""Ends the name of a file that is still being written, or whose writer has died."""
_REQUEST_TIMEOUT = timedelta(seconds=10)
_TRANSFER_TIMEOUT = timedelta(minutes=5)


class Backend(Protocol):
    """Where the objects are."""

    def put(self, key: str, data: memoryview) -> None:
        """Write an object, which appears whole and is durable when this returns."""

    def confirm(self, key: str) -> None:
        """Make an object durable that another process may have only just written."""

    def get(self, key: str) -> memoryview:
        """Read an object. Raises FileNotFoundError."""

    def keys(self, folder: str = "") -> Iterator[str]:
        """List the objects of a folder, or all. Those of one folder are consecutive."""

    def delete(self, key: str) -> None:
        """Delete an object, if it exists."""


class Directory:
    """A directory that all clients and workers can reach."""

    def __init__(self, root: Path) -> None:
        self._root = root
        with suppress(OSError):  # each use reports it
            root.mkdir(exist_ok=True)  # a missing parent may be a volume that is not mounted

    def put(self, key: str, data: memoryview) -> None:
        path = self._root / key
        path.parent.mkdir(exist_ok=True)
        partial = path.with_name(path.name + PARTIAL)
        try:
            with partial.open("wb") as file:
                file.write(data)
                file.flush()
                os.fsync(file.fileno())
            partial.replace(path)
        finally:
            partial.unlink(missing_ok=True)
        self.confirm(key)

    def confirm(self, key: str) -> None:
        for directory in ((self._root / key).parent, self._root):
            descriptor = os.open(directory, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)

    def get(self, key: str) -> memoryview:
        return memoryview((self._root / key).read_bytes())

    def keys(self, folder: str = "") -> Iterator[str]:
        if not self._root.parent.exists():
            raise OSError(f"the directory {self._root.parent} does not exist: mount or create it")
        for each in [folder] if folder else os.listdir(self._root):
            try:
                names = os.listdir(self._root / each) if each != "lost+found" else []
            except (FileNotFoundError, NotADirectoryError):
                os.scandir(self._root).close()  # without it the store is down, not empty
            else:
                yield from (f"{each}/{name}" for name in names)

    def delete(self, key: str) -> None:
        path = self._root / key
        path.unlink(missing_ok=True)
        with suppress(OSError):  # it is not empty
            path.parent.rmdir()


class Bucket:
    """S3, Google Cloud Storage or Azure. `options` are those of obstore's configuration."""

    _used_by = 0
    """The process that has started obstore's threads, which a fork does not copy."""

    def __init__(self, url: str, options: Mapping[str, str]) -> None:
        try:
            import obstore
        except ImportError:
            remedy = "run pip install '.[store]' in a clone of Timeball"
            raise ValueError(f"{url} requires the store extra: {remedy}") from None
        self._obstore: Any = obstore
        self._url = url
        self._options = options
        try:
            self._requests = self._open(_REQUEST_TIMEOUT)
            self._transfers = self._open(_TRANSFER_TIMEOUT)
        except obstore.exceptions.BaseError as error:
            raise ValueError(_summary(error)) from None

    def _open(self, timeout: timedelta) -> Any:
        variables = os.environ.get("AWS_ENDPOINT_URL") or os.environ.get("AWS_ENDPOINT", "")
        is_plain = self._options.get("endpoint", variables).startswith("http://")
        return self._obstore.store.from_url(
            self._url,
            config=dict(self._options),
            client_options={"timeout": timeout, "allow_http": is_plain},
            retry_config={"max_retries": 0},  # the callers retry
        )

    def put(self, key: str, data: memoryview) -> None:
        with self._translating_errors():  # an interrupted multipart upload would leave its parts
            self._transfers.put(key, data, use_multipart=False)

    def confirm(self, key: str) -> None:
        """An object that is listed is durable."""

    def get(self, key: str) -> memoryview:
        with self._translating_errors():
            return memoryview(self._transfers.get(key).bytes())

    def keys(self, folder: str = "") -> Iterator[str]:
        with self._translating_errors():
            for page in self._requests.list(folder or None, chunk_size=1_000):
                yield from (each["path"] for each in page)

    def delete(self, key: str) -> None:
        with suppress(FileNotFoundError), self._translating_errors():
            self._requests.delete(key)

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
        except self._obstore.exceptions.BaseError as error:
            raise OSError(_summary(error)) from None


def _summary(error: Exception) -> str:
    return " ".join(str(error).partition("\n\nDebug source")[0].split())[:500]
