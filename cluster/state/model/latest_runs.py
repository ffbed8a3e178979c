"""Finds the latest run of one of a schedule's times, from the state alone."""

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
from timeball.cluster.state.schema.operations import OccurrenceOutcome


class LatestRun(NamedTuple):
    """The nominal time that identifies a run, and its state."""

    nominal_ms: int
    state: ExecutionState


def latest_run(job: Job, time_ms: int) -> LatestRun | None:
    """Return the unfinished run of a time, or else the one that ended last; None if none is known.

    The time must be one that the job's present timetable has, or that it has had a run for.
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
    entry = history_entry(recurrence, time_ms)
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


def history_entry(recurrence: Recurrence, time_ms: int) -> OccurrenceOutcome | None:
    """Return the latest entry that certainly has a time of the present timetable."""
    for entry in reversed(recurrence.history):  # a replayed run has several
        if _has_time(recurrence, entry, time_ms):
            return entry
    return None


def _has_time(recurrence: Recurrence, entry: OccurrenceOutcome, time_ms: int) -> bool:
    if not entry.first_ms < time_ms < entry.last_ms:
        return time_ms in (entry.first_ms, entry.last_ms)
    # The state evaluates no timetable, so it trusts only an entry with the same times.
    then = planner_of(recurrence, entry)
    now = recurrence.timetable
    return then is not None and (then.rules, then.exclusions) == (now.rules, now.exclusions)
