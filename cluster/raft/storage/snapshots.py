"""Snapshot files: the whole state in one checksummed file, `snapshot-<index>`.

    magic "TBSNAP01" | index u64 | term u64 | CRC32 of these u32
    chunk: length u32 | CRC32 u32 | data
    chunk: ...
    trailer: 0xFFFFFFFF | CRC32 u32 | chunks u64 | CRC32 of all data u32

All numbers are big-endian. A chunk's CRC covers its length and data; the trailer's CRC covers the
rest of the trailer. A snapshot appears atomically: it is written under a temporary name, synced and
renamed, and then the directory is synced. The previous snapshot is kept as a fallback, with the
journal between the two. If both have the same index, the fallback is `snapshot-copy-<index>`. A
leader sends the file unchanged, in pieces, and the receiver verifies all of it.

If the cluster's members have ever changed, the first chunk holds them.
"""

import struct
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from operator import itemgetter
from pathlib import Path
from zlib import crc32, crc32_combine

import msgspec

from timeball.cluster.raft.errors import Corrupted
from timeball.cluster.raft.interface import MAX_CHUNK_BYTES
from timeball.cluster.raft.members import MEMBERS_PREFIX, Members
from timeball.cluster.raft.storage.filesystem import Disk, DiskFile

MAGIC = b"TBSNAP01"
_HEAD = struct.Struct(">8sQQI")
_CHUNK = struct.Struct(">II")
_TRAILER = struct.Struct(">IIQI")
_END = 0xFFFFFFFF
_PREFIX = "snapshot-"
_COPY_PREFIX = "snapshot-copy-"
_SUFFIX_DAMAGED = ".damaged"
_INCOMING = "incoming.tmp"
_WRITING = "writing.tmp"
_KEPT = 2


class SnapshotPosition(msgspec.Struct, frozen=True):
    """The last entry that a snapshot covers."""

    index: int
    term: int


def snapshot_name(index: int) -> str:
    """Return a snapshot's file name. Names sort in index order."""
    return f"{_PREFIX}{index:020d}"


def _read(path: Path, file: DiskFile, offset: int, length: int) -> bytes:
    """Read part of a snapshot. An I/O error is raised as Corrupted."""
    try:
        return file.read(offset, length)
    # Callers handle Corrupted by using or taking another snapshot. An OSError halts the node.
    except OSError as error:
        raise Corrupted(path, f"it cannot be read at byte {offset}: {error}") from error


def _read_head(path: Path, file: DiskFile) -> SnapshotPosition:
    head = _read(path, file, 0, _HEAD.size)
    if len(head) < _HEAD.size or head[:8] != MAGIC:
        raise Corrupted(path, "it has no valid snapshot header")
    _, index, term, crc = _HEAD.unpack(head)
    if crc32(head[:-4]) != crc:
        raise Corrupted(path, "the checksum of its header does not match")
    return SnapshotPosition(index, term)


def _read_chunks(path: Path, file: DiskFile) -> Iterator[bytes]:
    """The chunks of a file, each verified; Corrupted at the first fault, also a missing end."""
    offset = _HEAD.size
    total = 0
    chunks = 0
    while True:
        head = _read(path, file, offset, _CHUNK.size)
        if len(head) < _CHUNK.size:
            raise Corrupted(path, f"it ends at byte {offset}, without a trailer")
        length, crc = _CHUNK.unpack(head)
        if length == _END:
            break
        # The length is not verified yet, and a damaged one could allocate gigabytes.
        if length > MAX_CHUNK_BYTES:
            raise Corrupted(path, f"the chunk at byte {offset} has an impossible length")
        data = _read(path, file, offset + _CHUNK.size, length)
        of_data = crc32(data)  # once for both checksums, which are much of a large restart
        if len(data) < length or crc32_combine(crc32(head[:4]), of_data, length) != crc:
            raise Corrupted(path, f"the chunk at byte {offset} does not match its checksum")
        total = crc32_combine(total, of_data, length)
        chunks += 1
        offset += _CHUNK.size + length
        yield data
    trailer = _read(path, file, offset, _TRAILER.size)
    if len(trailer) < _TRAILER.size:
        raise Corrupted(path, "its trailer is truncated")
    _, crc, told_chunks, told_total = _TRAILER.unpack(trailer)
    # Each chunk's own checksum cannot show that whole chunks are missing or out of order.
    if crc32(trailer[8:]) != crc or (told_chunks, told_total) != (chunks, total):
        raise Corrupted(path, "its trailer does not match its content")
    if file.size() != offset + _TRAILER.size:
        raise Corrupted(path, "there is extra data after its trailer")


class Snapshot:
    """A snapshot file, open for reading."""

    def __init__(self, path: Path, file: DiskFile) -> None:
        """Read the header. Raises Corrupted if it is invalid."""
        self.path = path
        self._file = file
        self.position = _read_head(path, file)
        self.size = file.size()
        self.members: Members | None = None
        """The members, if they have ever changed. `chunks` sets this."""

    def chunks(self) -> Iterator[bytes]:
        """Yield the verified chunks of `StateMachine.dump`, or raise Corrupted."""
        for number, chunk in enumerate(_read_chunks(self.path, self._file)):
            if number == 0 and chunk.startswith(MEMBERS_PREFIX):
                self.members = Members.decode(chunk)
            else:
                yield chunk

    def verify(self) -> None:
        """Read all of it; Corrupted if it is not whole."""
        for _ in self.chunks():
            pass

    def read(self, offset: int, length: int) -> bytes:
        """A piece of the file itself, for sending; Corrupted when it cannot be read."""
        return _read(self.path, self._file, offset, length)

    def close(self) -> None:
        self._file.close()


class SnapshotFileWriter:
    """Writes a snapshot under a temporary name."""

    def __init__(self, path: Path, file: DiskFile, position: SnapshotPosition) -> None:
        self.path = path
        self.position = position
        self.unsynced = 0
        """Bytes that were written since the last sync."""
        self._file = file
        self._count = self._total = 0

    def _append(self, data: bytes) -> None:
        self._file.append(data)
        self.unsynced += len(data)

    def open(self) -> None:
        """Write the header. Call it before `add`."""
        head = MAGIC + struct.pack(">QQ", self.position.index, self.position.term)
        self._append(head + crc32(head).to_bytes(4, "big"))

    def add(self, data: bytes) -> None:
        """Write the next chunk."""
        assert 0 < len(data) <= MAX_CHUNK_BYTES, "a chunk is empty or too large"
        length = len(data).to_bytes(4, "big")
        self._append(length + crc32(data, crc32(length)).to_bytes(4, "big") + data)
        self._total = crc32(data, self._total)
        self._count += 1

    def seal(self) -> None:
        """Write the trailer. No chunk may follow."""
        tail = struct.pack(">QI", self._count, self._total)
        self._append(struct.pack(">II", _END, crc32(tail)) + tail)

    def sync(self) -> None:
        """Make the written chunks durable."""
        self._file.sync()
        self.unsynced = 0

    @property
    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        self._file.close()


class SnapshotStore:
    """The snapshots of one data directory."""

    def __init__(self, disk: Disk, directory: Path) -> None:
        self._disk = disk
        self._directory = directory
        self._incoming: DiskFile | None = None

    def _stored(self, suffix: str = "") -> list[tuple[int, Path]]:
        """Return the index and the path of each snapshot with this suffix, newest first."""
        found = []
        for name in sorted(self._disk.names(self._directory)):  # a copy follows its original
            digits = name.removeprefix(_COPY_PREFIX).removeprefix(_PREFIX).removesuffix(suffix)
            if name.startswith(_PREFIX) and name.endswith(suffix) and digits.isdigit():
                found.append((int(digits), self._directory / name))
        return sorted(found, key=itemgetter(0), reverse=True)

    def clean(self) -> None:
        """Remove the partial files left by a crash."""
        leftovers = {_INCOMING, _WRITING} & set(self._disk.names(self._directory))
        for name in sorted(leftovers):
            self._disk.remove(self._directory / name)

    def candidates(self) -> Iterator[Snapshot | Corrupted]:
        """Yield the stored snapshots, newest first: each one verified, or the reason it failed."""
        for index, path in self._stored():
            file: DiskFile | None = None
            try:
                file = self._disk.open(path)
                snapshot = Snapshot(path, file)
                snapshot.verify()
                # Other methods go by the names alone to decide which files may be deleted.
                if snapshot.position.index != index:
                    raise Corrupted(path, "its name does not match its index")
            except OSError as error:
                yield Corrupted(path, f"it cannot be read: {error}")
                continue
            except Corrupted as corruption:
                if file is not None:
                    file.close()
                yield corruption
                continue
            yield snapshot

    def quarantine(self, path: Path) -> None:
        """Rename a corrupted snapshot, so that it is not used but can still be examined."""
        self._disk.replace(path, path.with_name(path.name + _SUFFIX_DAMAGED))
        self._disk.sync_directory(self._directory)

    def newest(self) -> Snapshot | None:
        """Open the newest snapshot, if any. Raises Corrupted if its header is unreadable.

        The follower that receives the snapshot verifies the rest.
        """
        for _, path in self._stored():
            try:
                file = self._disk.open(path)
            except OSError as error:
                raise Corrupted(path, f"it cannot be opened: {error}") from error
            try:
                return Snapshot(path, file)
            except Corrupted:
                file.close()
                raise
        return None

    def previous_index(self) -> int:
        """The index of the fallback; 0 when there is none. The journal keeps what follows it."""
        stored = self._stored()
        return stored[_KEPT - 1][0] if len(stored) >= _KEPT else 0

    def oldest_index(self) -> int:
        """The index of the oldest snapshot, also among the quarantined; 0 when there is none."""
        # An erase is complete only once no file has the earlier state, not even a damaged one.
        return min(
            (index for index, _ in self._stored() + self._stored(_SUFFIX_DAMAGED)), default=0
        )

    def begin(self, position: SnapshotPosition) -> SnapshotFileWriter:
        """Begin to write a snapshot; `publish` or `abandon` must follow, and `close`."""
        path = self._directory / _WRITING
        return SnapshotFileWriter(path, self._disk.create(path), position)

    def write(self, position: SnapshotPosition, chunks: Iterable[bytes]) -> None:
        """Write and publish a whole snapshot at once."""
        with closing(self.begin(position)) as file:
            try:
                file.open()
                for chunk in chunks:
                    file.add(chunk)
                file.seal()
                self.publish(file)
            except BaseException:
                self.abandon(file)
                raise

    def abandon(self, writing: SnapshotFileWriter) -> None:
        """Try to delete an unfinished snapshot. The next start removes any leftover."""
        with suppress(OSError):
            self._disk.remove(writing.path)

    def publish(self, writing: SnapshotFileWriter) -> None:
        """Make a sealed snapshot the newest one, durably."""
        writing.sync()
        self._publish(writing.path, writing.position.index)

    def _publish(self, path: Path, index: int) -> None:
        # A compaction needs two snapshots after an erase, and an idle node's index does not move.
        target = self._directory / snapshot_name(index)
        if (index, target) in self._stored():  # it keeps its name: a leader may be opening it
            target = self._directory / f"{_COPY_PREFIX}{index:020d}"
        self._disk.replace(path, target)
        self._disk.sync_directory(self._directory)

    def drop_old(self, damaged_before: int = 0) -> None:
        """Remove the snapshots before the fallback, and the quarantined ones below an index."""
        damaged = [one for one in self._stored(_SUFFIX_DAMAGED) if one[0] < damaged_before]
        for _, path in self._stored()[_KEPT:] + damaged:
            self._disk.remove(path)
        self._disk.sync_directory(self._directory)

    def incoming_start(self) -> None:
        """Start receiving a snapshot, discarding any other partly received one."""
        self.incoming_drop()
        self._incoming = self._disk.create(self._directory / _INCOMING)

    @property
    def incoming_size(self) -> int:
        """How much has been received; the next piece must begin here."""
        return self._incoming.size() if self._incoming is not None else 0

    def incoming_append(self, data: bytes) -> None:
        assert self._incoming is not None
        self._incoming.append(data)

    def incoming_snapshot(self) -> Snapshot:
        """The received file as a snapshot, to be verified by reading it; or Corrupted.

        `incoming_publish` or `incoming_drop` must follow.
        """
        assert self._incoming is not None
        return Snapshot(self._directory / _INCOMING, self._incoming)

    def incoming_sync(self) -> None:
        """Make the received bytes durable."""
        if self._incoming is not None:
            self._incoming.sync()

    def incoming_publish(self, index: int) -> None:
        """Make the received snapshot the newest one, durably."""
        assert self._incoming is not None
        # The follower has called `incoming_sync` already, in a thread, before it loaded the file.
        self._incoming.close()
        self._incoming = None
        self._publish(self._directory / _INCOMING, index)
        self.drop_old()

    def incoming_drop(self) -> None:
        if self._incoming is not None:
            self._incoming.close()
            self._incoming = None
            self._disk.remove(self._directory / _INCOMING)

    def close(self) -> None:
        self.incoming_drop()
