"""Chooses the waiting jobs and the idempotency keys to pack (decision 0059).

Jobs are found by two *scans* in the order of their ids. One follows the new jobs. The other goes
round and round, slowly, for those that were edited, were moved or have come due. So a cluster that
packs nothing pays for one check a second, and no job pays for a hook.
"""

import asyncio
import heapq
from collections.abc import Callable
from itertools import batched
from typing import Final

from timeball.cluster.dispatch.config import PackingSettings
from timeball.cluster.dispatch.interfaces import Context
from timeball.cluster.runtime.timers import Handle
from timeball.cluster.state.indexes.packed_jobs import line_name
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.sizes import EXECUTION_BYTES, JOB_BYTES
from timeball.cluster.state.schema.feature_levels import PACKING
from timeball.cluster.state.schema.operations import Operation, PackJobs, PackKeys, SweepKeys

_KEY_BYTES: Final = 200
"""About what an idempotency key takes as an object."""
_MAX_GROUPS: Final = 20_000
_SHORT_PART: Final = 4
"""Packing hurries while it is behind, or unfinished objects take the budget divided by this."""
_HURRIED_STEPS: Final = 4
_SWEPT_STEPS: Final = 4
"""A key is examined much faster than it is packed."""
_SWEPT_PART: Final = 16
"""A sweep goes on at once if at least this part of its keys had ended."""

type _Groups = dict[object, dict[int, None]]
"""The ids of jobs, by the name of the line that they would be in."""


class Packer:
    """The packing of one leader term. One step's proposals are in flight at a time."""

    def __init__(
        self, context: Context, settings: PackingSettings, now_ms: Callable[[], int]
    ) -> None:
        self._context = context
        self._state = context.state
        self._settings = settings
        self._now_ms = now_ms
        self._newest = 0
        self._round = 0
        """The ids at which the two scans go on."""
        self._swept = b""
        self._round_is_due = False
        self._sweep_is_due = False
        self._is_behind = False
        self._chosen: _Groups = {}
        """The jobs to pack. They stay here while they are too few for a new line."""
        self._due: _Groups = {}
        """The due jobs that no packed one precedes. Some may have been leased since."""
        self._in_flight = 0
        self._timer: Handle | None = None
        self._closed = False

    def check(self) -> bool:
        """Call this about once a second. Returns whether `wake` must follow each entry."""
        is_active = self._has_many_jobs() or self._has_many_keys()
        if is_active or self._state.keys.packed.size:
            self._round_is_due = True
            self._sweep_is_due = True
            self.wake()
        return is_active

    def wake(self) -> None:
        """Look for work soon. The delay lets most new jobs be leased, and the others gather."""
        if self._timer is None and not (self._in_flight or self._closed):
            delay_ms = 0 if self._is_behind else self._settings.pause_ms
            self._timer = self._context.timers.call_later(delay_ms, self._tick)

    def close(self) -> None:
        """Stop at the end of the term."""
        self._closed = True
        if self._timer is not None:
            self._timer.cancel()

    def _is_much(self, size: int) -> bool:
        settings = self._settings
        enough = max(self._state.memory.limit // settings.budget_part, settings.min_bytes)
        return size >= enough and self._state.level >= PACKING

    # What is packed counts as if it were not. Objects would otherwise keep their whole part.

    def _has_many_jobs(self) -> bool:
        packed_bytes = self._state.packed.count * (JOB_BYTES + EXECUTION_BYTES)
        return self._is_much(self._state.memory.jobs + packed_bytes)

    def _has_many_keys(self) -> bool:
        keys = self._state.keys
        return self._is_much((keys.windowed + keys.packed.by_digest.count) * _KEY_BYTES)

    def _tick(self) -> None:
        self._timer = None
        was_behind = self._is_behind
        self._is_behind = False
        try:
            # Creates fill many entries while one step is committed, so a step may have to grow.
            objects = len(self._state.pending) * (JOB_BYTES + EXECUTION_BYTES)
            objects += self._state.keys.windowed * _KEY_BYTES
            is_short = objects > self._state.memory.limit // _SHORT_PART
            steps = _HURRIED_STEPS if was_behind or is_short else 1
            if self._has_many_jobs():
                self._pack_jobs(steps)
            if self._has_many_keys():
                self._pack_keys(steps)
            if self._sweep_is_due:
                self._sweep_keys()
        except Exception as error:  # noqa: BLE001 — the leader's work is rebuilt
            self._context.failed(error)
        if self._is_behind:
            self.wake()

    # Jobs.

    def _pack_jobs(self, steps: int) -> None:
        step = self._settings.step
        jobs = self._state.job_objects(self._newest, steps * step)
        if jobs:
            self._newest = jobs[-1].id + 1
        self._is_behind = len(jobs) == steps * step
        ready = self._examine(jobs)
        if self._round_is_due and not self._is_behind:
            ready += self._go_round(steps * step)
        for ids in batched(ready, step, strict=False):
            self._propose(PackJobs(ids), len(ids))

    def _go_round(self, count: int) -> list[int]:
        jobs = self._state.job_objects(self._round, count)
        ready = self._examine(jobs)
        if len(jobs) == count:
            self._round = jobs[-1].id + 1
        else:  # the next round finds those again that still matter
            self._round = 0
            self._chosen = {}
            self._due = {}
        self._round_is_due = bool(ready) and self._round > 0
        self._is_behind = self._round_is_due
        return ready

    def _examine(self, jobs: list[Job]) -> list[int]:
        """Return the ids to pack now, which may include jobs that were examined earlier."""
        packed = self._state.packed
        now_ms = self._now_ms()
        names: dict[object, None] = {}
        for job in jobs:
            execution = job.executions
            if not (isinstance(execution, Execution) and self._state.may_pack(execution)):
                continue
            if job.id in packed.out and execution.due_ms <= now_ms + self._settings.ahead_ms:
                continue  # it is in its window
            is_far = execution.due_ms > now_ms + self._settings.far_ms
            if not (is_far or execution.due_ms <= now_ms or job.queue in packed.by_queue):
                continue  # most jobs of a busy queue end here, and save the cost of a name
            name = line_name(job, execution.due_ms)
            line = packed.by_name.get(name)
            has_backlog = line is not None and packed.first_due_ms(line) <= now_ms
            if is_far or (line and has_backlog and packed.has_job_before(line, execution)):
                _group(self._chosen, name)[job.id] = None
                names[name] = None
            elif execution.due_ms <= now_ms and (beyond := self._beyond_window(name, job.id)):
                _group(self._chosen, name).update(dict.fromkeys(beyond))
                names[name] = None
        ready: list[int] = []
        for name in names:
            if name in packed.by_name or len(self._chosen.get(name, ())) >= self._settings.min_line:
                ready += self._chosen.pop(name, ())
        return ready

    def _beyond_window(self, name: object, job_id: int) -> list[int]:
        """Note a due job. Once its line has too many, return those that claims will take last."""
        group = _group(self._due, name)
        group[job_id] = None
        window = self._settings.window_among(len(self._due))
        if len(group) <= 2 * window:
            return []
        runs = [job.executions for job in map(self._state.job_object, group) if job is not None]
        waiting = [x for x in runs if isinstance(x, Execution) and self._state.may_pack(x)]
        ids = [one.job.id for one in sorted(waiting, key=lambda one: (one.due_ms, one.job.id))]
        self._due[name] = dict.fromkeys(ids[:window])
        return ids[window:]

    # Keys.

    def _pack_keys(self, steps: int) -> None:
        step = self._settings.step
        for _ in range(min(self._state.keys.windowed // self._settings.key_step, steps)):
            count = min(self._state.keys.windowed, step)
            self._propose(PackKeys(count), count)
            self._is_behind = True

    def _sweep_keys(self) -> None:
        """Digests are random, so one page shows which part of all keys has ended."""
        count = _SWEPT_STEPS * self._settings.step
        ended, self._swept = self._state.ended_keys(self._swept, count, self._now_ms())
        for digests in batched(ended, self._settings.step, strict=False):
            self._propose(SweepKeys(digests), len(digests))
        self._sweep_is_due = len(ended) * _SWEPT_PART >= count
        self._is_behind |= self._sweep_is_due

    def _propose(self, operation: Operation, weight: int) -> None:
        self._in_flight += 1
        result = self._context.commit.propose(operation, weight=weight, size=64 + 16 * weight)
        result.add_done_callback(self._on_result)

    def _on_result(self, result: asyncio.Future[object]) -> None:
        self._in_flight -= 1
        # Nothing is retried: the scans come back to whatever is left.
        if result.exception() is not None and not self._closed:
            self._context.instruments.proposal_failed("packing", 1)
            self._is_behind = False
            return  # another would fail too, so it waits for the next entry or check
        self.wake()


def _group(groups: _Groups, name: object) -> dict[int, None]:
    """With a tenant for each user there are millions of names, so the small groups give way."""
    if name not in groups and len(groups) >= _MAX_GROUPS:
        for small in heapq.nsmallest(_MAX_GROUPS // 2, groups, lambda one: len(groups[one])):
            del groups[small]
    return groups.setdefault(name, {})
