"""Opens the backup that a user names: a file, standard input, or an object in a bucket."""

import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Protocol

from timeball.client.messages.backup import BackupDecoder
from timeball.client.store.backends import PAGE_KEYS
from timeball.client.store.objects import BucketObject, find_object

READ_BYTES = 1024 * 1024
_NAMES_SHOWN = 5


class Readable(Protocol):
    """What a restore reads a backup from."""

    def read(self, size: int, /) -> bytes:
        """Return the next bytes, about `size` of them; none at the end. Raises OSError."""


def read_frames(file: Readable, on_frame: Callable[[bytes, bytes], None]) -> None:
    """Call `on_frame` with the kind and data of each frame. Raises ValueError at any damage."""
    decoder = BackupDecoder(on_frame)
    while data := file.read(READ_BYTES):
        decoder.feed(data)


class BackupSource:
    """A `Readable` for any location."""

    def __init__(self, location: str, resources: ExitStack) -> None:
        """`resources` closes the files. Raises ValueError if the location names no backup."""
        self._resources = resources
        self._file: IO[bytes] | None = None
        """The backup or its copy, if that can be read again."""
        self._copy_in: Path | None = None
        self._read: Callable[[int], bytes]
        self.name = location
        """For messages. It has none of a URL's options."""
        self.size = 0
        """In bytes; 0 if it is not known."""
        if location == "-":
            if sys.stdin.isatty():
                raise ValueError("standard input is a terminal; redirect it, or name a file")
            self.name = "standard input"
            self._read = sys.stdin.buffer.read
        elif found := find_object(location):
            parts = _parts_of(found)
            self.name = found.name
            self._read = lambda _size: next(parts, b"")
        else:
            file = resources.enter_context(_open(Path(location)))
            self._read = file.read
            if file.seekable():
                self._file = file
                self.size = Path(location).stat().st_size

    def prepare_rereading(self, directory: Path) -> None:
        """Copy a stream as it is read, to a file without a name on the disk of `directory`."""
        # A restore verifies the whole backup first, and then reads it again for the archive.
        if self._file is None:
            self._copy_in = next(one for one in (directory, *directory.parents) if one.exists())
            copy = tempfile.TemporaryFile(dir=self._copy_in)  # noqa: SIM115
            self._file = self._resources.enter_context(copy)

    def read(self, size: int, /) -> bytes:
        data = self._read(size)
        if self._copy_in is not None and self._file is not None:
            try:
                self._file.write(data)
                self._file.flush()
            except OSError as error:
                # The error must name the disk of the copy, or the caller would blame the backup.
                raise OSError(error.errno, error.strerror, str(self._copy_in)) from error
        return data

    def reread(self) -> Readable:
        """Return the same bytes again. Needs `prepare_rereading` before the first `read`."""
        assert self._file is not None
        self._file.seek(0)
        return self._file


def _open(path: Path) -> IO[bytes]:
    try:
        return path.open("rb")
    except FileNotFoundError:
        raise ValueError(f"{path} does not exist") from None
    except OSError as error:
        raise ValueError(f"{path}: {error.strerror}") from None


def _parts_of(found: BucketObject) -> Iterator[bytes]:
    if not found.key or found.key.endswith("/"):
        # Not the latest: the nodes are restored one by one, and all need the same backup.
        raise OSError(f"name one backup. The last names here are: {_last_names(found) or 'none'}")
    try:
        yield from found.bucket.read_parts(found.key)
    except FileNotFoundError:
        raise OSError("no such object; end the URL with a slash to list the backups") from None


def _last_names(prefix: BucketObject) -> str:
    keys = page = prefix.bucket.keys(prefix.key)
    while len(page) >= PAGE_KEYS:
        page = prefix.bucket.keys(prefix.key, after=page[-1])
        keys = keys[-_NAMES_SHOWN:] + page
    return ", ".join(key.removeprefix(prefix.key) for key in keys[-_NAMES_SHOWN:])
