"""Derives the parts of a schedule's record that were not stored before feature level 19.

They are derived when they are read, so an upgrade rewrites no schedule, and a cluster that is still
at level 18 uses the same code.
"""

from msgspec.structs import replace

from timeball.cluster.state.model.records import NO_IMMEDIATE_RUN, Job, Recurrence
from timeball.cluster.state.schema.definitions import Timetable


def immediate_ms_of(job: Job, recurrence: Recurrence) -> int:
    """Return `immediate_ms`. A run is owed if the timetable is back before the job's creation."""
    has_begun = recurrence.fired or recurrence.coalesced or recurrence.skipped or recurrence.missed
    was_replaced = recurrence.after_end and recurrence.asked  # by a triggered run
    if has_begun or was_replaced or recurrence.planned_ms >= job.created_ms:
        return NO_IMMEDIATE_RUN
    # Withdrawing an immediate run leaves the planned time 1 ms before that run's nominal time.
    return recurrence.planned_ms + 1 if recurrence.timetable.immediately else NO_IMMEDIATE_RUN


def runs_of(finished: Recurrence) -> int:
    """Return `made` of a finished job. Without an `until`, it has used up its `max_runs`."""
    timetable = finished.timetable
    # A copy that was kept below level 19 has no record: its `planned_ms` and `made` are 0.
    return finished.made if finished.planned_ms or timetable.until_ms else timetable.max_runs


def from_level_18(stored: Timetable, start_ms: int) -> Timetable:
    """Undo `to_level_18`, if the timetable was put with this start."""
    # A repeated put has the original start, and must still be recognised as the same schedule.
    if start_ms and stored.immediately and stored.start_ms == stored.begins_ms == start_ms + 1:
        return replace(stored, start_ms=start_ms).beginning_at(stored.start_ms)
    return stored


def to_level_18(timetable: Timetable) -> Timetable:
    """Return a timetable with the same times that has no `BegunInterval`: its start is moved."""
    # Nodes below level 19 cannot decode that rule, so the API proposes this form until then.
    if (begins_ms := timetable.begins_ms) == timetable.start_ms:
        return timetable
    return replace(timetable, start_ms=begins_ms).beginning_at(begins_ms)
