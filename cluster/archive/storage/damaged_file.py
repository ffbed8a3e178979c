"""Reads the rows that are left in an archive's file.

Only the blocks have checksums, and all indexes derive from them. So each block is fetched by
itself, and a damaged page costs only the blocks that it holds or leads to.
"""

import sqlite3
from collections.abc import Iterator, Sequence
from compression import zstd
from contextlib import suppress
from heapq import merge
from pathlib import Path
from typing import Any

import msgspec

from timeball.cluster.archive.commands import Evicted, Gap
from timeball.cluster.archive.rows import CHANGES, REPLAYED, Row, decode_rows, end_of
from timeball.cluster.archive.storage.blocks import SALVAGED_PLACES, by_position
from timeball.cluster.archive.storage.database import Progress, load_progress

_DAMAGE = (
    sqlite3.DatabaseError,
    zstd.ZstdError,
    msgspec.DecodeError,
    UnicodeDecodeError,  # SQLite's message quotes damaged text
    TypeError,  # a column has another type, or a row is missing
    MemoryError,  # a length is wrong
)
_BLOCK_LISTS = (
    "SELECT id FROM blocks NOT INDEXED",
    "SELECT id FROM blocks INDEXED BY blocks_by_kind",
    "SELECT id FROM contents WHERE id > 0",  # the others are outlines
)
"""Each of these names every block, and reads other pages to do so."""


class DamagedFile:
    """A file that may be damaged. Give it a copy, because SQLite changes what it opens."""

    def __init__(self, path: Path) -> None:
        self._db = sqlite3.connect(path, isolation_level=None)
        has_structure = self._select("PRAGMA integrity_check(1)") == ([("ok",)], True)
        # Otherwise SQLite reads nothing from a file that is shorter than its header says.
        self._select("PRAGMA writable_schema = ON")
        self.progress: Progress | None = None
        with suppress(*_DAMAGE):
            self.progress = load_progress(self._db)
        self.removals: list[Row] = []
        self.has_all_removals = self._read_removals()
        self.blocks: list[int] = []
        """The ids of the readable blocks."""
        self.salvaged: set[tuple[int, ...]] = set()
        """The records that a node has copied from its memory. An older file may have them too."""
        self._has_all_rows = self._read_blocks() and self.has_all_removals
        self.is_intact = has_structure and self._has_all_rows and self.progress is not None

    def close(self) -> None:
        self._db.close()

    def rows(self, block: int) -> list[Row]:
        """Return a block's rows; none if it is damaged."""
        with suppress(*_DAMAGE):
            (data,) = self._db.execute("SELECT rows FROM contents WHERE id = ?", [block]).fetchone()
            rows = decode_rows(zstd.decompress(data))
            # A block's id is its first position. A damaged page may lead to another intact block.
            if rows[0].position == block:
                return rows
        return []

    def extend(self, index: int) -> int:
        """Given all rows up to a log index, return the index up to which this file adds all."""
        progress = self.progress
        if progress is None or not self._has_all_rows:
            return index
        holes: list[Gap | Evicted | None] = [*progress.gaps, *progress.lost, progress.evicted]
        # A hole at or below `index` does no harm, because an older file has those rows.
        if any(hole.through > end_of(index) for hole in holes if hole):
            return index
        return max(index, progress.index)

    def has_replays_after(self, index: int) -> bool:
        """Return whether a later entry has taken a record out of this file, to run it again."""
        return any(row.state == REPLAYED and row.position > end_of(index) for row in self.removals)

    def _select(self, sql: str) -> tuple[list[Any], bool]:
        """Return a query's rows up to the first error, and whether there was none."""
        found: list[Any] = []
        try:
            found.extend(self._db.execute(sql))
        except _DAMAGE:
            return found, False
        return found, True

    def _read_removals(self) -> bool:
        found, has_all = self._select("SELECT * FROM removals")
        for columns in found:
            with suppress(msgspec.ValidationError):
                row = msgspec.convert(columns, Row)
                if row.state in CHANGES:
                    self.removals.append(row)
        return has_all and len(self.removals) == len(found)

    def _read_blocks(self) -> bool:
        lists = [self._select(sql) for sql in _BLOCK_LISTS]
        listed = {block for found, _ in lists for (block,) in found}
        for block in listed:
            if rows := self.rows(block):
                self.blocks.append(block)
                self.salvaged.update(_record(row) for row in rows if row.position & SALVAGED_PLACES)
        return any(has_all for _, has_all in lists) and len(self.blocks) == len(listed)


def merge_rows(files: Sequence[DamagedFile]) -> Iterator[Row]:
    """Yield the readable rows of several files in position order, and each record once."""
    salvaged = {record for file in files for record in file.salvaged}
    seen = set()
    position = -1
    for row in _in_order(files):
        record = _record(row)
        # Files may share a row. A salvaged copy has another position than its original, so it is
        # recognized by its identity.
        if row.position > position and record not in seen:
            position = row.position
            if record in salvaged:
                seen.add(record)
            yield row


def _in_order(files: Sequence[DamagedFile]) -> Iterator[Row]:
    """Blocks overlap, but none has a row below its id. So few of them are in memory at once."""
    blocks = sorted((block, number) for number, file in enumerate(files) for block in file.blocks)

    def records() -> Iterator[Row]:
        waiting: list[Row] = []
        for block, number in blocks:
            yield from (row for row in waiting if row.position < block)
            later = [row for row in waiting if row.position >= block]
            waiting = sorted(later + files[number].rows(block), key=by_position)
        yield from waiting

    removals = sorted((row for file in files for row in file.removals), key=by_position)
    return iter(merge(records(), removals, key=by_position))


def _record(row: Row) -> tuple[int, ...]:
    return row.state, row.job, row.nominal_ms, row.finished_ms
