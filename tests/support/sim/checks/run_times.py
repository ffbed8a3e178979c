"""Checks what the executions of the mixed workload keep when they run again, and what they pass on.

- A child, a step, a rerun or a continuation is for the time of its origin, with the same previous
  success. No lease changes either (reference/edge-cases/schedules.md).
- A timeout changes only in the replay of an execution that has timed out, and only grows
  (reference/actions.md).
"""

from typing import TYPE_CHECKING

from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.run_facts import timeout_of
from timeball.cluster.state.model.scheduled_times import scheduled_of
from timeball.cluster.state.schema.feature_levels import SCHEDULED_TIMES

if TYPE_CHECKING:
    from support.sim.checks.mixed import MixedChecker, Tracked

type Period = tuple[int | None, int] | None


class RunTimesChecker:
    """Only an execution that had a lease at the feature level must pass its time on."""

    def __init__(self, mixed: MixedChecker) -> None:
        self._mixed = mixed
        self.periods: dict[str, Period] = {}
        """By execution, as of its first such lease."""
        self._inherited: dict[str, Period] = {}
        self._timeouts_ms: dict[str, int] = {}

    def created(self, run: Tracked) -> None:
        origin = run.parent.id if run.parent else run.continues
        step = self._mixed.state.workflows.steps_by_job.get(run.execution.job.id)
        if step and (starter := step[0].workflow.started_by):
            origin = f"{starter[0]}-{starter[1]}"
        if origin in self.periods:
            self._inherited[run.id] = self.periods[origin]

    def copied(self, copy_id: str, period: Period) -> None:
        """Judge a rerun, whose record does not name its original."""
        self._compare(self._mixed.runs[copy_id], period)

    def leased(self, run: Tracked) -> None:
        if run.id in self._inherited:
            self._compare(run, self._inherited[run.id])
        elif run.id in self.periods:
            self._compare(run, self.periods[run.id])
        if self._mixed.state.level >= SCHEDULED_TIMES:
            self.periods.setdefault(run.id, _period_of(run))
        timeout_ms = timeout_of(run.execution)
        former_ms = self._timeouts_ms.get(run.id, timeout_ms)
        self._timeouts_ms[run.id] = timeout_ms
        has_timed_out = any(one.outcome is Outcome.TIMED_OUT for one in run.execution.attempts)
        may_grow = run.was_replayed and has_timed_out and former_ms > 0
        if timeout_ms < former_ms or (timeout_ms > former_ms and not may_grow):
            self._mixed.around.violated(f"run_timeout: {run} has {timeout_ms}, not {former_ms}")

    def _compare(self, run: Tracked, expected: Period) -> None:
        self._mixed.counts["times of runs that were kept"] += expected is not None
        if (found := _period_of(run)) != expected:
            self._mixed.around.violated(f"run_time: {run} is for {found}, not {expected}")


def _period_of(run: Tracked) -> Period:
    scheduled = scheduled_of(run.execution)
    return scheduled and (scheduled.previous_success_ms, scheduled.time_ms)
