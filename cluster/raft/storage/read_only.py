"""Reads a data directory that may be damaged, and changes none of its files."""

import errno
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

from timeball.cluster.raft.storage.filesystem import DiskFile, Lock, RealDisk

_SECTOR_BYTES = 4096


def read_sectors(path: Path) -> Iterator[bytes]:
    """Yield a file's content. A sector that the disk cannot read is replaced by invalid bytes."""
    with closing(RealDisk().open(path)) as file:
        # A read fails as a whole, so a larger one would lose the good sectors before a bad one.
        for offset in range(0, file.size(), _SECTOR_BYTES):
            try:
                yield file.read(offset, _SECTOR_BYTES)
            except OSError as error:
                if error.errno != errno.EIO:
                    raise
                yield b"\xff" * _SECTOR_BYTES  # zeros would pass for the end of a journal


class ReadOnlyDisk(RealDisk):
    """Discards every change, so that `Storage.open` can show whether a node would start."""

    def lock(self, directory: Path, waiting: Callable[[], None] = lambda: None) -> Lock:  # noqa: ARG002
        # A real lock would create files, and this one only has to be closable.
        return ExitStack()

    def create(self, path: Path) -> DiskFile:  # noqa: ARG002
        return _ReadOnlyFile(None)

    def open(self, path: Path) -> DiskFile:
        return _ReadOnlyFile(super().open(path))

    def replace(self, source: Path, target: Path) -> None: ...

    def remove(self, path: Path) -> None: ...


class _ReadOnlyFile:
    """An existing file or, without one, a new file that stays empty."""

    def __init__(self, file: DiskFile | None) -> None:
        self._file = file

    def read(self, offset: int, length: int) -> bytes:
        return self._file.read(offset, length) if self._file else b""

    def size(self) -> int:
        return self._file.size() if self._file else 0

    def close(self) -> None:
        if self._file:
            self._file.close()

    # These do not raise, because `Storage.open` writes even to an intact directory.
    def append(self, data: bytes) -> None: ...

    def write(self, offset: int, data: bytes) -> None: ...

    def truncate(self, size: int) -> None: ...

    def sync(self) -> None: ...

    def drop_cache(self) -> None: ...
