"""The backup format, which is both the body of `POST /v1/cluster/backup` and the file on disk.

    "TBBACKUP" | format version u32
    frame: kind (one ASCII letter) | jobs in this frame u32 | length u32 | data
    frame: ...

Numbers are big-endian. The frames are, in this order:

    H   once: `BackupInfo` as JSON
    S   repeated: one chunk of a snapshot of the replicated state
    a   repeated, if the header says `archive`: one part of the node's archive
    s   for each object store with values: `BackupStore` as JSON, followed by
    o   repeated: one part of an object of that store; see `store.backup_values`
    E   once: the SHA-256 of every byte before this frame's data

A later release may add kinds between H and E. A reader skips an unknown lower-case kind
and rejects an unknown upper-case one.
"""

import hashlib
import struct
from collections.abc import Callable

import msgspec

from timeball.client.messages.base import Answer

# `messages` imports this module with `*`, which would make the rest of the format public.
__all__ = ["BackupConfirmed", "BackupInfo", "BackupStore"]

BACKUP_MEDIA_TYPE = "application/octet-stream"
MAGIC = b"TBBACKUP"
FORMAT_VERSION = 1
MAX_FRAME_BYTES = 32 * 1024 * 1024
HEADER = b"H"
STATE = b"S"
# This kind is in lower case, so a reader that knows no archive still restores the state.
ARCHIVE = b"a"
STORE = b"s"
OBJECT = b"o"
END = b"E"

_START = struct.Struct(">8sI")
_FRAME = struct.Struct(">cII")
END_BYTES = _FRAME.size + hashlib.sha256().digest_size


class BackupStore(msgspec.Struct, frozen=True):
    """An object store: its name without options, and the ids that it holds."""

    name: str
    ids: tuple[str, ...]


class BackupInfo(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a backup: where and when it was taken, and how much it holds."""

    cluster: str
    node: str
    """The node that served it."""
    version: str
    """The release of that node."""
    feature_level: int
    index: int
    """The backup contains the effects of all log entries up to this index."""
    created_ms: int
    """When it was started, in epoch milliseconds."""
    jobs: int
    """The number of jobs in it, including finished ones that are still retained."""
    archive: bool = False
    """Whether it includes that node's archive of finished executions."""
    # A restored cluster does not refuse these nodes' certificates, so a restore warns of them.
    removed: tuple[str, ...] = ()
    """The names of the nodes that were ever removed from the cluster."""
    stores: tuple[BackupStore, ...] = ()
    """The object stores that its workers use."""
    values: int = 0
    """The large values that `Client.backup` has added. Like `lost_values`, it is 0 in the file."""
    lost_values: int = 0
    """Those to which it refers, and that their store no longer had."""


class BackupConfirmed(Answer, frozen=True):
    """The time that the cluster has recorded as that of its last backup."""

    last_backup_at: str


class BackupEncoder:
    """Produces a backup piece by piece: `start`, then `frame` repeatedly, then `end`."""

    def __init__(self) -> None:
        self._hash = hashlib.sha256()

    def start(self, info: BackupInfo) -> bytes:
        """Return the magic bytes, the version and the header."""
        start = self._hashed(_START.pack(MAGIC, FORMAT_VERSION))
        return start + self.frame(HEADER, msgspec.json.encode(info))

    def frame(self, kind: bytes, data: bytes, jobs: int = 0) -> bytes:
        """Return one frame."""
        assert len(data) <= MAX_FRAME_BYTES, "the frame exceeds the size limit"
        return self._hashed(_FRAME.pack(kind, jobs, len(data)) + data)

    def copy(self, data: bytes) -> bytes:
        """Return bytes of another backup, in place of `start` and the first frames."""
        return self._hashed(data)

    def end(self) -> bytes:
        """Return the last frame."""
        # The checksum covers this frame's own header, so that is hashed first.
        return self._hashed(_FRAME.pack(END, 0, self._hash.digest_size)) + self._hash.digest()

    def _hashed(self, data: bytes) -> bytes:
        self._hash.update(data)
        return data


class BackupDecoder:
    """Parses and verifies a backup as its bytes arrive, buffering at most one frame.

    Both methods raise ValueError. Nothing is verified until `finish` has returned.
    """

    def __init__(self, on_frame: Callable[[bytes, bytes], None] = lambda *_: None) -> None:
        """`on_frame` receives the kind and the data of each frame between header and end."""
        self._on_frame = on_frame
        self.info: BackupInfo | None = None
        self.jobs = 0
        """The number of jobs read so far."""
        self._buffer = bytearray()
        self._hash = hashlib.sha256()
        self._offset = 0
        """The position in the file of the buffer's first byte."""
        self._ended = False

    def feed(self, data: bytes) -> list[bytes]:
        """Consume more bytes, and return the state chunks that are now complete."""
        self._buffer += data
        if not self._offset and not self._read_start():
            return []
        chunks: list[bytes] = []
        while len(self._buffer) >= _FRAME.size and not self._ended:
            kind, jobs, length = _FRAME.unpack_from(self._buffer)
            # The checksum comes last, and until then a damaged length must not fill the memory.
            if length > MAX_FRAME_BYTES or not kind.isalpha():
                raise ValueError(f"it is damaged at byte {self._offset}")
            if len(self._buffer) < _FRAME.size + length:
                break
            self._take(_FRAME.size)
            self.jobs += jobs
            if kind == END:
                self._read_end(length)
            elif self.info is None:
                self.info = _parse_header(kind, self._take(length))
            elif kind == STATE:
                chunks.append(self._take(length))
                self._on_frame(kind, chunks[-1])
            elif kind.islower():
                self._on_frame(kind, self._take(length))
            else:
                raise ValueError(
                    f"it has a section of unknown kind {kind.decode()!r}, so it is damaged or "
                    "needs a newer release"
                )
        if self._ended and self._buffer:
            raise ValueError(f"it has extra data after its end, at byte {self._offset}")
        return chunks

    def finish(self) -> BackupInfo:
        """Check that the backup is complete, and return its description."""
        if not self._ended or self.info is None:
            raise ValueError(f"it is truncated after {self._offset + len(self._buffer)} bytes")
        if self.jobs != self.info.jobs:
            raise ValueError(f"it has {self.jobs} jobs, but its header announces {self.info.jobs}")
        return self.info

    def _read_start(self) -> bool:
        if self._buffer.startswith(b"\x1f\x8b"):
            raise ValueError("it is compressed with gzip; decompress it first")
        if self._buffer.startswith((b"age-encr", b"-----BEG")):
            raise ValueError("it is encrypted; decrypt it first")
        if not MAGIC.startswith(self._buffer[: len(MAGIC)]):
            raise ValueError("it was not written by `timeball cluster backup`")
        if len(self._buffer) < _START.size:
            return False
        _, version = _START.unpack(self._take(_START.size))
        if version != FORMAT_VERSION:
            raise ValueError(
                f"it has format version {version}, and this release reads version "
                f"{FORMAT_VERSION}; use a newer release"
            )
        return True

    def _read_end(self, length: int) -> None:
        # `_take` hashes what it takes, and the checksum does not cover itself.
        expected = self._hash.digest()
        if self._take(length) != expected:
            raise ValueError("it is damaged: its SHA-256 checksum does not match")
        self._ended = True

    def _take(self, length: int) -> bytes:
        data = bytes(self._buffer[:length])
        del self._buffer[:length]
        self._hash.update(data)
        self._offset += length
        return data


def _parse_header(kind: bytes, data: bytes) -> BackupInfo:
    if kind != HEADER:
        raise ValueError("it is damaged: the header is missing")
    try:
        return msgspec.json.decode(data, type=BackupInfo)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise ValueError(f"its header is damaged: {error}") from error
