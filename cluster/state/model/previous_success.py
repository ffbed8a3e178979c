"""A run's previous success: the latest earlier time of its schedule that has had a successful run.

It is fixed when the run is first leased, so that every attempt and replay covers the same period.

`Recurrence.successes` does not depend on retention. It has the latest success before each run that
has not begun, and before the timetable's next time, and the latest of all. Usually these are the
same. A run that is created in the past, as by a backfill, needs `recall_successes`.
"""

# Compiled with mypyc.

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    OutcomeKind,
    Recurrence,
    Runs,
)
from timeball.cluster.state.model.run_facts import time_of

_SUCCEEDED: Final = ExecutionState.SUCCEEDED
_SUCCEEDED_IN_HISTORY: Final = (OutcomeKind.FIRED, "succeeded")


def previous_success_of(execution: Execution) -> int | None:
    """Return the previous success of a run that has begun; None if it has none."""
    recurrence = execution.job.recurrence
    if recurrence is None or not recurrence.previous:
        return None
    return recurrence.previous.get(execution.nominal_ms)


def begin_run(recurrence: Recurrence, execution: Execution) -> None:
    """Fix the previous success of a run that gets its first lease."""
    if recurrence.succeeded_ms and not recurrence.successes:  # before feature level 18
        recall_successes(execution.job)
    # Runs may overlap or be backfilled, so the latest success may be later than this run.
    earlier = bisect_left(recurrence.successes, time_of(execution))
    if earlier:
        recurrence.set_previous(execution.nominal_ms, recurrence.successes[earlier - 1])


def add_success(recurrence: Recurrence, nominal_ms: int) -> None:
    """Record a success. The list is cut only now and then, as that reads all unfinished runs."""
    successes = recurrence.successes
    if not successes:
        # An empty list is shared by all schedules, so it must be replaced and not changed.
        recurrence.successes = [nominal_ms]
        return
    successes.insert(bisect_left(successes, nominal_ms), nominal_ms)
    if len(successes) > 2 * len(recurrence.live):
        recurrence.successes = _needed(recurrence, successes)


def recall_successes(job: Job, supplied: Sequence[int] = ()) -> None:
    """Add the successes that the job shows, or that the leader supplies, where they are needed."""
    recurrence = job.recurrence
    assert recurrence is not None
    recurrence.successes = _needed(recurrence, sorted([*_known_successes(job), *supplied]))


def success_before(job: Job, time_ms: int) -> int | None:
    """Return the previous success that a run of a schedule would get if it began now."""
    return max([one for one in _known_successes(job) if one < time_ms], default=None)


def _known_successes(job: Job) -> list[int]:
    recurrence = job.recurrence
    executions = job.executions
    assert recurrence is not None
    assert isinstance(executions, Runs)
    known = [time_of(one) for one in executions.values() if one.state is _SUCCEEDED]
    if recurrence.backfills is not None:
        known += [time_ms for time_ms, x in recurrence.backfills.ended.items() if x.has_succeeded]
    for outcome in recurrence.history:
        if (outcome.kind, outcome.reason) == _SUCCEEDED_IN_HISTORY:
            # An entry of the history merges consecutive runs, and keeps only the times at its two
            # ends.
            known += [outcome.first_ms, outcome.last_ms]
    return known + recurrence.successes


def _needed(recurrence: Recurrence, successes: list[int]) -> list[int]:
    # A run that has had a lease needs no entry: `begin_run` has stored its previous success.
    times = [time_of(one) for one in recurrence.live.values() if one.tries is None]
    times.append(recurrence.planned_ms + 1)
    if successes and successes[-1] < min(times):  # as usual
        return [successes[-1]]
    counts = {bisect_left(successes, time_ms) for time_ms in times}
    return sorted({successes[count - 1] for count in counts | {len(successes)} if count})
