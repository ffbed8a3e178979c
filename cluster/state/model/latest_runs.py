"""Finds the latest run of one of a schedule's times."""

from collections.abc import Callable
from typing import NamedTuple

from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    OutcomeKind,
    Recurrence,
    Runs,
)
from timeball.cluster.state.model.run_facts import time_of
from timeball.cluster.state.model.schedule_history import planner_of
from timeball.cluster.state.schema.definitions import Timetable
from timeball.cluster.state.schema.operations import OccurrenceOutcome

type HasTime = Callable[[Timetable, int], bool]


class LatestRun(NamedTuple):
    """The nominal time that identifies a run, and its state."""

    nominal_ms: int
    state: ExecutionState


def latest_run(job: Job, time_ms: int, has_time: HasTime | None = None) -> LatestRun | None:
    """Return the unfinished run of a time, or else the one that ended last; None if none is known.

    The history keeps only the ends of a range of times, and `has_time` finds those in between.
    The state machine evaluates no timetable, so it passes none. The time must then be one of the
    present timetable, and a range from before an edit of the times is not searched.
    """
    recurrence = job.recurrence
    assert recurrence is not None
    assert isinstance(job.executions, Runs)
    run = active_run(recurrence, time_ms)
    if run is not None:
        return LatestRun(run.nominal_ms, run.state)
    ended = None if recurrence.backfills is None else recurrence.backfills.ended.get(time_ms)
    if ended is not None:
        return LatestRun(ended.nominal_ms, ended.state)
    run = job.executions.get(time_ms)
    if run is not None and time_of(run) == time_ms:
        return LatestRun(time_ms, run.state)
    entry = history_entry(recurrence, time_ms, has_time)
    if entry is not None and entry.kind == OutcomeKind.FIRED:
        return LatestRun(time_ms, ExecutionState[entry.reason.upper()])
    return None


def active_run(recurrence: Recurrence, time_ms: int) -> Execution | None:
    """Return the unfinished run of a time. If a replay has given it several, return the newest."""
    repeats = None if recurrence.backfills is None else recurrence.backfills.repeats.get(time_ms)
    if repeats:
        return max(repeats, key=lambda one: one.nominal_ms)
    run = recurrence.live.get(time_ms)
    return run if run is not None and time_of(run) == time_ms else None


def history_entry(
    recurrence: Recurrence, time_ms: int, has_time: HasTime | None
) -> OccurrenceOutcome | None:
    """Return the latest entry that certainly has a time. A replayed run has several."""
    for entry in reversed(recurrence.history):
        if time_ms in (entry.first_ms, entry.last_ms):
            return entry
        if entry.first_ms < time_ms < entry.last_ms and _was_planned(recurrence, time_ms, has_time):
            return entry
    return None


def _was_planned(recurrence: Recurrence, time_ms: int, has_time: HasTime | None) -> bool:
    then = planner_of(recurrence, time_ms)
    if then is None:
        return False
    if has_time is not None:
        return has_time(then, time_ms)
    now = recurrence.timetable
    return (then.rules, then.exclusions) == (now.rules, now.exclusions)
