"""What `timeball recover` saves of the archive of a node without peers.

An intact archive is copied. Otherwise a new one is filled from what can be read of it, and of the
damaged file that the node has set aside. The journal adds the rest in both cases.

A replay moves a dead letter from the archive to the log. If the log has lost that entry, neither
has the letter, so even an intact archive is then built again.
"""

import shutil
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from timeball._system import users
from timeball.cluster.archive import commands
from timeball.cluster.archive.commands import Gap, Piece, RetentionPolicy, Summary
from timeball.cluster.archive.feed import WRITE_BYTES, Feed
from timeball.cluster.archive.rows import Row, compress, encode, end_of
from timeball.cluster.archive.storage.damaged_file import DamagedFile, merge_rows
from timeball.cluster.archive.storage.database import DAMAGED_NAME, FILE_NAME
from timeball.cluster.archive.storage.engine import StorageEngine
from timeball.cluster.backup.archive import change_archive
from timeball.cluster.raft.storage.filesystem import RealDisk
from timeball.cluster.raft.storage.read_only import read_sectors


class DamagedHistory:
    """Turns the archive in `source`, which stays as it is, into a new one in `target`."""

    def __init__(self, source: Path, target: Path, last_index: int) -> None:
        """`last_index` is the end of the intact log."""
        self._last_index = last_index
        self._target = target
        # SQLite changes a file that it opens, so only copies are read.
        self._copies = target.with_suffix(".tmp")
        self._copies.mkdir(users.SUBDIRECTORY_MODE)
        self._open = ExitStack()
        current = self._read(source / FILE_NAME)
        earlier = self._read(source / DAMAGED_NAME)
        self.damage = ""
        if (source / DAMAGED_NAME).exists():  # also an empty one
            self.damage = f"{source / DAMAGED_NAME} is a damaged archive that the node set aside"
        if current and not current.is_intact:
            self.damage = f"{source / FILE_NAME} is corrupted"
            if not current.has_all_removals:
                earlier = None  # its dead letters may have been replayed or purged since
        # The older file comes first, because `extend` builds on the index that it has reached.
        self._files = [file for file in (earlier, current) if file]
        self._has_lost_replays = any(file.has_replays_after(last_index) for file in self._files)
        self._is_rebuilt = bool(self.damage) or self._has_lost_replays
        stored_index = 0
        if current and current.progress and current.is_intact:
            stored_index = current.progress.index
        self.is_ahead = stored_index > last_index
        """Whether the archive has seen entries that the log lacks."""
        self.index = 0 if self._is_rebuilt else stored_index
        """The last entry that the archive has stored, if it is copied."""

    def close(self) -> None:
        self._open.close()
        shutil.rmtree(self._copies, ignore_errors=True)

    def save(self, feed: Feed, policy: RetentionPolicy) -> Summary:
        """Write the new archive. Raises ArchiveUnavailable."""
        if not self._is_rebuilt:
            self._open.close()
            RealDisk().replace(self._copies, self._target)
        with closing(StorageEngine()) as engine:
            change = partial(change_archive, engine)
            # As a new incarnation, it forgets the entries that it has beyond the log's end.
            change(commands.Open(str(self._target), policy, 0, self._last_index))
            summary = change(replace(feed.take(), queues=feed.take_queue_limits()))
            while summary.index < feed.index:
                summary = change(feed.take())
            if self._is_rebuilt and summary.gaps:
                summary = self._fill(engine, summary.gaps[0], feed)
        RealDisk().sync_directory(self._target)
        return summary

    def _fill(self, engine: StorageEngine, gap: Gap, feed: Feed) -> Summary:
        """Add what precedes the feed's first entry, as a node would from a peer and its memory."""
        change = partial(change_archive, engine)
        complete_index = 0
        for file in self._files:
            complete_index = file.extend(complete_index)
        is_complete = end_of(complete_index) >= gap.through and not self._has_lost_replays
        for piece in _pieces(merge_rows(self._files), gap):
            change(piece if is_complete else replace(piece, source="lost"))
        # Of a lost range, the state may still hold some finished executions.
        if not is_complete:
            assert engine.writer is not None
            engine.writer.progress.lost_to_damage = True
            for chunk in feed.salvage(gap):
                change(commands.Salvage(gap, chunk))
        # After a gap, the archive would wait for a peer's statistics, and this node has no peer.
        return change(commands.KeepStatistics())

    def _read(self, path: Path) -> DamagedFile | None:
        if not path.exists() or not path.stat().st_size:
            return None
        for part in (path, Path(f"{path}-wal")):
            if part.exists():
                with closing(RealDisk().create(self._copies / part.name)) as copy:
                    # An unreadable sector comes as invalid bytes, so it costs only its blocks.
                    for sector in read_sectors(part):
                        copy.append(sector)
                    copy.sync()
        return self._open.enter_context(closing(DamagedFile(self._copies / path.name)))


def _pieces(rows: Iterable[Row], gap: Gap) -> Iterator[Piece]:
    after = gap.after
    batch: list[Row] = []
    size = 0
    for row in rows:
        if row.position > gap.through:
            break
        batch.append(row)
        size += len(row.body)
        if size >= WRITE_BYTES:
            yield Piece(after, row.position, compress(encode(batch)))
            after = row.position
            batch = []
            size = 0
    yield Piece(after, gap.through, compress(encode(batch)))
