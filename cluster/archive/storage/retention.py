"""Decides which block a row goes into, and which blocks are deleted when.

By age    a row expires after its queue's limit, or else the node's. The latest runs of a recurring
          job are exempt from the node's limit for `LATEST_RUNS_MS`, or until the job ends.
By size   the oldest ordinary block goes first, but its latest runs stay. Failures and latest runs
          go only while they exceed their share, or when nothing else is left.
For space the oldest ordinary blocks go, and failures last of all; see `disk`. The range is noted,
          so that its records are copied back from a peer.

Dead letters are counted whenever they are deleted, so that the node reports them.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice

from timeball.cluster.archive.commands import FIRST_CELL, Evicted, RetentionByQueue, RetentionPolicy
from timeball.cluster.archive.rows import DEAD, JOB_NOMINAL_MS, STEPS, WORKFLOW, Item, Row
from timeball.cluster.archive.storage import statistics
from timeball.cluster.archive.storage.blocks import Block, Blocks
from timeball.cluster.archive.storage.database import (
    FAILED,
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
_HOUR_MS = 3_600_000
_RECHECK_MS = 86_400_000
"""How often blocks of latest runs are searched for runs that are no longer among the latest."""
_SHARES = {FAILED: 0.5, LATEST_RUNS: 0.2, STATISTICS: 0.15, REMOVALS: 0.05}
"""The part of the size limit up to which each kind is safe from a flood of the others."""


def _has_failed(row: Item) -> bool:
    if not isinstance(row, Row):
        return False
    return row.state == DEAD or (row.state in (WORKFLOW, STEPS) and row.reason == "failed")


class Retention:
    """The retention rules, within one transaction."""

    def __init__(self, blocks: Blocks, policy: RetentionPolicy, progress: Progress) -> None:
        self._blocks = blocks
        self._db = blocks.db
        self._policy = policy
        self._progress = progress
        self._expired_hour: int | None = None

    def split(self, rows: Sequence[Item]) -> dict[tuple[str, int], list[Item]]:
        """Group rows by the lane and the kind of their block."""
        queues = self._progress.queues
        if not queues and {DEAD, WORKFLOW, STEPS}.isdisjoint([row.state for row in rows]):
            return {("", ORDINARY): list(rows)} if rows else {}
        groups: dict[tuple[str, int], list[Item]] = {}
        for row in rows:
            key = (self._lane_of(row), FAILED if _has_failed(row) else ORDINARY)
            groups.setdefault(key, []).append(row)
        return groups

    def add(self, rows: list[Item], segment: int, lane: str, kind: int) -> None:
        """Store one group as a block. No row stays more than an eighth beyond its age limit."""
        keep_ms = self._keep_ms(lane)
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
            # A lane is a queue with limits of its own. A `check_ms` of 0 makes `_expire` regroup
            # the block's rows.
            db.execute("UPDATE blocks SET check_ms = 0 WHERE lane != ''")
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
                usage = self._usage(lane)
                if sum(usage.values()) <= limit or not self._evict(lane, usage, limit, now_ms):
                    break
            else:
                busy = True
        for _ in range(steps):
            if used_bytes(self._db) <= max_bytes:
                return busy
            if not self._evict(None, self._usage(None), max_bytes, now_ms):
                return busy
        return True

    def _lane_of(self, row: Item) -> str:
        return row.queue if row.queue in self._progress.queues else ""

    def _own_keep_ms(self, queue: str) -> int:
        return self._progress.queues.get(queue, (0, 0))[0]

    def _keep_ms(self, queue: str) -> int:
        return self._own_keep_ms(queue) or self._policy.keep_ms

    def _drop(self, block: Block, kept: list[Row], cause: str) -> int:
        """Delete a block, of which the caller stores `kept` again. Return the dead letters lost."""
        dead = scalar(self._db, "SELECT sum(count) FROM dead_groups WHERE block = ?", block.id)
        dead -= sum([row.state == DEAD for row in kept])
        if dead:
            dropped = self._progress.dropped
            dropped[cause] = dropped.get(cause, 0) + dead
        self._blocks.delete(block)
        return dead

    # By age.

    def _expire(self, block: Block, now_ms: int) -> None:
        expired = block.check_ms != 0 and block.last_ms + self._keep_ms(block.lane) <= now_ms
        # Runs of schedules may be exempt, so only a block without any can go unread.
        if expired and not block.recurring:
            self._drop(block, [], "age")
            return
        rows = self._blocks.rows(block)
        old = [row for row in rows if row.finished_ms + self._keep_ms(row.queue) <= now_ms]
        young = [row for row in rows if row.finished_ms + self._keep_ms(row.queue) > now_ms]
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
            self.add(group, block.segment, lane, kind)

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

    def _usage(self, lane: str | None) -> dict[int, int]:
        """Return the bytes of each kind, in one lane or in all."""
        if lane is None:
            return dict(self._db.execute("SELECT kind, sum(bytes) FROM usage GROUP BY 1"))
        return dict(self._db.execute("SELECT kind, bytes FROM usage WHERE lane = ?", (lane,)))

    def _evict(self, lane: str | None, usage: dict[int, int], limit: int, now_ms: int) -> bool:
        """Free some space. Return False if there is nothing left to delete."""
        over = [kind for kind, share in _SHARES.items() if usage.get(kind, 0) > share * limit]
        kinds = (*over, ORDINARY, FAILED, STATISTICS, LATEST_RUNS, REMOVALS)
        kind = next((kind for kind in kinds if usage.get(kind)), None)
        if kind is None:
            return False
        if kind == STATISTICS:
            return statistics.evict(self._db)
        if kind == REMOVALS:
            oldest = "SELECT position FROM removals ORDER BY 1 LIMIT 200"
            return bool(
                self._db.execute(f"DELETE FROM removals WHERE position IN ({oldest})").rowcount
            )
        self._evict_block(self._oldest(kind, lane), now_ms, "size")
        return True

    def _oldest(self, kind: int, lane: str | None = None) -> Block:
        # SQLite uses the partial index `blocks_by_lane` only if the query repeats its condition.
        condition = "kind = ?" if lane is None else "kind = ? AND lane = ? AND lane != ''"
        parameters = (kind,) if lane is None else (kind, lane)
        oldest = f"SELECT min(id) FROM blocks WHERE {condition}"
        return self._blocks.get(scalar(self._db, oldest, *parameters))

    def _evict_block(self, block: Block, now_ms: int, cause: str) -> int:
        spared = block.recurring and block.kind != LATEST_RUNS
        latest = self._latest_runs(self._blocks.rows(block)) if spared else []
        dead = self._drop(block, latest, cause)
        self._add_latest(latest, block.segment, now_ms)
        return dead

    # For disk space.

    def free_space(self, now_ms: int, *, everything: bool) -> bool:
        """Delete the least valuable block. Return False if there is none that may be deleted."""
        progress = self._progress
        usage = self._usage(None)
        kinds = (ORDINARY, STATISTICS, LATEST_RUNS, FAILED) if everything else (ORDINARY,)
        kind = next((kind for kind in kinds if usage.get(kind)), None)
        if kind is None:
            return False
        if kind == STATISTICS:
            # This has the node copy the statistics from a peer once there is space again.
            progress.adopting = FIRST_CELL
            return statistics.evict(self._db)
        block = self._oldest(kind)
        dead = self._evict_block(block, now_ms, "disk") > 0
        before = progress.evicted or Evicted(block.id - 1, 0, 0, dead_letters=False)
        progress.evicted = Evicted(
            min(before.after, block.id - 1),
            max(before.through, block.last_position),
            max(before.through_ms, block.last_ms),
            before.dead_letters or dead,
        )
        return True
