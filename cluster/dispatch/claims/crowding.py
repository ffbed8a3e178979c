"""Notices when requests, and not jobs, are what limits the leader (decision 0058).

The leader is *crowded* while it leases `crowded_leases_per_s` or more. It then fills claims, and
lets workers save requests. A slow leader, such as an interpreted one, is *saturated* before it
reaches that rate. It is then crowded too, until its own rate has fallen by a quarter.

A crowded leader that is *overrun* refuses some new work: a job that is accepted but cannot be
leased and reported in time only takes the place of one that can.

A saturated event loop reads ever more requests in one iteration, and a claim waits for all of them.
So new work is counted by iteration. That count stays low while the loop has time to spare, however
slow the disk or the workers are.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.dispatch.config import DispatchSettings
from timeball.cluster.runtime.timers import Timers
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution

FILLED_CLAIM: Final = 16
"""A crowded leader gives a claim up to this many executions, whatever its share."""
_WINDOW_MS: Final = 100
_BUSY_WINDOWS: Final = 2
"""The rate must last for this many windows, because one may be a burst."""
_CROWDED_WINDOW_MS: Final = 500
"""The window of a crowded leader. When it is overrun, a short one may have no lease at all."""
_SATURATED_REQUESTS: Final = 8
"""The mean requests for new work in the loop iterations of a saturated leader."""
_OVERRUN_MS: Final = 500
"""Full iterations are tolerated for this long, as when the loop catches up after a pause."""


class Crowding:
    """The load of one leader term."""

    def __init__(self, settings: DispatchSettings, timers: Timers) -> None:
        self._timers = timers
        self._leases_per_s: int = settings.crowded_leases_per_s
        self._min_leases_per_s: int = max(settings.crowded_leases_per_s // 3, 1)
        """Below this rate, it is not the fleet's requests that saturate a leader."""
        self._threshold: int = settings.crowded_leases_per_s
        self._max_admitted: int = settings.admitted_per_iteration
        self._window_began_ms: int = timers.monotonic_ms()
        self._leases = 0
        self._requests = 0
        self._iterations = 0
        """These three are of the present window. Only iterations with new work count."""
        self._counts_requests = False
        self._busy_windows = 0
        self._arrived = 0
        """The requests for new work in this loop iteration."""
        self._iteration_ended_ms = 0
        self._overrun_ms = 0
        """The time of the full iterations, less that of the others."""

    def count_leases(self, leases: int) -> None:
        self._advance()
        self._leases += leases

    def is_crowded(self) -> bool:
        """Return whether leases have been granted at the threshold's rate, until just now."""
        # Only leases advance the window otherwise, so a leader without any would stay crowded.
        if self._busy_windows >= _BUSY_WINDOWS:
            self._advance()
        return self._busy_windows >= _BUSY_WINDOWS

    def admits_new_work(self) -> bool:
        """Count a request for new work, and return whether to accept it."""
        if not self._counts_requests:
            return True
        if not self._arrived:
            self._timers.call_soon(self._end_iteration)
        self._arrived += 1
        if self._arrived <= self._max_admitted or self._overrun_ms < _OVERRUN_MS:
            return True
        # A burst of enqueues alone is not refused: it must compete with a high rate of leases.
        return not self.is_crowded()

    def _advance(self) -> None:
        now_ms = self._timers.monotonic_ms()
        window_ms = now_ms - self._window_began_ms
        if window_ms < (_CROWDED_WINDOW_MS if self._busy_windows >= _BUSY_WINDOWS else _WINDOW_MS):
            return
        per_s = 1_000 * self._leases // window_ms
        self._counts_requests = per_s >= self._min_leases_per_s
        if self._requests > _SATURATED_REQUESTS * self._iterations:
            self._threshold = min(self._threshold, max(3 * per_s // 4, self._min_leases_per_s))
        if per_s >= self._threshold:
            self._busy_windows += 1
        else:
            self._busy_windows = 0
            self._threshold = self._leases_per_s
        if not self._counts_requests:
            self._overrun_ms = max(self._overrun_ms - window_ms, 0)
        self._window_began_ms = now_ms
        self._leases = 0
        self._requests = 0
        self._iterations = 0

    def _end_iteration(self) -> None:
        now_ms = self._timers.monotonic_ms()
        took_ms = min(now_ms - self._iteration_ended_ms, _WINDOW_MS)  # a pause is no overload
        if self._arrived > self._max_admitted:
            self._overrun_ms = min(self._overrun_ms + took_ms, 2 * _OVERRUN_MS)
        else:
            self._overrun_ms = max(self._overrun_ms - took_ms, 0)
        self._iteration_ended_ms = now_ms
        self._requests += self._arrived
        self._iterations += 1
        self._arrived = 0


def delays_nothing(state: StateMachine, execution: Execution) -> bool:
    """Whether the state has nothing that waits for an execution's success, or races with it."""
    # A crowded leader lets workers hold back the successes of such executions for a moment.
    job = execution.job
    options = job.options
    if execution.table is not None or job.recurrence is not None:
        return False  # a parent, or the schedule's next run, may wait
    # Other jobs may wait for its share or its key, and a deadline could cancel it meanwhile.
    if options.limits or options.concurrency_key or options.deadline_ms:
        return False
    if options.on_end is not None or options.debounce is not None:
        return False
    if job.idempotency_key and state.holds_key_until_end(job):
        return False
    return job.id not in state.workflows.steps_by_job
