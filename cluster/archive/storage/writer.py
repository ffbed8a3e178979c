"""Applies the commands that change the archive. Each is one durable transaction."""

from __future__ import annotations

import os
import sqlite3
from bisect import bisect_left
from collections.abc import Iterator
from itertools import accumulate, chain, takewhile
from pathlib import Path

import msgspec
from msgspec.structs import replace

from timeball.cluster.archive.commands import (
    FIRST_CELL,
    Gap,
    KeepStatistics,
    Limits,
    Piece,
    Repair,
    Salvage,
    StatisticsPage,
    Summary,
    Write,
)
from timeball.cluster.archive.rows import (
    CHANGES,
    DEAD,
    PLACE_BITS,
    PURGED,
    REWOUND,
    Row,
    decode_rows,
    end_of,
)
from timeball.cluster.archive.storage import statistics
from timeball.cluster.archive.storage.blocks import Block, Blocks, by_position
from timeball.cluster.archive.storage.database import (
    load_progress,
    save_progress,
    scalar,
    transaction,
    used_bytes,
)
from timeball.cluster.archive.storage.retention import Retention

SEGMENT_ROWS = 512
SEGMENT_BYTES = 512 * 1024
TAIL_ROWS = 128
TAIL_BYTES = 64 * 1024
"""The newest segment takes further rows until it has reached one of these."""
MIN_BYTES = 1024 * 1024
"""The archive does not shrink below this for a full disk."""
_STEPS = 32
_LOST_KEPT = 100
_VACUUM_PAGES = 2_048


class Writer:
    """The writing connection. After an exception it must be closed."""

    def __init__(self, db: sqlite3.Connection, directory: Path | None, limits: Limits) -> None:
        self._db = db
        self._directory = directory
        self._limits = limits
        self._blocks = Blocks(db)
        self._counting = statistics.Counting(db)
        self.progress = load_progress(db)
        self._retention = Retention(self._blocks, limits, self.progress)
        self._now_ms = 0
        self._steps = _STEPS
        """The work that retention may do next. It grows with each block, so it keeps up."""

    def adopt(self, incarnation: int, last_index: int) -> Summary:
        """Forget the entries that a recovery has cut from the log: their indexes will be reused."""
        progress, end = self.progress, end_of(last_index)
        with transaction(self._db):
            if (
                progress.incarnation not in (0, incarnation)
                and max(progress.position, end_of(progress.index)) > end
            ):
                for block in list(self._blocks.where("last_position > ?", end)):
                    self._put_back(
                        block, [r for r in self._blocks.take(block) if r.position <= end]
                    )
                self._db.execute("DELETE FROM removals WHERE position > ?", (end,))
                progress.index, progress.position, progress.tail = last_index, 0, (0, 0, 0)
                progress.adopting = FIRST_CELL  # the statistics have counted those entries
                progress.gaps, progress.lost = _cut(progress.gaps, end), _cut(progress.lost, end)
            progress.incarnation = incarnation
            save_progress(self._db, progress)
        return self.apply(Write(0, 0, 0, 0))

    def apply(
        self, command: Write | Piece | Salvage | StatisticsPage | KeepStatistics | Repair
    ) -> Summary:
        """Apply a command, and then the retention rules."""
        shortfall = self.shortfall()
        with transaction(self._db):
            match command:
                case Write():
                    self._write(command)
                case Piece():
                    self._fill(command)
                case Salvage():
                    self._salvage(command)
                case StatisticsPage():
                    self._adopt_statistics(command)
                case KeepStatistics():
                    self.progress.adopting = None
                case Repair():
                    self._repair(command.block)
            max_bytes = self._limits.max_bytes
            if shortfall > 0:
                max_bytes = min(max_bytes, max(MIN_BYTES, self._file_bytes() - shortfall))
            busy = self._retention.enforce(self._now_ms, max_bytes, self._steps)
            self._steps = _STEPS
            save_progress(self._db, self.progress)
        busy = self._return_space(max_bytes, shortfall > 0) or busy
        return self._summary(shortfall > 0, busy)

    def shortfall(self) -> int:
        """Return how many more bytes should be free on the disk; negative if there are enough."""
        if self._directory is None:
            return -1
        disk = os.statvfs(self._directory)
        return 2 * self._limits.min_free_bytes - disk.f_bavail * disk.f_frsize

    def _file_bytes(self) -> int:
        return scalar(self._db, "PRAGMA page_count") * scalar(self._db, "PRAGMA page_size")

    def _return_space(self, max_bytes: int, urgent: bool) -> bool:
        """Shrink the file and empty the write-ahead log if needed. Return whether more remains."""
        db, size = self._db, self._file_bytes()
        unused = size - used_bytes(db)
        shrink = unused > 0 and (urgent or size > max_bytes * 1.05 or unused > size / 4 + MIN_BYTES)
        if shrink:
            db.executescript(f"PRAGMA incremental_vacuum({_VACUUM_PAGES})")
        if self.progress.scrub or (shrink and urgent):
            blocked = scalar(db, "PRAGMA wal_checkpoint(TRUNCATE)")
            self.progress.scrub = self.progress.scrub and bool(blocked)
        return shrink and scalar(db, "PRAGMA freelist_count") > 0

    def _summary(self, disk_low: bool, busy: bool) -> Summary:
        db, progress = self._db, self.progress
        return Summary(
            progress.index,
            progress.time_ms,
            progress.gaps,
            progress.lost,
            progress.adopting,
            bytes=self._file_bytes(),
            executions=scalar(db, "SELECT sum(executions) FROM usage"),
            oldest_ms=scalar(db, "SELECT min(first_ms) FROM blocks"),
            disk_low=disk_low,
            busy=busy,
        )

    # From this node's log.

    def _write(self, write: Write) -> None:
        progress = self.progress
        self._now_ms = write.now_ms
        self._retention.configure(write.queues)
        if write.after > progress.index:
            after, through = max(end_of(progress.index), progress.position), end_of(write.after)
            gap = Gap(after, through, progress.time_ms, write.after_ms)
            if progress.gaps and progress.gaps[-1].through == after:
                last = progress.gaps[-1]
                if not last.counted:
                    gap = replace(progress.gaps.pop(), through=through, through_ms=write.after_ms)
            progress.gaps, progress.tail = [*progress.gaps, gap], (0, 0, 0)
            self._blocks.begin_era(through + 1)
            progress.index, progress.time_ms = write.after, write.after_ms
        rows = list(chain.from_iterable(map(_received, write.chunks)))
        stored = max(end_of(progress.index), progress.position)
        if rows and rows[0].position <= stored:
            rows = [row for row in rows if row.position > stored]
        self._counting.count(rows, write.backlog)
        self._add(rows, live=True)
        if rows:
            progress.position = rows[-1].position
        if write.through > progress.index:
            progress.index, progress.time_ms = write.through, write.through_ms

    def _add(self, rows: list[Row], *, live: bool) -> None:
        """Store rows in position order. `live` rows are newer than all that are stored."""
        changes = [row for row in rows if row.state in CHANGES]
        records = [row for row in rows if row.state not in CHANGES] if changes else rows
        if not live:
            records = [row for row in records if not self._removed(row)]
        for rewound in [row for row in changes if row.state == REWOUND]:
            self._store([row for row in records if row.position < rewound.position], live)
            records = [row for row in records if row.position > rewound.position]
            self._rewind(rewound, live)
        self._store(records, live)
        self._remove([row for row in changes if row.state != REWOUND])
        self._db.executemany(
            "INSERT OR IGNORE INTO removals VALUES (?, ?, ?, ?, ?, ?, ?)",
            [
                (
                    row.position,
                    row.state,
                    row.job,
                    row.nominal_ms,
                    row.finished_ms,
                    row.queue,
                    row.task,
                )
                for row in changes
            ],
        )

    def _store(self, rows: list[Row], live: bool) -> None:
        for segment_rows, size in _segments(rows):
            segment, count, tail_size = self.progress.tail
            small = count < TAIL_ROWS > len(segment_rows) and tail_size < TAIL_BYTES > size
            extends = live and segment != 0 and small
            if not extends:
                segment, count, tail_size = segment_rows[0].position, 0, 0
            if live:
                self.progress.tail = (segment, count + len(segment_rows), tail_size + size)
            for (lane, kind), group in self._retention.split(segment_rows).items():
                same = "id >= ? AND +lane = ? AND +kind = ? AND check_ms != 0"
                for block in list(self._blocks.where(same, segment, lane, kind)) if extends else ():
                    group = sorted(self._blocks.take(block) + group, key=by_position)
                self._retention.add(group, segment, lane, kind)
                self._steps += 2

    def _removed(self, row: Row) -> bool:
        """Return whether a later replay or purge is known already."""
        sql = "SELECT 1 FROM removals WHERE job = ? AND nominal_ms = ? AND position > ?"
        return row.state == DEAD and bool(
            scalar(self._db, sql, row.job, row.nominal_ms, row.position)
        )

    def _remove(self, removals: list[Row]) -> None:
        before = {(row.job, row.nominal_ms): row.position for row in removals}
        for block_id in {found for key in before for found in self._blocks.holding(*key)}:
            block = self._blocks.get(block_id)
            rows = self._blocks.take(block)
            kept = [row for row in rows if row.position > before.get((row.job, row.nominal_ms), 0)]
            self._put_back(block, kept)
        if any(row.state == PURGED for row in removals):
            self.progress.scrub = True

    def _put_back(self, block: Block, rows: list[Row]) -> None:
        if rows:
            self._blocks.add(rows, block.segment, block.lane, block.kind, block.check_ms)

    def _rewind(self, rewound: Row, live: bool) -> None:
        """Make every earlier time that is in the future the present, as the state machine does."""
        times = "first_ms = min(first_ms, ?1), last_ms = ?1"
        parameters = (rewound.finished_ms, rewound.position)
        self._db.execute(
            f"UPDATE blocks SET {times}, check_ms = 0 WHERE id < ?2 AND last_ms > ?1", parameters
        )
        self._db.execute(
            f"UPDATE dead_groups SET {times} WHERE block < ?2 AND last_ms > ?1", parameters
        )
        statistics.rewind(self._db, rewound.finished_ms if live else self.progress.time_ms)
        if live:
            self.progress.tail = (0, 0, 0)

    # Gaps.

    def _fill(self, piece: Piece) -> None:
        progress = self.progress
        gap = next((gap for gap in progress.gaps if gap.after == piece.after), None)
        if gap is None or not gap.after < piece.through <= gap.through:
            return  # a repeat
        rows = _received(self._blocks.decompress(piece.rows)) if piece.rows else []
        if not gap.counted:
            self._counting.count(rows)
        self._add(rows, live=False)
        if piece.source != "missing" and not gap.counted:
            progress.adopting = FIRST_CELL  # the peer may have counted rows that it no longer has
        reached_ms = rows[-1].finished_ms if rows else gap.after_ms
        if piece.source != "archived":
            lost_ms = min(piece.lost_ms or gap.through_ms, gap.through_ms)
            self._lose(replace(gap, through=piece.through, through_ms=lost_ms))
        rest = replace(gap, after=piece.through, after_ms=reached_ms)
        progress.gaps = [rest if one is gap else one for one in progress.gaps]
        progress.gaps = [one for one in progress.gaps if one.after < one.through]

    def _lose(self, gap: Gap) -> None:
        lost = self.progress.lost
        if lost and lost[-1].through == gap.after:
            gap = replace(lost.pop(), through=gap.through, through_ms=gap.through_ms)
        self.progress.lost = sorted([*lost, gap], key=lambda one: one.after)[-_LOST_KEPT:]

    def _salvage(self, salvage: Salvage) -> None:
        gap, rows = salvage.gap, _received(salvage.chunk)
        blocks = {found for row in rows for found in self._blocks.holding(row.job, row.nominal_ms)}
        held = {
            (row.job, row.nominal_ms)
            for block_id in blocks
            for row in self._blocks.rows(self._blocks.get(block_id))
        }
        rows = [row for row in rows if (row.job, row.nominal_ms) not in held]
        sql = "SELECT max(last_position) FROM blocks WHERE id > ? AND id <= ?"
        middle = gap.through - (1 << PLACE_BITS) // 2
        first = max(scalar(self._db, sql, middle, gap.through), middle) + 1
        for position, row in enumerate(rows, first):
            row.position = position
        self._counting.count(rows)
        self._add(rows, live=False)

    def _adopt_statistics(self, page: StatisticsPage) -> None:
        progress = self.progress
        aligned = page.index == progress.index and progress.position <= end_of(page.index)
        if aligned and page.after == progress.adopting:
            statistics.replace(self._db, page.after, page.cells, page.last)
            progress.adopting = None if page.last else page.cells[-1][0]
            self._counting = statistics.Counting(self._db)

    def _repair(self, block_id: int) -> None:
        damaged = next(self._blocks.where("id = ?", block_id), None)
        if damaged is None:
            return
        segment = damaged.segment
        following = self._blocks.where("id >= ? ORDER BY id", segment)
        blocks = list(takewhile(lambda block: block.segment == segment, following))
        for block in blocks:
            self._blocks.delete_damaged(block)
        gap = Gap(
            segment - 1,
            max(block.last_position for block in blocks),
            min(block.first_ms for block in blocks),
            max(block.last_ms for block in blocks),
            counted=True,
        )
        self.progress.gaps = sorted([*self.progress.gaps, gap], key=lambda one: one.after)
        self.progress.tail = (0, 0, 0)


def _received(data: bytes) -> list[Row]:
    """Decode the rows of a command. An error in them must not pass for damage to the file."""
    try:
        return decode_rows(data)
    except msgspec.DecodeError as error:
        raise ValueError(f"invalid rows: {error}") from error


def _segments(rows: list[Row]) -> Iterator[tuple[list[Row], int]]:
    """Cut rows into segments of about equal length, and yield each with its size."""
    if not rows:
        return
    length = -(-len(rows) // -(-len(rows) // SEGMENT_ROWS))
    sizes = [0, *accumulate([len(row.body) for row in rows])]
    start = 0
    while start < len(rows):
        end = min(start + length, len(rows))
        end = bisect_left(sizes, sizes[start] + SEGMENT_BYTES, start + 1, end)
        yield rows[start:end], sizes[end] - sizes[start]
        start = end


def _cut(gaps: list[Gap], end: int) -> list[Gap]:
    return [replace(gap, through=min(gap.through, end)) for gap in gaps if gap.after < end]
