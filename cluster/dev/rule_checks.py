"""Leaves out the checks of notification rules that would fill a virtual cluster's idle time.

A leader checks its rules every second. Without a change, a result can differ only at a few times
that follow from the state, or while work is waiting or a schedule is unhealthy. Such trouble is
checked every second for `_CLOSELY_S`, and then after each further eighth of its duration.
"""

import asyncio
import contextlib
import math
import sys
from collections.abc import Callable, Iterator

from timeball.cluster.background.conditions import WORKERS_KNOWN_MS
from timeball.cluster.background.notifier import MAX_DOUBLINGS, QUIET_GROUPS, TICK_S
from timeball.cluster.health.done_by import daily
from timeball.cluster.health.schedule_health import LATE_MS, UNHEALTHY
from timeball.cluster.schedule.rules import first_after
from timeball.cluster.services.node import Services
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.schema.notifications import NOTIFICATION_TAG, OBSERVED

_CLOSELY_S = 120
_MAX_SKIP_S = 3_600
"""For what takes a day to show, such as a forgotten pause."""


class RuleChecks:
    """Paces the notifier of one node. The checks that remain are at their usual times.

    Args:
        services: The node's services.
        scheduled: Returns the unfinished executions.
        next_lapse_s: Returns in how many seconds a worker lapses.
    """

    def __init__(
        self,
        services: Services,
        scheduled: Callable[[], list[Execution]],
        next_lapse_s: Callable[[], float],
    ) -> None:
        self._services = services
        self._scheduled = scheduled
        self._next_lapse_s = next_lapse_s
        self._clock = asyncio.get_running_loop().time
        self._started_s = self._changed_s = self._untroubled_s = self._clock()
        self._changed = asyncio.Event()

    def note_change(self) -> None:
        """Check again, because the state or the workers may have changed."""
        self._changed_s = self._untroubled_s = self._clock()
        self._changed.set()

    async def wait(self) -> None:
        """Wait for the next check that may find something new."""
        began_s = self._clock()
        if began_s - self._changed_s >= TICK_S and (skip_s := self._skip_s()) > TICK_S:
            self._changed.clear()
            with contextlib.suppress(TimeoutError):
                # This ends half a tick early, and the sleep below completes that tick.
                async with asyncio.timeout(skip_s - TICK_S / 2):
                    await self._changed.wait()
        waited_s = self._clock() - began_s
        # Checks stay on whole ticks, so a notification comes when a real leader would send it.
        await asyncio.sleep(TICK_S - waited_s % TICK_S)

    def _skip_s(self) -> float:
        services = self._services
        now_ms = self._services.now_ms()
        rules = services.state.notification_rules.values()
        observes = any(rule.definition.condition.kind in OBSERVED for rule in rules)
        runs = self._scheduled() if observes else []
        # A notification that waits never makes its queue count as stuck.
        runs = [run for run in runs if NOTIFICATION_TAG not in run.job.options.tags]
        schedules = services.state.recurring.after("", sys.maxsize) if observes else []
        waits_s = [(ms - now_ms) / 1_000 for ms in self._times_ms(runs, schedules)]
        # A new leader begins to judge schedules and queues only after `WORKERS_KNOWN_MS`.
        waits_s += [self._started_s + WORKERS_KNOWN_MS / 1_000 - self._clock(), _MAX_SKIP_S]
        if observes:
            waits_s.append(self._next_lapse_s())
        skip_s = math.ceil(min(wait_s for wait_s in waits_s if wait_s > 0))
        is_waiting = any(run.token or run.due_ms <= now_ms for run in runs)
        if is_waiting or any(services.schedule_health(x).status in UNHEALTHY for x in schedules):
            troubled_s = self._clock() - self._untroubled_s
            return min(skip_s, troubled_s // 8) if troubled_s > _CLOSELY_S else 0
        self._untroubled_s = self._clock() + skip_s
        return skip_s

    def _times_ms(self, runs: list[Execution], schedules: list[Job]) -> Iterator[int]:
        yield from (job.created_ms + LATE_MS for job in schedules)
        yield from (run.due_ms for run in runs)
        for rule in self._services.state.notification_rules.values():
            group_ms = rule.definition.group_ms
            for_ms = rule.definition.condition.for_ms
            # These times mirror the tests of `notifier` and `conditions`, and must change with
            # them.
            yield rule.event_ms + QUIET_GROUPS * group_ms
            if rule.last is not None:
                yield from (
                    rule.last.created_ms + (group_ms << n) for n in range(MAX_DOUBLINGS + 1)
                )
            yield from (run.due_ms + for_ms for run in runs)
            for job in schedules:
                assert job.recurrence is not None
                yield (job.recurrence.succeeded_ms or job.created_ms) + for_ms
                if rule.definition.by:
                    deadlines = daily(rule.definition.by, job)
                    yield first_after(deadlines, self._services.now_ms()) or 0
