"""Decides which block a row goes into, and which blocks are deleted when.

A *lane* is a queue with limits of its own. All other queues share the lane "", except with their
dead letters, whose size must be known for each queue.

By age    a row expires after its queue's limit, or else the node's. Dead letters and failed
          workflows are exempt from the node's limit. So are the latest runs of a recurring job, for
          `LATEST_RUNS_MS` or until the job ends.
By size   the oldest ordinary block of the largest lane goes first, but its latest runs stay. Other
          kinds go only while they exceed their share.
For space blocks go in the same order, and then the other kinds; see `disk`. The range is noted, so
          that its records are copied back from a peer.

Two things are *promised*, and only a limit of their own queue deletes them: dead letters, and the
history of a queue that keeps it at least as long as the node would. A shorter limit asks for less
history, so it promises none. A queue's new jobs are refused before these fill the archive.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import islice

from timeball.cluster.archive.commands import FIRST_CELL, Evicted, RetentionByQueue, RetentionPolicy
from timeball.cluster.archive.rows import DEAD, JOB_NOMINAL_MS, STEPS, WORKFLOW, Item, Row
from timeball.cluster.archive.storage import statistics, workflows
from timeball.cluster.archive.storage.blocks import Block, Blocks
from timeball.cluster.archive.storage.database import (
    DEAD_LETTERS,
    FAILED_WORKFLOWS,
    LATEST_RUNS,
    ORDINARY,
    REMOVALS,
    STATISTICS,
    Progress,
    scalar,
    used_bytes,
)
from timeball.cluster.archive.storage.terms import queue_term

LATEST_RUNS_MS = 3 * 366 * 86_400_000
"""Enough for 30 runs of a monthly job."""
_FOR_EVER_MS = 2**60
_HOUR_MS = 3_600_000
_RECHECK_MS = 86_400_000
"""How often blocks of latest runs are searched for runs that are no longer among the latest."""
_SHARES = {LATEST_RUNS: 0.2, STATISTICS: 0.15, FAILED_WORKFLOWS: 0.1, REMOVALS: 0.05}
"""The part of the node's size limit up to which each kind is safe from a flood of the others."""
_LANE_SHARES = {DEAD_LETTERS: 0.5, **_SHARES}
"""The same for a queue's own size limit."""

_Usage = dict[int, dict[str, int]]
"""Bytes by kind and lane."""


def _kind_of(row: Item) -> int:
    if row.state == DEAD:
        return DEAD_LETTERS
    if isinstance(row, Row) and row.state in (WORKFLOW, STEPS) and row.reason == "failed":
        return FAILED_WORKFLOWS
    return ORDINARY


def _size(usage: _Usage, kind: int) -> int:
    return sum(usage.get(kind, {}).values())


def _total(usage: _Usage) -> int:
    return sum([_size(usage, kind) for kind in usage])


def _over_their_share(usage: _Usage, shares: dict[int, float], limit: int) -> list[int]:
    return [kind for kind, share in shares.items() if _size(usage, kind) > share * limit]


class Retention:
    """The retention rules, within one transaction."""

    def __init__(self, blocks: Blocks, policy: RetentionPolicy, progress: Progress) -> None:
        self._blocks = blocks
        self._db = blocks.db
        self._policy = policy
        self._progress = progress
        self._expired_hour: int | None = None
        self._has_old_letters_marked = False

    def split(self, rows: Sequence[Item]) -> dict[tuple[str, int], list[Item]]:
        """Group rows by the lane and the kind of their block."""
        queues = self._progress.queues
        if not queues and {DEAD, WORKFLOW, STEPS}.isdisjoint([row.state for row in rows]):
            return {("", ORDINARY): list(rows)} if rows else {}
        groups: dict[tuple[str, int], list[Item]] = {}
        for row in rows:
            groups.setdefault((self._lane_of(row), _kind_of(row)), []).append(row)
        return groups

    def add(self, rows: list[Item], segment: int, lane: str, kind: int) -> None:
        """Store one group as a block. No row stays more than an eighth beyond its age limit."""
        keep_ms = self._keep_ms(lane, kind)
        check_ms = min(rows[-1].finished_ms, rows[0].finished_ms + keep_ms // 8) + keep_ms
        self._blocks.add(rows, segment, lane, kind, check_ms)

    def configure(self, queues: RetentionByQueue | None) -> None:
        """Apply changed limits to the blocks that exist."""
        db = self._db
        progress = self._progress
        if progress.keep_ms != self._policy.keep_ms:
            progress.keep_ms = self._policy.keep_ms
            db.execute(
                "UPDATE blocks SET check_ms = min(last_ms, first_ms + ?1 / 8) + ?1"
                " WHERE check_ms != 0",
                (progress.keep_ms,),
            )
            # A `check_ms` of 0 makes `_expire` regroup the block's rows.
            db.execute("UPDATE blocks SET check_ms = 0 WHERE lane != ''")
        if not self._has_old_letters_marked:
            # Releases up to 0.25 have left dead letters in the shared lane.
            db.execute(
                "UPDATE blocks SET check_ms = 0 WHERE kind = ? AND lane = '' AND check_ms != 0",
                (DEAD_LETTERS,),
            )
            self._has_old_letters_marked = True
        if queues is not None:
            for queue in {name for name, _ in queues.items() ^ progress.queues.items()}:
                db.execute(
                    "UPDATE blocks SET check_ms = 0 WHERE id IN (SELECT block FROM eras"
                    " CROSS JOIN postings ON era = start AND term = ?)",
                    (queue_term(queue),),
                )
            progress.queues = queues

    def enforce(self, now_ms: int, max_bytes: int, steps: int) -> bool:
        """Delete or rewrite about `steps` blocks for each rule. Return whether more remain."""
        busy = False
        # The node sends 0 while it replays its log, when queues' limits may be out of date.
        if now_ms:
            due = list(islice(self._blocks.where("check_ms <= ? ORDER BY check_ms", now_ms), steps))
            for block in due:
                self._expire(block, now_ms)
            # Once an hour, or every old bucket would cost an idle archive a write.
            if (hour := now_ms // _HOUR_MS) != self._expired_hour:
                busy = statistics.expire(self._db, now_ms)
                self._expired_hour = None if busy else hour
            busy |= len(due) == steps
        for lane in self._lanes_over_their_size():
            limit = self._progress.queues[lane][1]
            for _ in range(steps):
                if not self._evict_from_lane(lane, limit, now_ms):
                    break
            else:
                busy = True
        for _ in range(steps):
            if used_bytes(self._db) <= max_bytes:
                return busy
            usage = self._unpromised()
            kinds = [*_over_their_share(usage, _SHARES, max_bytes), ORDINARY]
            if not self._evict(usage, kinds, now_ms):
                return busy
        return True

    def kept_bytes(self) -> dict[str, int]:
        """Return how much of the file the size limit cannot free, by lane, if any is promised."""
        usage = self._usage()
        kept: Counter[str] = Counter()
        for kind, lanes in usage.items():
            kept.update({x: size for x, size in lanes.items() if self._is_promised(x, kind)})
        if not kept:
            return {}
        unpromised = self._unpromised()
        for kind, share in _SHARES.items():
            kept[""] += min(_size(unpromised, kind), int(share * self._policy.max_bytes))
        # The usage is an estimate that leaves out SQLite's own overhead.
        scale = used_bytes(self._db) / _total(usage)
        return {lane: int(size * scale) for lane, size in kept.items()}

    def is_limited(self, queue: str, finished_ms: int, now_ms: int) -> bool:
        """Return whether a queue's own limits explain why the archive lacks one of its failures."""
        keep_ms, max_bytes = self._progress.queues.get(queue, (0, 0))
        if finished_ms + (keep_ms or self._policy.keep_ms) > now_ms:
            return bool(max_bytes)  # it is too young for any release's age limit
        return bool(keep_ms)

    def _lane_of(self, row: Item) -> str:
        return row.queue if row.state == DEAD or row.queue in self._progress.queues else ""

    def _is_promised(self, lane: str, kind: int) -> bool:
        return kind == DEAD_LETTERS or self._own_keep_ms(lane) >= self._policy.keep_ms

    def _own_keep_ms(self, queue: str) -> int:
        return self._progress.queues.get(queue, (0, 0))[0]

    def _keep_ms(self, queue: str, kind: int) -> int:
        default_ms = _FOR_EVER_MS if kind == DEAD_LETTERS else self._policy.keep_ms
        return self._own_keep_ms(queue) or default_ms

    def _drop(self, block: Block, kept: list[Row], cause: str) -> None:
        """Delete a block, of which the caller stores `kept` again. Count the dead letters lost."""
        dead = scalar(self._db, "SELECT sum(count) FROM dead_groups WHERE block = ?", block.id)
        dead -= sum([row.state == DEAD for row in kept])
        if dead:
            dropped = self._progress.dropped
            dropped[cause] = dropped.get(cause, 0) + dead
        self._blocks.delete(block)

    # By age.

    def _expire(self, block: Block, now_ms: int) -> None:
        keep_ms = self._keep_ms(block.lane, block.kind)
        expired = block.check_ms != 0 and block.last_ms + keep_ms <= now_ms
        # Runs of schedules and failed workflows may be exempt, so their blocks cannot go unread.
        if expired and not block.recurring and block.kind != FAILED_WORKFLOWS:
            self._drop(block, [], "age")
            return
        old: list[Row] = []
        young: list[Row] = []
        for row in self._blocks.rows(block):
            is_old = row.finished_ms + self._keep_ms(row.queue, _kind_of(row)) <= now_ms
            if is_old and not self._is_lasting_failure(row, now_ms):
                old.append(row)
            else:
                young.append(row)
        exempt = [
            row
            for row in old
            # A queue's own age limit is strict: it makes no exception for the latest runs.
            if not self._own_keep_ms(row.queue) and row.finished_ms + LATEST_RUNS_MS > now_ms
        ]
        latest = self._latest_runs(exempt)
        self._drop(block, latest + young, "age")
        self._add_latest(latest, block.segment, now_ms)
        for (lane, kind), group in self.split(young).items():
            if kind == FAILED_WORKFLOWS and not self._own_keep_ms(lane):
                # A retry may end one in another way, and nothing reports that to this block.
                check_ms = max(now_ms, group[-1].finished_ms) + self._policy.keep_ms
                self._blocks.add(group, block.segment, lane, kind, check_ms)
            else:
                self.add(group, block.segment, lane, kind)

    def _is_lasting_failure(self, row: Row, now_ms: int) -> bool:
        """Whether a row is of a workflow that is still failed, and within its queues' limits."""
        if _kind_of(row) != FAILED_WORKFLOWS:
            return False
        queues = workflows.queues_if_failed(self._db, row.job)
        limits_ms = [self._own_keep_ms(queue) or _FOR_EVER_MS for queue in queues]
        return row.finished_ms + min(limits_ms, default=0) > now_ms

    def _latest_runs(self, rows: list[Row]) -> list[Row]:
        """Return the latest runs of the jobs that have not ended. Their block must still exist."""
        keep_runs = self._policy.keep_runs
        if not keep_runs:
            return []
        latest: set[int] = set()
        for job in {row.job for row in rows if row.recurring}:
            runs = self._db.execute(
                "SELECT nominal_ms, position, block FROM runs WHERE job = ?"
                " ORDER BY nominal_ms DESC LIMIT ?",
                (job, keep_runs + 1),
            ).fetchall()
            # The record of a job's end has `JOB_NOMINAL_MS`, which sorts above all its runs.
            if not runs or runs[0][0] != JOB_NOMINAL_MS:
                latest.update([position for _, position, _ in runs[:keep_runs]])
            elif any(block != runs[0][2] for _, _, block in runs):
                latest.add(runs[0][1])  # it tells the runs in other blocks that their job has ended
        return [row for row in rows if row.position in latest]

    def _add_latest(self, rows: list[Row], segment: int, now_ms: int) -> None:
        lanes: dict[str, list[Row]] = {}
        for row in rows:
            lanes.setdefault(self._lane_of(row), []).append(row)
        for lane, group in lanes.items():
            check_ms = max(now_ms, group[-1].finished_ms) + _RECHECK_MS
            if own_ms := self._own_keep_ms(lane):
                check_ms = min(check_ms, group[0].finished_ms + own_ms)
            self._blocks.add(group, segment, lane, LATEST_RUNS, check_ms)

    # By size.

    def _lanes_over_their_size(self) -> list[str]:
        queues = self._progress.queues
        sizes = self._db.execute("SELECT lane, sum(bytes) FROM usage WHERE lane != '' GROUP BY 1")
        return [lane for lane, size in sizes if 0 < queues.get(lane, (0, 0))[1] < size]

    def _usage(self, only_lane: str | None = None) -> _Usage:
        usage: _Usage = {}
        sql = "SELECT kind, lane, bytes FROM usage WHERE bytes > 0 AND coalesce(lane = ?, 1)"
        for kind, lane, size in self._db.execute(sql, (only_lane,)):
            usage.setdefault(kind, {})[lane] = size
        return usage

    def _unpromised(self) -> _Usage:
        """Return the usage of what may be deleted to make room."""
        usage: _Usage = {}
        for kind, lanes in self._usage().items():
            for lane, size in lanes.items():
                if not self._is_promised(lane, kind):
                    usage.setdefault(kind, {})[lane] = size
        return usage

    def _evict_from_lane(self, lane: str, limit: int, now_ms: int) -> bool:
        """Delete a block of a lane, if it exceeds its own limit. Return whether it did."""
        usage = self._usage(lane)
        if _total(usage) <= limit:
            return False
        over = _over_their_share(usage, _LANE_SHARES, limit)
        kinds = [*over, ORDINARY, FAILED_WORKFLOWS, DEAD_LETTERS, LATEST_RUNS]
        return self._evict(usage, kinds, now_ms)

    def _evict(self, usage: _Usage, kinds: list[int], now_ms: int) -> bool:
        """Free some space of the first of `kinds` that has any. Return False if none has."""
        kind = next((kind for kind in kinds if kind in usage), None)
        if kind is None:
            return False
        if kind == STATISTICS:
            return statistics.evict(self._db)
        if kind == REMOVALS:
            oldest = "SELECT position FROM removals ORDER BY 1 LIMIT 200"
            return bool(
                self._db.execute(f"DELETE FROM removals WHERE position IN ({oldest})").rowcount
            )
        self._evict_block(self._oldest_of_largest(usage, kind), now_ms)
        return True

    def _oldest_of_largest(self, usage: _Usage, kind: int) -> Block:
        lanes = usage[kind]
        lane = max(lanes, key=lanes.__getitem__)
        # SQLite uses a partial index only if the query repeats its condition.
        of_lane = "lane != ''" if lane else "lane = ''"
        sql = f"SELECT min(id) FROM blocks WHERE kind = ? AND lane = ? AND {of_lane}"
        return self._blocks.get(scalar(self._db, sql, kind, lane))

    def _evict_block(self, block: Block, now_ms: int) -> None:
        # Limits have changed since it was written, so it may have rows that are now promised.
        if block.check_ms == 0:
            self._expire(block, now_ms)
            return
        spared = block.recurring and block.kind != LATEST_RUNS
        latest = self._latest_runs(self._blocks.rows(block)) if spared else []
        self._drop(block, latest, "size")
        self._add_latest(latest, block.segment, now_ms)

    # For disk space.

    def spare_bytes(self, *, everything: bool) -> int:
        """Return about how much `free_space` can delete."""
        usage = self._unpromised()
        return sum([_size(usage, kind) for kind in _spare_kinds(everything)])

    def free_space(self, now_ms: int, *, everything: bool) -> bool:
        """Delete the least valuable block. Return False if there is none that may be deleted."""
        progress = self._progress
        usage = self._unpromised()
        kind = next((kind for kind in _spare_kinds(everything) if kind in usage), None)
        if kind is None:
            return False
        if kind == STATISTICS:
            # This has the node copy the statistics from a peer once there is space again.
            progress.adopting = FIRST_CELL
            return statistics.evict(self._db)
        block = self._oldest_of_largest(usage, kind)
        self._evict_block(block, now_ms)
        before = progress.evicted or Evicted(block.id - 1, 0, 0, dead_letters=False)
        progress.evicted = Evicted(
            min(before.after, block.id - 1),
            max(before.through, block.last_position),
            max(before.through_ms, block.last_ms),
            before.dead_letters,
        )
        return True


def _spare_kinds(everything: bool) -> tuple[int, ...]:
    if everything:
        return ORDINARY, STATISTICS, LATEST_RUNS, FAILED_WORKFLOWS
    return (ORDINARY,)
