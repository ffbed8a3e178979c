"""Answers the commands that read the archive. Each does a bounded amount of work.

A search walks the blocks of its rarest term, newest first, and returns a cursor when it has read
its share of blocks.
"""

import sqlite3
from collections.abc import Callable, Iterable, Iterator
from functools import lru_cache
from heapq import merge
from itertools import chain, groupby, islice
from operator import attrgetter
from typing import Any

from msgspec.structs import replace

from timeball.cluster.archive import commands
from timeball.cluster.archive.commands import Evicted, Found, Gap, Piece, StatisticsPage
from timeball.cluster.archive.queries import END_MS, DeadGroup, DeadGroups, Filter
from timeball.cluster.archive.rows import (
    DEAD,
    JOB_NOMINAL_MS,
    STEPS,
    WORKFLOW,
    Row,
    compress,
    encode,
    end_of,
)
from timeball.cluster.archive.storage import contents, outlines, statistics, terms, workflows
from timeball.cluster.archive.storage.blocks import Block, Blocks, by_position, group_dead
from timeball.cluster.archive.storage.database import load_progress, scalar, transaction
from timeball.cluster.archive.storage.index_budget import IndexBudget
from timeball.cluster.archive.storage.replayed import Replayed
from timeball.cluster.search import hashing
from timeball.cluster.search.terms import Term

MAX_DECODED = 200
MAX_DECODED_BYTES = 32 * 1024 * 1024
MAX_CANDIDATES = 5_000
"""One page decodes and considers at most this many blocks, plus the rest of a segment."""
PAGE_BYTES = 1024 * 1024
"""A page or a piece ends with the row that reaches this size."""
PIECE_ROWS = 2_048
PAGE_CELLS = 500
_MATCHING_COST = 8
"""Matching a byte of a row takes about as long as decoding this many."""
_SAMPLE = 64
_MAX_OUTLINED = 8
_HIGHEST = 2**63 - 1
_segment_of = attrgetter("segment")

_REPLAYS_FORGOTTEN = (
    "too many dead letters were replayed during the backup, or the archive restarted; take the"
    " backup again"
)


class ArchiveReader:
    """A reading connection."""

    def __init__(self, db: sqlite3.Connection, replayed: Replayed, budget: IndexBudget) -> None:
        self._budget = budget
        self._replayed = replayed
        self.db = db
        self._blocks = Blocks(db)

    def answer(self, command: commands.Read) -> commands.Reply:
        """Answer a command from one state of the archive."""
        with transaction(self.db):
            match command:
                case commands.Lookup():
                    return Found(self._lookup(command.job, command.nominal_ms))
                case commands.LookupMany():
                    return self._lookup_many(command.executions)
                case commands.ListRuns():
                    return self._runs(command)
                case commands.Search():
                    return self._search(command.wanted, command.after, command.limit)
                case commands.ListNames():
                    return statistics.names(self.db, command)
                case commands.ListWorkflows():
                    return workflows.find(self.db, command)
                case commands.ListSteps():
                    return Found(self._steps(command))
                case commands.GroupDead():
                    return self._group_dead(command.wanted, command.limit)
                case commands.Summarize():
                    return statistics.summarize(self.db, command.query, command.unwritten)
                case commands.Export():
                    piece = self._export(command.after, command.through)
                    # This is checked afterwards, because the writer may forget letters during the
                    # export.
                    if command.for_backup and self._replayed.forgotten > command.through:
                        return commands.Failure("error", _REPLAYS_FORGOTTEN)
                    return piece
                case commands.ExportStatistics():
                    return self._export_statistics(command.after)

    def _rows(self, block_id: int) -> list[Row]:
        return self._blocks.rows(self._blocks.get(block_id))

    def _lookup(
        self, job: int, nominal_ms: int | None, rows_of: Callable[[int], list[Row]] | None = None
    ) -> list[Row]:
        for block_id in self._blocks.containing(job, nominal_ms):
            rows = [row for row in (rows_of or self._rows)(block_id) if row.job == job]
            # `WORKFLOW` and `STEPS` rows have a workflow's id in `job`, and belong to no job.
            rows = [row for row in rows if row.state not in (WORKFLOW, STEPS)]
            rows = [row for row in rows if nominal_ms in (None, row.nominal_ms)]
            if rows:
                return [max(rows, key=attrgetter("nominal_ms", "position"))]
        return []

    def _lookup_many(self, executions: list[tuple[int, int]]) -> Found:
        rows_of = lru_cache(1)(self._rows)  # neighbours often share a block
        found: list[Row] = []
        size = 0
        for count, (job, nominal_ms) in enumerate(executions):
            if size >= PAGE_BYTES:
                return Found(found, count)
            for row in self._lookup(job, nominal_ms, rows_of):
                found.append(_detached(row))
                size += len(row.body)
        return Found(found, len(executions))

    def _runs(self, command: commands.ListRuns) -> Found:
        # `runs` also lists the record of an ended job, under `JOB_NOMINAL_MS`. It is no run.
        before_ms = min(command.before_nominal_ms, JOB_NOMINAL_MS)
        runs = self.db.execute(
            "SELECT position, block FROM runs WHERE job = ? AND nominal_ms < ?"
            " ORDER BY nominal_ms DESC LIMIT ?",
            (command.job, before_ms, command.limit + 1),
        ).fetchall()
        if not runs:
            one_shot = self._lookup(command.job, None)
            return Found(
                [row for row in one_shot if not row.recurring and row.nominal_ms < before_ms]
            )
        found: list[Row] = []
        size = 0
        decoded = 0
        rows = {}
        for position, block_id in runs[: command.limit]:
            if size >= PAGE_BYTES or decoded >= MAX_DECODED:
                break
            if position not in rows:
                decoded += 1
                rows = {row.position: row for row in self._rows(block_id)}
            found.append(_detached(rows[position]))
            size += len(found[-1].body)
        return Found(found, found[-1].nominal_ms if len(found) < len(runs) else None)

    def _steps(self, command: commands.ListSteps) -> list[Row]:
        after = command.after
        through = command.through
        found: list[Row] = []
        size = decoded = 0
        for blocks in self._blocks.segments_from(after + 1):
            if blocks[0].segment > through or size >= PAGE_BYTES or decoded >= _MAX_OUTLINED:
                break
            for block in [one for one in blocks if after < one.last_position and one.id <= through]:
                rows = outlines.stored(self.db, block.id) if command.outline else None
                if rows is None:
                    decoded += 1
                    rows = [row for row in self._blocks.rows(block) if row.state == STEPS]
                    rows = outlines.of(rows) if command.outline else rows
                rows = [_detached(row) for row in rows if after < row.position <= through]
                found += rows
                size += sum([len(row.body) for row in rows])
        return sorted(found, key=by_position)

    # Search.

    def _search(self, wanted: Filter, after: int | None, limit: int) -> Found:
        found: list[Row] = []
        size = 0
        indexing = bool(wanted.content and self._blocks.values.waiting(1))
        for rows, cursor in self._scan(wanted, after):
            for row in reversed(rows):
                if len(found) == limit or size >= PAGE_BYTES:
                    return Found(found, found[-1].position, found[-1].finished_ms, indexing)
                found.append(_detached(row))
                size += len(row.body)
            if cursor is not None:
                reached = next(self._blocks.where("id >= ? ORDER BY id LIMIT 1", cursor))
                return Found(found, cursor, reached.first_ms, indexing)
        return Found(found)

    def _scan(self, wanted: Filter, after: int | None) -> Iterator[tuple[list[Row], int | None]]:
        """Yield the matches of each segment in position order, newest segment first.

        If the work limit is reached, the last item has the position at which to continue.
        """
        below = _HIGHEST if after is None else after
        candidates, others = self._candidates(wanted, below - 1)
        matcher = wanted.matcher()
        considered = decoded = size = 0
        # The blocks of one segment interleave, so rows are ordered, and pages cut, per segment.
        for segment, group in groupby(candidates, _segment_of):
            rows: list[Row] = []
            blocks = list(group)
            for block in blocks:
                considered += 1
                if block.last_ms >= wanted.from_ms and self._blocks.has_terms(block.id, others):
                    every = self._blocks.rows(block)
                    decoded += 1
                    size += sum([len(row.body) for row in every])
                    rows += [row for row in terms.select(every, wanted) if row.position < below]
            if matcher is not None:
                rows, examined = contents.select(rows, matcher)
                size += _MATCHING_COST * examined
            rows.sort(key=by_position)
            if blocks[-1].first_ms < wanted.from_ms:  # so is everything in earlier segments
                yield rows, None
                return
            spent = decoded >= MAX_DECODED or size >= MAX_DECODED_BYTES
            yield rows, segment if spent or considered >= MAX_CANDIDATES else None

    def _candidates(self, wanted: Filter, highest: int) -> tuple[Iterator[Block], list[int]]:
        """Return the blocks of the rarest term, newest first, and the other required terms."""
        blocks = self._blocks
        if wanted.before_ms < END_MS:
            sql = "SELECT id FROM blocks WHERE first_ms < ? ORDER BY first_ms DESC, id DESC LIMIT 1"
            highest = min(highest, scalar(self.db, sql, wanted.before_ms))
        required = terms.required_terms(wanted)
        if wanted.job is not None:
            if not scalar(self.db, "SELECT 1 FROM runs WHERE job = ? LIMIT 1", wanted.job):
                ids = [one for one in blocks.containing_one_shot(wanted.job) if one <= highest]
                return map(blocks.get, ids), required
            required.append(terms.recurring_term(wanted.job))
        is_narrow = wanted.idempotency_key is not None or wanted.label is not None
        # A key or a label already selects few blocks. `reveals` also matches sensitive arguments,
        # which the index of values never has.
        if wanted.content and not (is_narrow or wanted.reveals):
            self._budget.note_search()
            holding = hashing.candidates(
                wanted.content, lambda probe: blocks.values.look_up(probe, highest), self._with_id
            )
            ids = sorted([one for one in holding or () if one <= highest], reverse=True)
            return chain.from_iterable(blocks.where("id = ?", one) for one in ids), required
        if not required:
            return blocks.where("id <= ? ORDER BY id DESC", highest), []
        if len(required) > 1:
            required.sort(key=lambda term: self._density(term, highest))
        return map(blocks.get, blocks.posted(required[0], highest)), required[1:]

    def _with_id(self, term: Term) -> set[int]:
        found = set(self._blocks.containing(term.job, term.nominal_ms))
        if found and term.nominal_ms is None:
            found.update(self._blocks.posted(terms.recurring_term(term.job), _HIGHEST))
        return found

    def _density(self, term: int, highest: int) -> tuple[int, int]:
        """Return a sort key that is lowest for the term whose recent blocks are furthest apart."""
        sample = list(islice(self._blocks.posted(term, highest), _SAMPLE))
        return len(sample), sample[-1] if sample else 0

    # Dead letters.

    def _group_dead(self, wanted: Filter, limit: int) -> DeadGroups:
        wanted = replace(wanted, states=(DEAD,))
        plain = Filter(
            queue=wanted.queue,
            task=wanted.task,
            error_type=wanted.error_type,
            states=wanted.states,
            from_ms=wanted.from_ms,
            before_ms=wanted.before_ms,
            scope=wanted.scope,
        )
        parts: list[Any] = []
        truncated = False
        # `dead_groups` has only these columns. Any other condition needs the rows themselves.
        if wanted == plain:
            parts = self._summarized_dead(wanted)
        else:
            for rows, cursor in self._scan(wanted, None):
                parts += group_dead(rows)
                if truncated := cursor is not None:
                    break
        groups = _merge_groups(parts)
        total = sum(group.count for group in groups)
        groups.sort(key=lambda group: (-group.count, group.queue, group.task, group.error_type))
        return DeadGroups(self._with_messages(groups[:limit]), total, truncated)

    def _summarized_dead(self, wanted: Filter) -> list[Any]:
        """Group from the summaries of blocks. Only those that a time bound cuts are decoded."""
        matching = (
            "FROM dead_groups WHERE coalesce(queue = ?1, 1) AND coalesce(task = ?2, 1)"
            " AND coalesce(error_type = ?3, 1) AND last_ms >= ?4 AND first_ms < ?5"
        )
        cut = f"SELECT DISTINCT block {matching} AND (first_ms < ?4 OR last_ms >= ?5)"
        parameters = (
            wanted.queue,
            wanted.task,
            wanted.error_type,
            wanted.from_ms,
            wanted.before_ms,
        )
        whole = self.db.execute(
            "SELECT sums.*, job, nominal_ms FROM (SELECT queue, task, error_type, sum(count),"
            " min(first_ms), max(last_ms), max(position) AS latest, max(block) AS newest"
            f" {matching} AND block NOT IN ({cut}) GROUP BY 1, 2, 3) AS sums"
            " JOIN dead_groups AS one ON (block, one.queue, one.task, one.error_type)"
            " = (newest, sums.queue, sums.task, sums.error_type)",
            parameters,
        )
        visible = terms.in_scope(wanted.scope)
        parts: list[Any] = [(*row[:7], *row[8:]) for row in whole if visible(row[0])]
        for (block_id,) in self.db.execute(cut, parameters).fetchall():
            parts += group_dead(terms.select(self._rows(block_id), wanted))
        return parts

    def _with_messages(self, groups: list[DeadGroup]) -> list[DeadGroup]:
        """Add each group's latest message. Groups share blocks, and each is decoded once."""
        latest = [(group.latest_job, group.latest_nominal_ms) for group in groups]
        messages = dict.fromkeys(latest, "")
        for block_id in sorted({one for key in latest for one in self._blocks.containing(*key)}):
            for row in self._rows(block_id):
                if row.state == DEAD and (row.job, row.nominal_ms) in messages:
                    messages[row.job, row.nominal_ms] = row.message
        return [
            replace(group, latest_message=messages[key])
            for group, key in zip(groups, latest, strict=True)
        ]

    # For peers and backups.

    def _export(self, after: int, through: int) -> Piece:
        progress = load_progress(self.db)
        # A backup's state is older than this read, so it needs the letters replayed since then.
        replayed = sorted(self._replayed.as_of(through, after), key=by_position)
        through = max(after, min(through, end_of(progress.index)))
        for gap in progress.gaps:
            if gap.after <= after < gap.through:
                return Piece(after, min(through, gap.through), source="missing")
        # A piece has one `source`, so it ends wherever the archive's completeness changes.
        partial: list[Gap | Evicted] = [*filter(None, [progress.evicted]), *progress.lost]
        lost = next((gap for gap in partial if gap.after <= after < gap.through), None)
        bounds = [gap.after for gap in [*partial, *progress.gaps] if gap.after > after]
        through = min(through, *bounds, through if lost is None else lost.through)
        # Removals travel with the records, so that the receiver deletes its own earlier copies.
        removals = [
            Row(*row)
            for row in self.db.execute(
                "SELECT * FROM removals WHERE position > ? AND position <= ? ORDER BY 1 LIMIT ?",
                (after, through, PIECE_ROWS),
            )
        ]
        if len(removals) == PIECE_ROWS:
            through = removals[-1].position
        rows: list[Row] = []
        size = 0
        for row in merge(self._rows_after(after), replayed, key=by_position):
            if row.position > through:
                break
            if rows and row.position == rows[-1].position:  # its replay is not committed yet
                continue
            if len(rows) == PIECE_ROWS or size >= PAGE_BYTES:
                through = row.position - 1
                break
            rows.append(row)
            size += len(row.body)
        rows += [row for row in removals if row.position <= through]
        data = compress(encode(sorted(rows, key=by_position))) if rows else b""
        if lost is None:
            return Piece(after, through, data)
        return Piece(after, through, rows=data, source="lost", lost_ms=lost.through_ms)

    def _rows_after(self, after: int) -> Iterator[Row]:
        for blocks in self._blocks.segments_from(after):
            rows = chain.from_iterable(map(self._blocks.rows, blocks))
            yield from sorted([row for row in rows if row.position > after], key=by_position)

    def _export_statistics(self, after: commands.CellKey) -> StatisticsPage:
        progress = load_progress(self.db)
        cells = statistics.cells_after(self.db, after, PAGE_CELLS)
        lost_through = progress.lost[-1].through if progress.lost else 0
        last = len(cells) < PAGE_CELLS
        # Statistics that count part of an entry belong to no index, so no peer may adopt them.
        index = progress.index if progress.position <= end_of(progress.index) else -1
        return StatisticsPage(after, cells, last, index, lost_through)


def _detached(row: Row) -> Row:
    """Copy a row's body, which otherwise keeps its whole block in memory."""
    row.body = row.body.copy()
    return row


def _merge_groups(parts: Iterable[Any]) -> list[DeadGroup]:
    """Merge summaries in the form of `group_dead`."""
    merged: dict[tuple[str, str, str], DeadGroup] = {}
    for part in sorted(parts, key=lambda part: part[6]):
        queue, task, error_type, count, first_ms, last_ms, _, job, nominal_ms = part
        if known := merged.get((queue, task, error_type)):
            count = count + known.count
            first_ms = min(first_ms, known.first_ms)
        merged[queue, task, error_type] = DeadGroup(
            queue,
            task,
            error_type=error_type,
            count=count,
            first_ms=first_ms,
            last_ms=last_ms,
            latest_job=job,
            latest_nominal_ms=nominal_ms,
            latest_message="",
        )
    return list(merged.values())
