"""Finds whether the jobs of a full queue are on their way, for callers that wait for room."""

from collections.abc import Callable
from typing import NamedTuple

from timeball.cluster.health.diagnosis import Diagnosis
from timeball.cluster.state.machine import StateMachine

_REUSED_MS = 1_000
_MAX_TASKS = 20


# A client that finds a queue full waits for room only while there is a sign of progress. Jobs that
# run, or that only a rate limit delays, are one even if none has ended lately.
class Progress(NamedTuple):
    """See the fields of `Problem` with these names."""

    running_tasks: tuple[str, ...]
    is_at_rate: bool


class FullQueues:
    """Reuses what it finds, because an overloaded leader refuses thousands of jobs a second."""

    def __init__(self) -> None:
        self._period = 0
        self._found: dict[str, Progress] = {}

    def progress(
        self, queue: str, state: StateMachine, diagnose: Callable[[], Diagnosis | None], now_ms: int
    ) -> Progress:
        """Return what moves the jobs of a queue, as of up to a second ago."""
        if self._period != now_ms // _REUSED_MS:
            self._period = now_ms // _REUSED_MS
            self._found.clear()
        if queue not in self._found:
            diagnosis = diagnose()
            # Only the serving leader has a diagnosis.
            delays = [] if diagnosis is None else diagnosis.of_queue(queue)
            is_at_rate = any(delay.is_at_rate for delay in delays)
            self._found[queue] = Progress(_running_tasks(state, queue), is_at_rate)
        return self._found[queue]


def _running_tasks(state: StateMachine, queue: str) -> tuple[str, ...]:
    """The end of a schedule's run makes no room, and a run that only waits may never end."""
    # Names are given so that a task which enqueues into its own queue can discount itself.
    tasks = {
        one.job.options.task
        for one in state.leased.values()
        if one.job.queue == queue and one.job.recurrence is None and not one.is_idle
    }
    return tuple(sorted(tasks)[:_MAX_TASKS])
