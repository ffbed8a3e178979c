"""Applies the commands that change the archive. Each is one durable transaction."""

import sqlite3
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate, chain, takewhile

import msgspec
from msgspec.structs import astuple, replace

from timeball.cluster.archive import room
from timeball.cluster.archive.commands import (
    FIRST_CELL,
    CopyBack,
    Gap,
    KeepStatistics,
    Lacks,
    Piece,
    Regain,
    Repair,
    RetentionPolicy,
    Salvage,
    StatisticsPage,
    Summary,
    Update,
    Write,
    WriteBack,
)
from timeball.cluster.archive.rows import (
    CANCELLED,
    CHANGES,
    DEAD,
    ERASED,
    PLACE_BITS,
    PURGED,
    REDACTED,
    REPLAYED,
    REWOUND,
    SKIPPED,
    USES,
    WORKFLOW,
    Item,
    Row,
    count_rows,
    decode_items,
    decode_rows,
    end_of,
    exported_rows,
    last_position,
    unpack,
    unpack_recurring,
)
from timeball.cluster.archive.storage import erasures, statistics, workflows
from timeball.cluster.archive.storage.blocks import (
    SALVAGED_PLACES,
    Block,
    Blocks,
    by_position,
    place_by_time,
)
from timeball.cluster.archive.storage.database import (
    empty_log,
    file_bytes,
    load_progress,
    save_progress,
    scalar,
    transaction,
    used_bytes,
)
from timeball.cluster.archive.storage.disk import MIN_BYTES, ArchiveDisk, Plan
from timeball.cluster.archive.storage.index_budget import IndexBudget
from timeball.cluster.archive.storage.replayed import Replayed
from timeball.cluster.archive.storage.retention import Retention
from timeball.cluster.archive.storage.scrubber import Scrubber

SEGMENT_ROWS = 512
SEGMENT_BYTES = 512 * 1024
"""A segment ends with the row or the pack that reaches one of these."""
TAIL_ROWS = 128
TAIL_BYTES = 64 * 1024
"""The newest segment takes further rows until it has reached one of these."""
_STEPS = 32
_INDEX_STEP = 8
"""The waiting blocks that one transaction indexes."""
_LOST_KEPT = 100
_VACUUM_PAGES = 2_048
_SHRINK_BYTES = 4 * 1024 * 1024
"""How much one transaction deletes or moves for a full disk, at most."""


class ArchiveWriter:
    """The writing connection. After an exception it must be closed."""

    def __init__(
        self,
        db: sqlite3.Connection,
        disk: ArchiveDisk,
        policy: RetentionPolicy,
        replayed: Replayed,
        budget: IndexBudget,
        scrubber: Scrubber,
    ) -> None:
        self._scrubber = scrubber
        self._db = db
        self._disk = disk
        self._policy = policy
        self._replayed = replayed
        self._budget = budget
        self._blocks = Blocks(db, budget)
        self._counting = statistics.Counting(db)
        self.progress = load_progress(db)
        self._retention = Retention(self._blocks, policy, self.progress)
        self._now_ms = 0
        self._steps = _STEPS
        """The work that retention may do next. It grows with each block, so it keeps up."""

    def adopt(self, incarnation: int, last_index: int) -> Summary:
        """Forget the entries that a recovery has cut from the log: their indexes will be reused."""
        progress = self.progress
        end = end_of(last_index)
        with transaction(self._db):
            if (
                # A recovery or a new disk gives the node another incarnation.
                progress.incarnation not in (0, incarnation)
                and max(progress.position, end_of(progress.index)) > end
            ):
                for block in list(self._blocks.where("last_position > ?", end)):
                    self._put_back(
                        block, [r for r in self._blocks.take(block) if r.position <= end]
                    )
                self._db.execute("DELETE FROM removals WHERE position > ?", (end,))
                progress.erased = min(progress.erased, last_index)
                progress.index = last_index
                progress.position = 0
                progress.tail = (0, 0, 0)
                progress.compacted = 0
                progress.adopting = FIRST_CELL  # the statistics have counted those entries
                progress.gaps = _cut(progress.gaps, end)
                progress.lost = _cut(progress.lost, end)
                if evicted := progress.evicted:
                    cut = replace(evicted, through=min(evicted.through, end))
                    progress.evicted = cut if cut.after < end else None
            progress.incarnation = incarnation
            if not progress.index:
                progress.has_all_failures = True
            self._blocks.values.release_all()
            save_progress(self._db, progress)
        # An empty write stores nothing, but yields the summary and plans for a full disk.
        return self.apply(Write(0, 0, 0, 0))

    def apply(self, command: Update) -> Summary:
        """Apply a command, and then the retention rules."""
        disk = self._disk
        announced = self._disk.plan
        self._budget.renew(behind=isinstance(command, Write) and command.behind)
        free = disk.free_bytes()
        capacity = disk.capacity(self._db, free, self._policy.max_bytes)
        disk.update_plan(self._db, self._retention, free)
        busy = disk.plan is not None
        # A plan is carried out only after a summary has announced it in `lacks`. Otherwise a read
        # could miss deleted records while the node still calls its archive complete.
        if disk.plan and announced:
            busy = self._shrink(disk.plan)
        if isinstance(command, Write) and disk.is_full(free):
            command = replace(command, backlog=[])  # so that an idle archive writes nothing
        with transaction(self._db):
            match command:
                case Write():
                    self._write(command)
                case Piece():
                    self._fill(command)
                case CopyBack():
                    self._copy_back(command)
                case Salvage():
                    self._salvage(command)
                case WriteBack():
                    self._write_back(command)
                case Regain():
                    self._regain(command.piece)
                case StatisticsPage():
                    self._adopt_statistics(command)
                case KeepStatistics():
                    self.progress.adopting = None
                case Repair():
                    self._repair(command)
            busy |= self._retention.enforce(self._now_ms, self._policy.max_bytes, self._steps)
            self._steps = _STEPS
            is_deleting = busy
            if not disk.low:
                busy |= self._blocks.index_more(_INDEX_STEP)
            save_progress(self._db, self.progress)
        if not disk.is_full(free):
            busy |= self._return_space()
        if isinstance(command, Write) and not is_deleting:
            busy |= self._compact(command.compact)
        if self.progress.scrub:
            self.progress.scrub = not empty_log(self._db)
        return self._summary(busy, capacity)

    def _shrink(self, plan: Plan) -> bool:
        """Shrink the file, in steps that fit into the free space. Return whether more remains."""
        db = self._db
        disk = self._disk
        if disk.is_full(disk.free_bytes()):
            disk.release_reserve()
        for _ in range(4):
            if not empty_log(db):
                return True
            step = max(64 * 1024, min(_SHRINK_BYTES, disk.free_bytes() // 4))
            if scalar(db, "PRAGMA freelist_count"):
                pages = step // scalar(db, "PRAGMA page_size")
                db.executescript(f"PRAGMA incremental_vacuum({pages})")
                continue
            before = used_bytes(db)
            with transaction(db):
                while used_bytes(db) > max(plan.max_bytes, before - step):
                    if not self._retention.free_space(self._now_ms, everything=plan.everything):
                        break
                    self.progress.tail = (0, 0, 0)
                save_progress(db, self.progress)
            if used_bytes(db) >= before:
                return False
        return True

    def _compact(self, index: int) -> bool:
        """Scrub the files, once all deletions up to an entry are made. Return whether to go on."""
        progress = self.progress
        # A gap may hide purges that are yet to be made here.
        if not progress.compacted < index <= progress.index or progress.gaps:
            return False
        with transaction(self._db):
            self._blocks.values.drop_stale()
        if self._scrubber.step(index):
            progress.compacted = index
        return True

    def _return_space(self) -> bool:
        """Shrink the file if it is too large or too empty. Return whether more remains."""
        db = self._db
        size = file_bytes(self._db)
        unused = size - used_bytes(db)
        if not unused or (size <= self._policy.max_bytes * 1.05 and unused <= size / 4 + MIN_BYTES):
            return False
        db.executescript(f"PRAGMA incremental_vacuum({_VACUUM_PAGES})")
        return scalar(db, "PRAGMA freelist_count") > 0

    def _summary(self, busy: bool, capacity: int) -> Summary:
        db = self._db
        progress = self.progress
        disk = self._disk
        dropped = progress.dropped
        progress.dropped = {}
        evicted = progress.evicted
        plan = disk.plan
        kept = self._retention.kept_bytes()
        lacks: Lacks = "nothing"
        if evicted and evicted.dead_letters:
            lacks = "dead letters"
        elif evicted or plan:
            lacks = "successes"
        return Summary(
            progress.index,
            progress.time_ms,
            progress.gaps,
            progress.lost,
            progress.adopting,
            bytes=file_bytes(db),
            executions=scalar(db, "SELECT sum(executions) FROM usage"),
            oldest_ms=scalar(db, "SELECT min(first_ms) FROM blocks"),
            disk_low=disk.low,
            busy=busy,
            erased=progress.erased,
            evicted=evicted,
            lacks=lacks,
            dropped=dropped,
            compacted=progress.compacted,
            lost_to_damage=progress.lost_to_damage,
            damaged_copy=disk.damaged_copy(),
            longest_keep_ms=max([keep_ms for keep_ms, _ in progress.queues.values()], default=0),
            fullness_pct=100 * sum(kept.values()) // capacity,
            largest_queue=max(kept.keys() - {""}, key=kept.__getitem__, default=""),
            full_queues=room.full_queues(kept, capacity),
            needs_write_back=not progress.has_all_failures,
        )

    # From this node's log.

    def _write(self, write: Write) -> None:
        progress = self.progress
        self._now_ms = write.now_ms
        self._retention.configure(write.queues)
        rows: Sequence[Item] = unpack_recurring(
            chain.from_iterable([_received(decode_items, chunk) for chunk in write.chunks])
        )
        if rows and self._follows_lost_rows(rows[0].position):
            write = replace(write, after=rows[0].position >> PLACE_BITS, after_ms=write.through_ms)
        if write.after > progress.index:
            if not progress.index:  # a peer or a backup of an earlier release may fill this archive
                progress.has_all_failures = False
            after = max(end_of(progress.index), progress.position)
            through = end_of(write.after)
            gap = Gap(after, through, progress.time_ms, write.after_ms)
            # Adjacent gaps merge, except a repaired one, whose rows are `counted` in the
            # statistics.
            if progress.gaps and progress.gaps[-1].through == after:
                last = progress.gaps[-1]
                if not last.counted:
                    gap = replace(progress.gaps.pop(), through=through, through_ms=write.after_ms)
            progress.gaps = [*progress.gaps, gap]
            progress.tail = (0, 0, 0)
            # An era cannot be split below its last block. With newer blocks in an era of their own,
            # those that fill the gap can still begin eras as they need them.
            self._blocks.begin_era(through + 1)
            progress.index = write.after
            progress.time_ms = write.after_ms
        stored = max(end_of(progress.index), progress.position)
        # The node repeats a write whose reply it did not get. Its rows must not count twice.
        if rows and rows[0].position <= stored:
            rows = [row for row in unpack(rows) if row.position > stored]
        self._counting.count(rows, write.backlog)
        self._add(rows, live=True)
        if new := [one for one in write.erasures if one.index > progress.erased]:
            changes = [row for one in new for row in erasures.rows_of(one, write.through_ms)]
            self._add(changes, live=True)
            progress.erased = new[-1].index
        self._replayed.trim(write.now_ms)
        if rows:
            progress.position = last_position(rows[-1])
        if write.through > progress.index:
            progress.index = write.through
            progress.time_ms = write.through_ms

    def _follows_lost_rows(self, position: int) -> bool:
        """Whether earlier rows of this row's entry are missing. A large entry takes many writes."""
        stored = max(end_of(self.progress.index), self.progress.position)
        return position % (1 << PLACE_BITS) > 0 and position - 1 > stored

    def _add(self, rows: Sequence[Item], *, live: bool) -> None:
        """Store rows in position order. `live` rows are newer than all that are stored."""
        changes = unpack([row for row in rows if row.state in CHANGES])
        records = [row for row in rows if row.state not in CHANGES] if changes else rows
        # A peer that lags may still have records that were since replayed, purged or erased.
        if not live:
            records = self._surviving(unpack(records))
        for rewound in [row for row in changes if row.state == REWOUND]:
            self._store([row for row in records if row.position < rewound.position], live)
            records = [row for row in records if row.position > rewound.position]
            self._rewind(rewound, live)
        self._store(records, live)
        self._remove([row for row in changes if row.state in (REPLAYED, PURGED)])
        if erased := [row for row in changes if row.state in (ERASED, REDACTED)]:
            self._erase(erased)
        # The table's columns are the leading fields of a row, and the reader builds rows from them.
        sql = "INSERT OR IGNORE INTO removals VALUES (?, ?, ?, ?, ?, ?, ?)"
        self._db.executemany(sql, [astuple(row)[:7] for row in changes])

    def _store(self, rows: Sequence[Item], live: bool) -> None:
        for segment_rows, added, size in _segments(rows):
            segment, count, tail_size = self.progress.tail
            small = count < TAIL_ROWS > added and tail_size < TAIL_BYTES > size
            extends = live and segment != 0 and small
            if not extends:
                segment = segment_rows[0].position
                count = 0
                tail_size = 0
            if live:
                self.progress.tail = (segment, count + added, tail_size + size)
            for (lane, kind), group in self._retention.split(segment_rows).items():
                # A unary plus keeps SQLite from using that column's index, so it scans only the
                # tail.
                same = "id >= ? AND +lane = ? AND +kind = ? AND check_ms != 0"
                for block in list(self._blocks.where(same, segment, lane, kind)) if extends else ():
                    group = sorted([*self._blocks.take(block), *group], key=by_position)
                self._retention.add(group, segment, lane, kind)
                self._steps += 2

    def _surviving(self, rows: list[Row]) -> list[Row]:
        """Return what the replays, purges and erasures that are known already leave of rows."""
        rows = [row for row in rows if not self._removed(row)]
        return erasures.surviving(rows, erasures.stored_for(self._blocks, rows))

    def _erase(self, erased: list[Row]) -> None:
        erasures.erase(self._blocks, erased)
        gone = {_identity(row) for row in erased if row.state == ERASED}
        self._replayed.drop(lambda letter: _identity(letter) in gone)
        self.progress.scrub = True

    def _removed(self, row: Row) -> bool:
        sql = (
            "SELECT 1 FROM removals WHERE job = ? AND nominal_ms = ? AND position > ?"
            f" AND state IN ({REPLAYED}, {PURGED})"
        )
        return row.state in (DEAD, CANCELLED, SKIPPED) and bool(
            scalar(self._db, sql, row.job, row.nominal_ms, row.position)
        )

    def _remove(self, removals: list[Row]) -> None:
        before = {(row.job, row.nominal_ms): row.position for row in removals}
        replays = {_identity(row): row for row in reversed(removals) if row.state == REPLAYED}
        for block_id in self._blocks.containing_removed(removals):
            block = self._blocks.get(block_id)
            rows = self._blocks.take(block)
            kept = [row for row in rows if row.position > before.get((row.job, row.nominal_ms), 0)]
            self._put_back(block, kept)
            for row in rows:
                if (replay := replays.get(_identity(row))) and row.position < replay.position:
                    self._replayed.add(replay, row)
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
        rows = _received(exported_rows, piece.rows)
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
        lost: list[Gap] = []
        for one in sorted([*self.progress.lost, gap], key=lambda one: one.after):
            if lost and one.after <= lost[-1].through:
                last = max(lost[-1], one, key=lambda one: one.through)
                lost[-1] = replace(lost[-1], through=last.through, through_ms=last.through_ms)
            else:
                lost.append(one)
        self.progress.lost = lost[-_LOST_KEPT:]

    def _copy_back(self, command: CopyBack) -> None:
        progress = self.progress
        after = command.after
        through = command.through
        evicted = progress.evicted
        if evicted is None or not evicted.after == after < through <= evicted.through:
            return  # a repeat, or more was evicted meanwhile
        found = {
            row.position: row
            for piece in command.pieces
            if piece.rows
            for row in _received(exported_rows, piece.rows)
            if row.position <= through and row.state not in CHANGES
        }
        # Each node gives its own positions to salvaged rows, so compare dead letters by identity.
        held = self._held([row for row in found.values() if row.state == DEAD], DEAD)
        rows = [row for row in found.values() if row.state != DEAD or _identity(row) not in held]
        self._merge(sorted(self._surviving(rows), key=by_position))
        if all(piece.source != "archived" for piece in command.pieces):
            lost_ms = max([piece.lost_ms for piece in command.pieces], default=0)
            lost_ms = min(lost_ms or evicted.through_ms, evicted.through_ms)
            self._lose(Gap(after, through, 0, lost_ms, counted=True))
            progress.lost_to_damage = False
        progress.evicted = replace(evicted, after=through) if through < evicted.through else None

    def _regain(self, piece: Piece) -> None:
        progress = self.progress
        after = piece.after
        through = piece.through
        gap = next((one for one in progress.lost if one.after <= after < one.through), None)
        if gap is None:
            return  # a repeat
        rows = _received(exported_rows, piece.rows)
        self._add([row for row in rows if row.state in CHANGES], live=False)
        records = self._surviving([row for row in rows if row.state not in CHANGES])
        self._drop_salvaged(records)
        self._merge(records)
        rest = [replace(gap, through=after), replace(gap, after=through)]
        parts = chain.from_iterable(rest if one is gap else [one] for one in progress.lost)
        progress.lost = [one for one in parts if one.after < one.through]
        progress.adopting = FIRST_CELL

    def _drop_salvaged(self, originals: list[Row]) -> None:
        """Delete the salvaged copies of these rows, which have other positions."""
        identities = {(_identity(row), row.state) for row in originals}
        for block_id in sorted(self._containing(originals)):
            block = self._blocks.get(block_id)
            copies = {
                row.position
                for row in self._blocks.rows(block)
                if row.position & SALVAGED_PLACES and (_identity(row), row.state) in identities
            }
            if copies:
                rows = self._blocks.take(block)
                self._put_back(block, [row for row in rows if row.position not in copies])

    def _merge(self, rows: list[Row]) -> None:
        """Store the rows that are missing, within the segments that exist and between them."""
        if not rows:
            return
        spans = takewhile(
            lambda blocks: blocks[0].segment <= rows[-1].position,
            self._blocks.segments_from(rows[0].position),
        )
        start = 0
        for blocks in list(spans):
            segment = blocks[0].segment
            last = max(block.last_position for block in blocks)
            first = bisect_left(rows, segment, start, key=by_position)
            self._store(rows[start:first], live=False)
            start = bisect_left(rows, last + 1, first, key=by_position)
            if first < start:
                held = {row.position for block in blocks for row in self._blocks.rows(block)}
                missing = [row for row in rows[first:start] if row.position not in held]
                for (lane, kind), group in self._retention.split(missing).items():
                    self._retention.add(group, segment, lane, kind)
                    self._steps += 2
        self._store(rows[start:], live=False)

    def _held(self, rows: list[Row], state: int | None = None) -> set[tuple[int, int]]:
        """Return the executions, in this state or any, of the blocks that may hold `rows`."""
        return {
            _identity(row)
            for block_id in self._containing(rows)
            for row in self._blocks.rows(self._blocks.get(block_id))
            if state in (None, row.state)
        }

    def _containing(self, rows: list[Row]) -> set[int]:
        return {found for row in rows for found in self._blocks.containing(*_identity(row))}

    def _salvage(self, salvage: Salvage) -> None:
        gap = salvage.gap
        rows = _received(decode_rows, salvage.chunk)
        held = self._held(rows)
        rows = [row for row in rows if _identity(row) not in held]
        sql = "SELECT max(last_position) FROM blocks WHERE id > ? AND id <= ?"
        # The rows' true positions are unknown. They get unused ones in the gap's last entry.
        middle = gap.through - SALVAGED_PLACES
        first = max(scalar(self._db, sql, middle, gap.through), middle) + 1
        for position, row in enumerate(rows, first):
            row.position = position
        self._counting.count(rows)
        self._add(rows, live=False)

    def _write_back(self, command: WriteBack) -> None:
        rows = _received(decode_rows, command.chunk)
        held = self._held([row for row in rows if row.state == DEAD], DEAD)
        missing = []
        is_missing = False
        queues: list[str] = []
        for row in rows:
            # The `STEPS` rows follow that of their workflow, and go with it.
            if row.state == DEAD:
                is_missing = _identity(row) not in held
                queues = [row.queue]
            elif row.state == WORKFLOW:
                is_missing = not workflows.queues_if_failed(self._db, row.job)
                queues = [label.removeprefix(USES) for label in row.labels]
            if is_missing and not any(
                self._retention.is_limited(one, row.finished_ms, command.now_ms) for one in queues
            ):
                missing.append(row)
        if missing:
            place_by_time(self._blocks, missing)
            self._merge(missing)  # the statistics have counted them already
            self.progress.tail = (0, 0, 0)
        self.progress.has_all_failures = command.is_last

    def _adopt_statistics(self, page: StatisticsPage) -> None:
        progress = self.progress
        # A peer's counts replace these only at the same entry, or rows would count twice or never.
        aligned = page.index == progress.index and progress.position <= end_of(page.index)
        if aligned and page.after == progress.adopting:
            statistics.replace(self._db, page.after, page.cells, page.last)
            progress.adopting = None if page.last else page.cells[-1][0]
            self._counting = statistics.Counting(self._db)

    def _repair(self, repair: Repair) -> None:
        damaged = next(self._blocks.where("id = ?", repair.block), None)
        if damaged is None:
            return
        segment = damaged.segment
        following = self._blocks.where("id >= ? ORDER BY id", segment)
        blocks = list(takewhile(lambda block: block.segment == segment, following))
        # A gap is a range of positions, and a segment's blocks interleave. So all of them go and
        # are copied again, unless no peer has them.
        if repair.is_only_copy:
            blocks = [damaged]
            self.progress.lost_to_damage = True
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


def _identity(row: Row) -> tuple[int, int]:
    return row.job, row.nominal_ms


def _received[T](decode: Callable[[bytes], T], data: bytes) -> T:
    """Decode the rows of a command. An error in them must not pass for damage to the file."""
    try:
        return decode(data)
    except msgspec.DecodeError as error:
        raise ValueError(f"invalid rows: {error}") from error


def _segments(items: Sequence[Item]) -> Iterator[tuple[Sequence[Item], int, int]]:
    """Cut items into segments of about equal length, and yield each with its rows and bytes."""
    if not items:
        return
    counts = [0, *accumulate(count_rows(items))]
    sizes = [0, *accumulate([len(one.body) for one in items])]
    length = -(-counts[-1] // -(-counts[-1] // SEGMENT_ROWS))
    start = 0
    while start < len(items):
        end = bisect_left(counts, counts[start] + length, start + 1, len(items))
        end = bisect_left(sizes, sizes[start] + SEGMENT_BYTES, start + 1, end)
        yield items[start:end], counts[end] - counts[start], sizes[end] - sizes[start]
        start = end


def _cut(gaps: list[Gap], end: int) -> list[Gap]:
    return [replace(gap, through=min(gap.through, end)) for gap in gaps if gap.after < end]
