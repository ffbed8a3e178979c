"""Blocks: about 512 rows, compressed together and indexed together.

Positions are cut into consecutive *segments*. A segment has one block for each retention rule among
its rows, so that retention can delete whole blocks. A block's id is the position of its first row.
Blocks in id order are therefore in segment order, and a block with a given row has no higher id.

*Postings* list the blocks that have a term. They are grouped into *eras* of consecutive blocks, so
that an insert touches only the newest pages however large the archive is.
"""

import sqlite3
import struct
from collections.abc import Iterable, Iterator, Sequence
from compression import zstd
from functools import lru_cache
from itertools import groupby
from operator import attrgetter
from typing import NamedTuple

import msgspec

from timeball.cluster.archive.rows import (
    DEAD,
    PLACE_BITS,
    REPLAYED,
    SKIPPED,
    STEPS,
    WORKFLOW,
    Item,
    Row,
    compress,
    count_rows,
    decode_rows,
    encode_rows,
    end_of,
    last_position,
    separate,
    unpack,
)
from timeball.cluster.archive.storage import contents, outlines, workflows
from timeball.cluster.archive.storage.database import scalar
from timeball.cluster.archive.storage.index_budget import IndexBudget
from timeball.cluster.archive.storage.terms import job_range_term, recurring_term, term, terms_of
from timeball.cluster.archive.storage.value_index import ValueIndex

_DEAD_TERM = term(f"state:{DEAD}")
ERA_POSTINGS = 50_000
_POSTING_BYTES = 30
_RUN_BYTES = 40
_BLOCK_BYTES = 200
"""Estimates of the space that a block takes outside its own row."""
_COLUMNS = "id, segment, last_position, lane, kind, first_ms, last_ms, check_ms, recurring"
SELECT_BLOCKS = f"SELECT {_COLUMNS} FROM blocks"
by_position = attrgetter("position")
SALVAGED_PLACES = (1 << PLACE_BITS) // 2
"""Salvaged rows take this upper half of an entry's positions."""


class Block(NamedTuple):
    """The description of a block."""

    id: int
    segment: int
    last_position: int
    lane: str
    """The queue, if it has its own retention; otherwise ""."""
    kind: int
    first_ms: int
    last_ms: int
    check_ms: int
    """When retention looks at it next; 0 if its rows may belong to other lanes."""
    recurring: int


class DamagedBlock(Exception):
    """A block failed its checksum."""

    def __init__(self, block: int) -> None:
        super().__init__(f"block {block} failed its checksum")
        self.block = block


class Blocks:
    """The blocks of one connection."""

    def __init__(self, db: sqlite3.Connection, budget: IndexBudget | None = None) -> None:
        self.db = db
        self._budget = budget or IndexBudget()
        self.values = ValueIndex(db)

    # Reading.

    def where(self, condition: str, *parameters: object) -> Iterator[Block]:
        """Yield the blocks that an SQL condition selects."""
        return map(Block._make, self.db.execute(f"{SELECT_BLOCKS} WHERE {condition}", parameters))

    def get(self, block_id: int) -> Block:
        """Return a block that an index refers to."""
        block = next(self.where("id = ?", block_id), None)
        if block is None:
            # Block 0 stands for the whole file, which the node then replaces: its indexes disagree.
            raise DamagedBlock(0)
        return block

    def segments_from(self, position: int) -> Iterator[list[Block]]:
        """Yield the blocks of each segment in order, from the first that may hold `position`."""
        sql = "SELECT segment FROM blocks WHERE id <= ? ORDER BY id DESC LIMIT 1"
        blocks = self.where("id >= ? ORDER BY id", scalar(self.db, sql, position))
        return (list(group) for _, group in groupby(blocks, attrgetter("segment")))

    def rows(self, block: Block) -> list[Row]:
        """Decode a block. Raises DamagedBlock."""
        found = self.db.execute("SELECT rows FROM contents WHERE id = ?", (block.id,)).fetchone()
        try:
            rows = decode_rows(zstd.decompress(found[0]))
        except (zstd.ZstdError, msgspec.DecodeError, TypeError, MemoryError) as error:
            raise DamagedBlock(block.id) from error
        if rows[-1].finished_ms > block.last_ms:  # log time was set back since
            for row in rows:
                row.finished_ms = min(row.finished_ms, block.last_ms)
        return rows

    def posted(self, term: int, highest: int) -> Iterator[int]:
        """Yield the ids of the blocks with a term, descending from `highest`."""
        found = self.db.execute(
            "SELECT block FROM eras CROSS JOIN postings ON era = start AND term = ?1"
            " WHERE start <= ?2 AND block <= ?2 ORDER BY start DESC, block DESC",
            (term, highest),
        )
        return (block for (block,) in found)

    def has_terms(self, block_id: int, terms: Iterable[int]) -> bool:
        """Return whether a block has all these terms."""
        era = self._era_of(block_id)
        sql = "SELECT 1 FROM postings WHERE era = ? AND term = ? AND block = ?"
        return all(scalar(self.db, sql, era, term, block_id) for term in terms)

    def containing(self, job: int, nominal_ms: int | None) -> list[int]:
        """Return the blocks that may hold an execution or, if None, a job's latest row."""
        sql = "SELECT block FROM runs WHERE job = ?"
        if nominal_ms is None:
            run = scalar(self.db, f"{sql} ORDER BY nominal_ms DESC LIMIT 1", job)
        else:
            run = scalar(self.db, f"{sql} AND nominal_ms = ?", job, nominal_ms)
        return [run] if run else self.containing_one_shot(job)

    def containing_removed(self, removals: list[Row]) -> set[int]:
        """Return the blocks that may hold the dead letters that were replayed or purged.

        `runs` lists only the latest row of a run, which may have ended again since its replay.
        """
        found: set[int] = set()
        ended_again: set[tuple[int, int]] = set()
        sql = "SELECT position FROM runs WHERE job = ? AND nominal_ms = ?"
        for row in removals:
            found.update(self.containing(row.job, row.nominal_ms))
            if scalar(self.db, sql, row.job, row.nominal_ms) > row.position:
                ended_again.add((row.job, row.nominal_ms))
        for job in {job for job, _ in ended_again}:
            for block in map(
                self.get, list(self.posted(recurring_term(job), removals[-1].position))
            ):
                rows = self.rows(block) if self.has_terms(block.id, [_DEAD_TERM]) else []
                if any((row.job, row.nominal_ms) in ended_again for row in rows):
                    found.add(block.id)
        return found

    def containing_one_shot(self, job: int) -> list[int]:
        """Return the blocks that may hold a one-shot job, newest first."""
        found = self.db.execute(
            "SELECT block FROM eras CROSS JOIN postings ON era = start AND term = ?"
            " CROSS JOIN contents ON id = block WHERE instr(jobs, ?)",
            (job_range_term(job), struct.pack("<q", job)),
        )
        return sorted([block for (block,) in found], reverse=True)

    # Writing.

    def add(self, items: Sequence[Item], segment: int, lane: str, kind: int, check_ms: int) -> None:
        """Store items, which are sorted by position, as one block. It may wait to be indexed."""
        db = self.db
        first = items[0]
        last = items[-1]
        block_id = first.position
        rows, packs = separate(items)
        jobs = _pack("q", [row.job for row in rows if not row.recurring])
        jobs += b"".join([pack.jobs for pack in packs])
        recurring = [row for row in rows if row.recurring]
        # A pack is a run of encoded successes. One sample row per group has the terms of all.
        samples = [group.row for pack in packs for group in pack.groups]
        terms = terms_of(rows + samples, jobs, recurring)
        stored = (_pack("I", terms), jobs, compress(encode_rows(items)))
        size = sum(map(len, stored)) + _BLOCK_BYTES
        size += _POSTING_BYTES * len(terms) + _RUN_BYTES * len(recurring)
        # States above `SKIPPED` mark records of workflows and ended jobs, which are no executions.
        others = [row for row in rows if row.state > SKIPPED]
        executions = sum(count_rows(items)) - len(others)
        if others:
            size += workflows.add(db, block_id, [row for row in others if row.state == WORKFLOW])
            size += outlines.add(db, block_id, [row for row in others if row.state == STEPS])
        db.execute(
            "INSERT INTO blocks VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            (
                *(block_id, segment, last_position(last), lane, kind),
                *(first.finished_ms, last.finished_ms, check_ms, executions, len(recurring), size),
            ),
        )
        db.execute("INSERT INTO contents VALUES (?, ?, ?, ?)", (block_id, *stored))
        if self._budget.remains():
            with self._budget.spending():
                self.values.add(block_id, contents.entries_of(unpack(items)))
        era = self._era_for_new(block_id, len(terms))
        db.executemany("INSERT INTO postings VALUES (?, ?, ?)", [(era, t, block_id) for t in terms])
        db.executemany(
            # Older rows can arrive later, from a peer or a rewritten block, and must not win.
            "INSERT INTO runs VALUES (?, ?, ?, ?) ON CONFLICT (job, nominal_ms) DO UPDATE SET"
            " position = excluded.position, block = excluded.block"
            " WHERE excluded.position >= position",
            [(row.job, row.nominal_ms, row.position, block_id) for row in recurring],
        )
        db.executemany(
            "INSERT INTO dead_groups VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
            [(block_id, *group) for group in group_dead(rows)],
        )

    def index_more(self, limit: int) -> bool:
        """Index up to `limit` waiting blocks, and fill a shard. Return whether to go on at once."""
        waiting = self.values.waiting(limit)
        for block_id in waiting:
            if not self._budget.remains():
                break
            with self._budget.spending():
                try:
                    self.values.add(block_id, contents.entries_of(self.rows(self.get(block_id))))
                except DamagedBlock:  # raising it would undo every write, including the repair
                    self.values.give_up(block_id)
        with self._budget.spending():  # even on credit, or new blocks could use up every allowance
            sealed = self.values.seal()
        return sealed or (len(waiting) == limit and self._budget.remains())

    def take(self, block: Block) -> list[Row]:
        """Delete a block and return its rows."""
        rows = self.rows(block)
        self._delete(block, rows)
        return rows

    def delete(self, block: Block) -> None:
        """Delete a block, if possible without decoding it."""
        # `runs` has no index by block, so its entries are found through the block's rows.
        self._delete(block, self.rows(block) if block.recurring else [])

    def delete_damaged(self, block: Block) -> None:
        """Delete a block without trusting its contents. This scans its era and all runs."""
        self.db.execute("DELETE FROM runs WHERE block = ?", (block.id,))
        sql = "DELETE FROM postings WHERE era = ? AND block = ?"
        self._forget(block, self.db.execute(sql, (self._era_of(block.id), block.id)).rowcount)

    def _delete(self, block: Block, rows: list[Row]) -> None:
        db = self.db
        era = self._era_of(block.id)
        found = db.execute("SELECT terms FROM contents WHERE id = ?", (block.id,)).fetchone()
        if found is None or len(found[0]) % 4:
            raise DamagedBlock(block.id)
        postings = [(era, term, block.id) for (term,) in struct.iter_unpack("<I", found[0])]
        sql = "DELETE FROM postings WHERE era = ? AND term = ? AND block = ?"
        if db.executemany(sql, postings).rowcount != len(postings):
            raise DamagedBlock(block.id)
        db.executemany(
            "DELETE FROM runs WHERE job = ? AND nominal_ms = ? AND block = ?",
            [(row.job, row.nominal_ms, block.id) for row in rows if row.recurring],
        )
        self._forget(block, len(postings))

    def _forget(self, block: Block, postings: int) -> None:
        db = self.db
        era = self._era_of(block.id)
        shard = self.values.shard_of(block.id)
        db.execute("DELETE FROM blocks WHERE id = ?", (block.id,))
        self.values.release(shard)
        db.execute("DELETE FROM contents WHERE id IN (?1, -?1)", (block.id,))  # and its outline
        db.execute("DELETE FROM dead_groups WHERE block = ?", (block.id,))
        db.execute("DELETE FROM workflows WHERE block = ?", (block.id,))
        db.execute("UPDATE eras SET postings = postings - ? WHERE start = ?", (postings, era))
        db.execute("DELETE FROM eras WHERE start = ? AND postings = 0", (era,))

    def _era_of(self, block_id: int) -> int:
        return scalar(self.db, "SELECT max(start) FROM eras WHERE start <= ?", block_id)

    def _era_for_new(self, block_id: int, postings: int) -> int:
        era = self._era_of(block_id)
        sql = "SELECT postings >= ? AND last_block < ? FROM eras WHERE start = ?"
        # A block is looked up in the last era that starts at or below its id. So a full era still
        # takes a block that lies among its own, or the later ones would not be found.
        if not era or scalar(self.db, sql, ERA_POSTINGS, block_id, era):
            era = block_id
            self.begin_era(era)
        self.db.execute(
            "UPDATE eras SET postings = postings + ?, last_block = max(last_block, ?)"
            " WHERE start = ?",
            (postings, block_id, era),
        )
        return era

    def begin_era(self, start: int) -> None:
        """Begin an era at a position that is above every block of the era before it."""
        self.db.execute("INSERT OR IGNORE INTO eras VALUES (?, 0, 0)", (start,))


def group_dead(rows: Iterable[Row]) -> list[tuple[str, str, str, int, int, int, int, int, int]]:
    """Summarize dead letters, given in position order, in the columns of `dead_groups`."""
    groups: dict[tuple[str, str, str], list[Row]] = {}
    for row in [row for row in rows if row.state == DEAD]:
        groups.setdefault((row.queue, row.task, row.error_type), []).append(row)
    summaries = []
    for key, dead in groups.items():
        first = dead[0]
        last = dead[-1]
        times = (first.finished_ms, last.finished_ms)
        summaries.append((*key, len(dead), *times, last.position, last.job, last.nominal_ms))
    return summaries


def _pack(code: str, numbers: Sequence[int]) -> bytes:
    return struct.pack(f"<{len(numbers)}{code}", *numbers)


def place_by_time(blocks: Blocks, rows: list[Row]) -> None:
    """Give each row, oldest first, a free position after the stored rows that are no later.

    This is for old rows whose own positions are unknown. Searches need them in the order of time.
    """

    @lru_cache(2)
    def segment_of(block_id: int) -> list[Row]:
        return [row for block in next(blocks.segments_from(block_id)) for row in blocks.rows(block)]

    def last_segment(condition: str, value: int) -> list[Row]:
        sql = f"SELECT id FROM blocks WHERE {condition} LIMIT 1"
        block_id = scalar(blocks.db, sql, value)
        return segment_of(block_id) if block_id else []

    replays = "SELECT max(position) FROM removals WHERE job = ? AND nominal_ms = ? AND state = ?"
    position = end_of(0) + 1  # a copy of the archive begins with entry 1
    for row in rows:
        near = last_segment("first_ms <= ? ORDER BY first_ms DESC, id DESC", row.finished_ms)
        earlier = [one.position for one in near if one.finished_ms <= row.finished_ms]
        # The row of a replay removes the letter's rows at lower positions.
        replay = scalar(blocks.db, replays, row.job, row.nominal_ms, REPLAYED)
        end = end_of(max(position, replay, *earlier) >> PLACE_BITS)
        near = last_segment("id <= ? ORDER BY id DESC", end)
        taken = [one.position for one in near if one.position <= end]
        position = max(position, end - SALVAGED_PLACES, *taken) + 1
        row.position = position
