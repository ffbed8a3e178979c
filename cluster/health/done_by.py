"""Judges whether a schedule is done by a time of day, such as 06:00.

The *deadline* is the latest such time in the schedule's zone. Where the clocks change, it moves as
a cron time does. The schedule is done if its last time before that has succeeded.
"""

from itertools import takewhile

from timeball.cluster.dispatch.recurring.catchup import PAUSED
from timeball.cluster.schedule.rules import times_after
from timeball.cluster.schedule.timetable import has_time, last_times
from timeball.cluster.state.apply.timetables import REQUESTED
from timeball.cluster.state.model.latest_runs import history_entry, latest_run
from timeball.cluster.state.model.records import ExecutionState, Job, Recurrence, Runs
from timeball.cluster.state.model.schedule_history import known_since
from timeball.cluster.state.model.task_schedules import FAILURE
from timeball.cluster.state.model.timetables import outcome_of
from timeball.cluster.state.schema.definitions import Cron

_LOOK_BACK_MS = 3 * 86_400_000
"""Enough to find a deadline, also where a zone has left out a whole day."""


def daily(by: str, job: Job) -> Cron:
    """Return the rule whose times are the deadlines of a schedule."""
    assert job.timetable is not None
    hour, minute = by.split(":")
    return Cron(f"{int(minute)} {int(hour)} * * *", job.timetable.time_zone or "UTC")


def latest_deadline(deadlines: Cron, now_ms: int) -> int:
    """Return the latest deadline that has come. Raises `TimetableError`."""
    recent = times_after(deadlines, now_ms - _LOOK_BACK_MS)
    return max(takewhile(lambda at_ms: at_ms <= now_ms, recent))


def last_time_before(job: Job, deadline_ms: int) -> int | None:
    """Return the last time that a schedule has had before a deadline. Raises `TimetableError`."""
    recurrence = job.recurrence
    assert recurrence is not None
    assert isinstance(job.executions, Runs)
    if recurrence.after_end:  # no rule names its times, so only its runs tell
        times = [at_ms for at_ms in job.executions if at_ms not in recurrence.asked]
        times += [at_ms for one in recurrence.history for at_ms in (one.first_ms, one.last_ms)]
        return max((at_ms for at_ms in times if at_ms < deadline_ms), default=None)
    # Each timetable counts only for the period in which the schedule had it, the latest first.
    timetable = recurrence.timetable
    to_ms = deadline_ms - 1
    for former in reversed(recurrence.former):
        if found := last_times(timetable, former.edited_ms, to_ms, 1):
            return found[0]
        if former.timetable.after_end:
            return None
        timetable = former.timetable
        to_ms = min(to_ms, former.edited_ms)
    found = last_times(timetable, job.created_ms - 1, to_ms, 1)
    return found[0] if found else None


def is_undone(job: Job, time_ms: int, now_ms: int) -> bool | None:
    """Return whether a time should have succeeded and has not; None if that is no longer known."""
    recurrence = job.recurrence
    assert recurrence is not None
    assert isinstance(job.executions, Runs)
    latest = latest_run(job, time_ms, has_time)
    if latest is None:
        outcome = history_entry(recurrence, time_ms, has_time)
    elif latest.state is not ExecutionState.SKIPPED:
        return latest.state is not ExecutionState.SUCCEEDED
    else:
        run = job.executions.get(latest.nominal_ms)
        outcome = None if run is None else outcome_of(run)
    if outcome is not None:
        return outcome.reason not in (PAUSED, REQUESTED)
    if _is_excused(recurrence, time_ms):
        return False
    is_forgotten = time_ms <= min(known_since(job, now_ms), recurrence.planned_ms)
    return None if is_forgotten else True


def _is_excused(recurrence: Recurrence, time_ms: int) -> bool:
    """Whether a time has been paused or skipped by hand. The planner records that only later."""
    if (
        time_ms == recurrence.skipping_ms
        or recurrence.planned_ms < time_ms <= recurrence.skip_to_ms
    ):
        return True
    is_paused = 0 < recurrence.paused_ms <= time_ms + recurrence.offset_ms
    return is_paused and recurrence.pause_reason != FAILURE
