"""The journal: the Raft log on disk, in append-only segment files.

A node's copy of an entry counts toward a commit only once it is here, so this is what keeps an
acknowledged job through a power loss. The plain way is `append`, `batch` and `write`. Most other
code serves a start, which must tell a harmless crash from the loss of acknowledged entries.

A segment is named `journal-<first index>`. All numbers are big-endian:

    magic "TBJRNL02" | first index u64 | term of the entry before it u64 | CRC32 of these u32
    record: CRC32 u32 | length u32 | index u64 | term u64 | flags u8 | data
    record: ...
    zeros (see `preallocated_file`)

A record's CRC covers the rest of the record. The entries appended since the last sync form a
*batch*: one write and one fdatasync. The flag BATCH_START marks its first record.

Nothing in a batch is acknowledged or counted before its sync returns, and the next batch is written
only after that. A bad record with no later batch is therefore a torn write that nothing relies on.
It is removed with a warning, and the leader sends it again. The node refuses to start, and names
the file, if:

- a bad record was acknowledged: a later batch follows it, it is in an older segment, or it is below
  the high-water mark in the metadata;
- the journal was truncated: a file does not end in zeros, or the log ends before the mark.

The *high-water mark* (`acked_index`) is an index up to which the journal is known to have been
durable. It lags behind, because it is stored in another file. So corruption of the very last batch,
above the mark, looks like a torn write (decision 0013).

After a failed sync, Linux marks the lost pages clean. They still read back as valid records, but no
later sync stores them. A failed write halts the node, so only its last write can be affected.
`open` therefore writes the last batch, or the header of an empty segment, and the zeros after it
again.

The offset of each record is kept in memory (8 bytes an entry), so that older entries can be read
again. `read` verifies them and never returns a bad one. A segment found to be corrupted gets no
more records, and is deleted as soon as a snapshot covers it.
"""

import errno
import logging
import struct
from array import array
from bisect import bisect_right
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from zlib import crc32

from timeball.cluster.raft.errors import Corrupted, DiskFull
from timeball.cluster.raft.storage.filesystem import Disk, raising_disk_full
from timeball.cluster.raft.storage.memory_log import Entry, MemoryLog
from timeball.cluster.raft.storage.preallocated_file import MARGIN, PreallocatedFile, ends_in_zeros

MAGIC = b"TBJRNL02"
BATCH_START = 1
_SEGMENT = struct.Struct(">8sQQI")
_RECORD = struct.Struct(">IIQQB")
_PREFIX = "journal-"
_WINDOW = 1024 * 1024
"""The read size when a journal is opened."""
_logger = logging.getLogger(__name__)


def encode_record(entry: Entry, flags: int) -> bytes:
    """The record of one entry."""
    # The first four bytes are the place of the CRC, which covers all that follows them.
    head = _RECORD.pack(0, len(entry.data), entry.index, entry.term, flags)[4:]
    return crc32(entry.data, crc32(head)).to_bytes(4, "big") + head + entry.data


def _encode_batch(entries: list[Entry]) -> bytes:
    records = [encode_record(entry, BATCH_START) for entry in entries[:1]]
    records += [encode_record(entry, 0) for entry in entries[1:]]
    return b"".join(records)


def encode_segment_header(first_index: int, previous_term: int) -> bytes:
    """The header of a segment file."""
    head = MAGIC + struct.pack(">QQ", first_index, previous_term)
    return head + crc32(head).to_bytes(4, "big")


def segment_name(first_index: int) -> str:
    """Return a segment's file name. Names sort in index order."""
    return f"{_PREFIX}{first_index:020d}"


class JournalBatch(NamedTuple):
    """Entries that become durable together, and their records."""

    entries: list[Entry]
    data: bytes


class _Segment:
    """One segment file and what is known of it."""

    def __init__(self, path: Path, file: PreallocatedFile, first_index: int) -> None:
        self.path = path
        self.file = file
        self.first_index = first_index
        self.offsets = array("Q")
        """Where each of its durable records begins."""
        self.corrupted = False
        """Whether a record in it could not be read back."""

    @property
    def end(self) -> int:
        """Where its data ends."""
        return self.file.end

    def cut(self, index: int) -> None:
        """Remove the records from `index` on, durably."""
        position = index - self.first_index
        if position < len(self.offsets):
            self.file.cut(self.offsets[position])
            del self.offsets[position:]

    def _count_within(self, first: int, limit: int) -> int:
        """Count the segment's records that end at or before `limit`, searching from `first`."""
        if self.end <= limit:
            return len(self.offsets)
        return bisect_right(self.offsets, limit, first) - 1

    def read(self, index: int, max_entries: int, max_bytes: int) -> list[Entry]:
        """See `Journal.read`."""
        first = index - self.first_index
        start = self.offsets[first]
        last = self._count_within(first, start + max_bytes)
        last = max(last, first + 1)  # or an entry above `max_bytes` could never be read
        last = min(last, first + max_entries)
        end = self.offsets[last] if last < len(self.offsets) else self.end
        entries: list[Entry] = []
        try:
            raw = self.file.read(start, end - start)
        except OSError as error:
            # Unlike a failed write, this need not halt the node: a snapshot can replace the record.
            self.corrupted = True
            raise Corrupted(
                self.path, f"the record at byte {start} cannot be read: {error}"
            ) from error
        for offset in self.offsets[first:last]:
            record = _read_record(raw, offset - start, index + len(entries), min_term=0)
            if record is None:
                break
            entries.append(record[0])
        if not entries:
            self.corrupted = True
            raise Corrupted(self.path, f"the record at byte {start}, of entry {index}, is invalid")
        return entries


def _read_record(raw: bytes, offset: int, index: int, min_term: int) -> tuple[Entry, int] | None:
    """Return the record at `offset` and its flags, if it is complete, valid and expected.

    The CRC shows that a record is intact, but not that it belongs here. The index and the term do.
    """
    if offset + _RECORD.size > len(raw):
        return None
    crc, length, found_index, term, flags = _RECORD.unpack_from(raw, offset)
    end = offset + _RECORD.size + length
    if found_index != index or end > len(raw) or term < min_term or flags > BATCH_START:
        return None
    if crc32(memoryview(raw)[offset + 4 : end]) != crc:
        return None
    return Entry(raw[offset + _RECORD.size : end], index, term), flags


def _claimed_size(raw: bytes, offset: int) -> int:
    """Return the size that the record at `offset` claims, or the header size if it is partial."""
    if offset + _RECORD.size > len(raw):
        return _RECORD.size
    length: int = _RECORD.unpack_from(raw, offset)[1]
    return _RECORD.size + length


def _valid_records(
    file: PreallocatedFile, index: int, min_term: int
) -> Iterator[tuple[Entry, int]]:
    """Yield a segment's entries, from `index` to the first bad record, and their flags."""
    offset = _SEGMENT.size
    size = file.size
    window = b""
    at = 0
    while offset < size:
        if at + _claimed_size(window, at) > len(window):
            # The record crosses the window's end. The second read is for one larger than a window.
            window = file.read(offset, _WINDOW)
            at = 0
            if _claimed_size(window, at) > len(window):
                window = file.read(offset, _claimed_size(window, at))
        record = _read_record(window, at, index, min_term)
        if record is None:
            return
        entry = record[0]
        yield record
        taken = _RECORD.size + len(entry.data)
        index += 1
        min_term = entry.term
        offset += taken
        at += taken


def _is_cut_short(rest: bytes) -> bool:
    """Return whether a file was truncated, given the bytes after its last valid record.

    The zeros after the data were durable before the data was written. A torn record is a mix of its
    own bytes and zeros, so its length is never too high and the file extends past it.
    """
    claimed = 0
    if len(rest) >= _RECORD.size:
        length = _RECORD.unpack_from(rest)[1]
        if length:
            claimed = _RECORD.size + length
    # Zeros at the end prove nothing alone, because a record's own data may end in zeros.
    return claimed + MARGIN > len(rest) or not ends_in_zeros(rest)


def _only_zeros(file: PreallocatedFile, offset: int) -> bool:
    """Return whether the rest of the file is all zeros, reading it in pieces."""
    while piece := file.read(offset, _WINDOW):
        if piece.count(0) < len(piece):
            return False
        offset += len(piece)
    return True


def _later_batch(raw: bytes, offset: int, index: int) -> int | None:
    """Return the offset of a valid record after `offset` that starts a batch above `index`.

    Lengths after a bad record are meaningless, so every offset is tried. Cheap tests of the flag,
    index and length leave few candidates for the checksum.
    """
    flag_at = offset + _RECORD.size - 1
    while (flag_at := raw.find(BATCH_START, flag_at + 1)) >= 0:
        start = flag_at - _RECORD.size + 1
        crc, length, found_index, _, _ = _RECORD.unpack_from(raw, start)
        end = start + _RECORD.size + length
        # These bytes cannot hold more records than their number, so a higher index is no record.
        if not index < found_index <= index + len(raw) or end > len(raw):
            continue
        if crc32(memoryview(raw)[start + 4 : end]) == crc:
            return start
    return None


def intact_records(raw: bytes, first_index: int, wanted: int) -> tuple[list[Entry], bool]:
    """Return a damaged segment's entries from `wanted` on, up to the first bad record after that.

    Also return whether only the segment's zeros follow them. Damage before `wanted` is skipped.
    """
    # This serves the backup of a node that cannot start (`IntactLog`). A snapshot or an earlier
    # segment has supplied the entries before `wanted`, so damage among them loses nothing.
    entries = []
    offset = _SEGMENT.size
    index = first_index
    while True:
        record = _read_record(raw, offset, index, 0)
        if record is not None:
            if index >= wanted:
                entries.append(record[0])
            offset += _claimed_size(raw, offset)
            index += 1
            continue
        found = None
        resumed = wanted
        if index < wanted:
            found = _find_record(raw, offset, resumed)
        if not found and index < wanted - 1:
            # The segment may end with this record, which then shows that nothing is missing.
            resumed = wanted - 1
            found = _find_record(raw, offset, resumed)
        if not found:
            rest = raw[offset:]
            return entries, ends_in_zeros(rest) and rest.count(0) == len(rest)
        offset = found
        index = resumed


def _find_record(raw: bytes, offset: int, index: int) -> int | None:
    """Return where an entry's valid record begins, among bytes whose lengths cannot be trusted."""
    while (offset := raw.find(index.to_bytes(8, "big"), offset + 1)) >= 0:
        start = offset - 8  # the checksum and the length precede the index
        if _read_record(raw, start, index, 0):
            return start
    return None


def _is_head(head: bytes) -> bool:
    valid = len(head) == _SEGMENT.size and head[: len(MAGIC)] == MAGIC
    return valid and crc32(head[:-4]) == int.from_bytes(head[-4:], "big")


class Journal:
    """The durable log of one data directory; the caller keeps the newest entries in memory.

    - The segments hold the entries from `first_index` to `durable_index` without a gap. Only the
      last is written to. Each step of a deletion leaves no gap either, in case of a crash.
    - `_unwritten` has the entries after `durable_index`, up to `_last_index`.

    Example: 8 and 9 are appended, and `batch` takes both. While a thread runs `write`, the event
    loop appends 10. Afterwards `durable_index` is 9, and `_unwritten` has only 10.
    """

    def __init__(self, disk: Disk, directory: Path, segment_bytes: int, step_bytes: int) -> None:
        """Segments end when they pass `segment_bytes`; zeros are added in steps."""
        self._disk = disk
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._step_bytes = step_bytes
        self._ahead_bytes = step_bytes // 2
        """Space to keep preallocated: the last batch's size (at most two steps) plus a margin.

        `prepare` adds it between writes, so that a commit rarely waits for zeros to be synced.
        """
        self._segments: list[_Segment] = []
        self._unwritten: list[Entry] = []
        self._last_index = 0
        self._last_term = 0
        self.durable_index = 0
        """The last index that a sync has made durable."""
        self._durable_term = 0
        self.cut_bytes = 0
        """Bytes of a torn tail that `open` cut."""

    @property
    def first_index(self) -> int:
        return self._segments[0].first_index

    @property
    def newest_segment(self) -> int:
        """The first index of the last segment."""
        return self._segments[-1].first_index

    def open(self, log: MemoryLog, acked_index: int = 0, truncating_from: int = 0) -> None:
        """Read all segments into `log`. Raises Corrupted if any of them cannot be trusted.

        All entries up to `acked_index` must be present. A non-zero `truncating_from` means that a
        truncation at that index was in progress, so the last segment may lack its trailing zeros.

        If there is no journal, `log` is unchanged and `reset` must be called before `append`.
        """
        # The last process may have died before it synced the name of a segment or of another file.
        self._disk.sync_directory(self._directory)
        names = [n for n in self._disk.names(self._directory) if n.startswith(_PREFIX)]
        for name in names[:-1]:
            self._read_segment(self._directory / name, log)
        if names:
            self._read_last(self._directory / names[-1], log, acked_index, truncating_from)
        self._last_index = self.durable_index = log.last_index
        self._last_term = self._durable_term = log.last_term

    @property
    def empty(self) -> bool:
        return not self._segments

    def _read_segment(self, path: Path, log: MemoryLog) -> None:
        """Read a segment that is not the last, so all of it may have been acknowledged."""
        segment = self._open_segment(path)
        self._take_records(segment, log)
        if not _only_zeros(segment.file, segment.end):
            raise Corrupted(path, f"the record at byte {segment.end} is invalid")

    def _read_last(
        self, path: Path, log: MemoryLog, acked_index: int, truncating_from: int
    ) -> None:
        """Read the last segment, remove a torn tail, and make the rest durable."""
        segment = self._open_segment(path)
        file = segment.file
        if not _is_head(file.read(0, _SEGMENT.size)) and _only_zeros(file, _SEGMENT.size):
            self._drop_incomplete(segment, acked_index)
            return
        last_batch = self._take_records(segment, log)
        torn = not _only_zeros(file, segment.end)
        rest = file.read(segment.end, file.size if torn else MARGIN)
        # A crash during our own truncation also leaves a file without its zeros, but loses nothing.
        being_cut = truncating_from > 0 and log.last_index < truncating_from
        if _is_cut_short(rest) and not being_cut:
            raise Corrupted(path, f"it was truncated at byte {file.size}")
        if log.last_index < acked_index:
            reason = f"the log ends at entry {log.last_index}, but it once reached {acked_index}"
            raise Corrupted(path, f"at byte {segment.end} {reason}")
        if torn:
            # A later batch proves that this one was synced, and so may have been acknowledged.
            if _later_batch(rest, 0, log.last_index + 1) is not None:
                raise Corrupted(
                    path, f"the record at byte {segment.end} is invalid, and others follow it"
                )
            _logger.warning(
                "%s: discarded an incomplete last write (torn tail) at byte %d", path, segment.end
            )
            self.cut_bytes += len(rest.rstrip(b"\0"))
        # Encoded from memory, because the kernel may drop a lost page at any time.
        last_write = _encode_batch(last_batch)
        if not last_batch:
            last_write = encode_segment_header(segment.first_index, log.last_term)
        # After an interrupted truncation, not even the margin of zeros is known to have durable
        # space.
        file.rewrite_end(last_write, zeros=0 if being_cut else MARGIN)

    def _open_segment(self, path: Path) -> _Segment:
        """Open a segment without reading it."""
        file = PreallocatedFile(self._disk.open(path), self._step_bytes)
        segment = _Segment(path, file, 0)
        self._segments.append(segment)
        return segment

    def _take_records(self, segment: _Segment, log: MemoryLog) -> list[Entry]:
        """Load a segment's records up to the first invalid one. Return those of the last batch."""
        path = segment.path
        file = segment.file
        head = file.read(0, _SEGMENT.size)
        if not _is_head(head):
            raise Corrupted(path, "it has no valid journal segment header")
        _, first_index, previous_term, _ = _SEGMENT.unpack(head)
        if path.name != segment_name(first_index):
            raise Corrupted(path, f"its name does not match its first index, {first_index}")
        if len(self._segments) == 1:
            log.reset(first_index - 1, previous_term)
        elif (log.last_index, log.last_term) != (first_index - 1, previous_term):
            raise Corrupted(
                path,
                f"it does not continue from entry {log.last_index}",
            )
        segment.first_index = first_index
        file.end = _SEGMENT.size
        batch: list[Entry] = []
        for entry, flags in _valid_records(file, first_index, previous_term):
            if flags == BATCH_START:
                batch.clear()
            batch.append(entry)
            segment.offsets.append(file.end)
            file.end += _RECORD.size + len(entry.data)
            log.append(entry)
            log.shed(entry.index)  # or a long journal would have to fit into memory
        return batch

    def _drop_incomplete(self, segment: _Segment, acked_index: int) -> None:
        """Delete a last segment whose creation was interrupted before its header was complete."""
        # Names sort by index, and the name is all that is left of this segment.
        if segment.path.name <= segment_name(acked_index):
            raise Corrupted(
                segment.path, f"it is empty, though it held entries up to {acked_index}"
            )
        _logger.info("%s: deleted a journal segment that was never completed", segment.path)
        self.cut_bytes += segment.file.size
        self._segments.pop()
        self._remove_segment(segment)

    def append(self, entry: Entry) -> None:
        """Add an entry to the next batch. Nothing reaches the disk before `write`."""
        assert self._segments, "reset comes before the first append"
        assert entry.index == self._last_index + 1
        assert entry.term >= self._last_term
        self._unwritten.append(entry)
        self._last_index = entry.index
        self._last_term = entry.term

    def batch(self) -> JournalBatch:
        """Return the appended entries that are not durable yet."""
        entries = self._unwritten.copy()
        return JournalBatch(entries, _encode_batch(entries))

    def write(self, batch: JournalBatch) -> None:
        """Make the latest batch durable; another thread may `append` meanwhile.

        OSError stops the node. On DiskFull nothing has changed: the next batch holds it again.
        """
        entries, data = batch
        if not entries:
            return
        assert entries[0].index == self.durable_index + 1, "batches are synced once, in order"
        segment = self._segments[-1]
        # An empty segment is used as it is, because its successor would have the same name.
        if segment.offsets and (segment.corrupted or segment.end >= self._segment_bytes):
            segment = self._start_segment(entries[0].index, self._durable_term)
        offset = segment.end
        segment.file.append(data)
        segment.file.sync()
        for entry in entries:
            segment.offsets.append(offset)
            offset += _RECORD.size + len(entry.data)
        del self._unwritten[: len(entries)]  # not all: those appended during the sync remain
        self.durable_index = entries[-1].index
        self._durable_term = entries[-1].term
        self._ahead_bytes = min(len(data), 2 * self._step_bytes) + self._step_bytes // 2

    def roll(self) -> None:
        """Begin a new segment, unless the last is empty. Raises the same errors as `write`.

        Only whole segments are deleted, and never the last. After this, a snapshot can free it.
        """
        last = self._segments[-1]
        if last.offsets:
            last.file.append(b"")  # overwrites what a failed write has left
            last.file.sync()
            self._start_segment(self.durable_index + 1, self._durable_term)

    def segment_end(self, index: int) -> int | None:
        """Return the last index of the segment with this entry; None while it can still grow."""
        starts = (segment.first_index for segment in self._segments)
        return next((start - 1 for start in starts if start > index), None)

    @property
    def corrupted(self) -> bool:
        """Whether any segment has a record that could not be read back."""
        # Storage then keeps no entries for its previous snapshot or for a lagging follower, so that
        # the next snapshot frees the segment.
        return any(segment.corrupted for segment in self._segments)

    def read(self, index: int, max_entries: int, max_bytes: int) -> list[Entry]:
        """Return durable entries from `index` on, within both limits, but at least one.

        The result stops before the first bad record. Raises Corrupted if that is `index` itself.
        """
        assert self.first_index <= index <= self.durable_index
        position = bisect_right(self._segments, index, key=lambda segment: segment.first_index)
        return self._segments[position - 1].read(index, max_entries, max_bytes)

    def _start_segment(self, first_index: int, previous_term: int) -> _Segment:
        path = self._directory / segment_name(first_index)
        with raising_disk_full():
            file = PreallocatedFile(self._disk.create(path), self._step_bytes)
        try:
            file.append(encode_segment_header(first_index, previous_term))
            file.sync()
        except DiskFull:
            file.close()
            self._disk.remove(path)  # the node goes on after DiskFull, so nothing may have changed
            raise
        self._disk.sync_directory(self._directory)  # or a crash could lose the file's name
        segment = _Segment(path, file, first_index)
        self._segments.append(segment)
        return segment

    @property
    def wants_zeros(self) -> bool:
        """Whether `prepare` needs to preallocate more space."""
        if not self._segments:
            return False  # the journal is closed
        file = self._segments[-1].file
        return file.end < self._segment_bytes and file.lacks(self._ahead_bytes)

    def prepare(self) -> None:
        """Preallocate space for the next batches."""
        if self.wants_zeros:
            self._segments[-1].file.reserve(self._ahead_bytes)

    def reserve(self) -> None:
        """Preallocate one more step. Raises DiskFull if there is no space."""
        # `Storage.probe` tests with this real write whether the disk has space.
        self._segments[-1].file.reserve(self._step_bytes)

    def truncate_from(self, index: int, term_before: int) -> None:
        """Remove the entries from `index` on, durably; `term_before` is the term before them.

        A crash may leave a part of them, or a segment without zeros at its end (see `open`).
        """
        assert self._segments
        assert index >= self.first_index
        while self._unwritten and self._unwritten[-1].index >= index:
            self._unwritten.pop()
        if index <= self.durable_index:
            # Newest first, so that a crash leaves no gap.
            while len(self._segments) > 1 and self._segments[-1].first_index >= index:
                self._remove_segment(self._segments.pop())
            self._segments[-1].cut(index)
            self.durable_index = index - 1
            self._durable_term = term_before
        self._last_index = index - 1
        self._last_term = term_before

    def _remove_segment(self, segment: _Segment) -> None:
        segment.file.close()
        self._disk.remove(segment.path)
        self._disk.sync_directory(self._directory)

    def bytes_after(self, index: int) -> int:
        """The size of the segments that hold the entries above `index`."""
        # The leader bounds with this how much log it keeps for a follower that is catching up.
        total = 0
        for segment in reversed(self._segments):
            total += segment.end
            if segment.first_index <= index + 1:
                break
        return total

    def forget_to(self, index: int) -> list[Path]:
        """Close the segments with no entry above `index`, which a durable snapshot must cover.

        Return their paths. Delete them in that order, so that a crash leaves a contiguous log. The
        last segment always stays, because the next entries go into it.
        """
        # Deleting is slow, so `Storage.remove_old` does it in a thread. It first syncs the
        # directory, so that the snapshot that replaces these segments is durable.
        paths: list[Path] = []
        while len(self._segments) > 1 and self._segments[1].first_index <= index + 1:
            segment = self._segments.pop(0)
            segment.file.close()
            paths.append(segment.path)
        return paths

    def reset(self, base_index: int, base_term: int) -> None:
        """Remove everything and continue after `base_index`; OSError, also for lack of space.

        Removed from the last segment to the first, so that what a crash leaves is still a log.
        """
        self._unwritten.clear()
        while self._segments:
            self._remove_segment(self._segments.pop())
        try:
            self._start_segment(base_index + 1, base_term)
        except DiskFull as full:  # the old segments are gone, so this is fatal
            raise OSError(errno.ENOSPC, str(full)) from full
        self._last_index = self.durable_index = base_index
        self._last_term = self._durable_term = base_term

    def close(self) -> None:
        for segment in self._segments:
            segment.file.close()
        self._segments.clear()
