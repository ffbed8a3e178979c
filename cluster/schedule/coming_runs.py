"""Predicts when a recurring job's runs come due, if nobody changes the job.

A run comes due whether or not a worker takes it, or the overlap rule then skips it. An interval
that counts from the end of each run is estimated as if runs took no time.
"""

from typing import Final, NamedTuple

from msgspec.structs import replace

from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.timetable import (
    count_between,
    first_after,
    is_simple,
    next_fires,
    walk,
)
from timeball.cluster.state.model.records import Recurrence
from timeball.cluster.state.schema.definitions import Every, Timetable

_MAX_WALKED: Final = 1_000
"""A larger remainder of `max_runs` is taken to last, if the times have to be enumerated."""


class LaterRuns(NamedTuple):
    """The runs after the planned one: the first `limit` nominal times after `after_ms`."""

    timetable: Timetable
    after_ms: int
    limit: int | None


def planned_due_ms(recurrence: Recurrence) -> int:
    """Return the due time of the run that exists already, or else 0."""
    planned_ms = recurrence.planned_ms
    # `planned_ms` stays when its run has ended or was withdrawn. `offset_ms` is the job's jitter.
    return planned_ms + recurrence.offset_ms if planned_ms in recurrence.live else 0


def later_runs(recurrence: Recurrence, now_ms: int) -> LaterRuns | None:
    """Return the runs that the planner has yet to create, if any. Raises `TimetableError`."""
    timetable = recurrence.timetable
    after_ms = recurrence.planned_ms
    limit = max(timetable.max_runs - recurrence.made, 0) if timetable.max_runs else None
    # A paused schedule does not move, but has later runs if its pause has an end.
    if limit == 0 or recurrence.stopped or not (recurrence.moves or recurrence.resume_ms):
        return None
    # Jitter delays each run, so a nominal time up to that long ago has yet to come due.
    present_ms = now_ms - recurrence.offset_ms
    if recurrence.after_end:
        timetable = _without_durations(recurrence, present_ms)
    # A time within a pause uses up a skip too, so the skips are counted first.
    skips = recurrence.skips
    if recurrence.skipping_ms:
        skips -= 1  # the first to skip is the planned time, after which the count starts
    if skips > 0:
        after_ms = max(next_fires(timetable, after_ms, skips), default=after_ms)
    after_ms = max(after_ms, present_ms, recurrence.skip_to_ms, recurrence.resume_ms - 1)
    return LaterRuns(timetable, after_ms, limit)


def _without_durations(recurrence: Recurrence, present_ms: int) -> Timetable:
    timetable = recurrence.timetable
    rule = recurrence.timetable.rules[0]
    assert isinstance(rule, Every)
    # A run that has not ended yet cannot end before the present.
    ended_ms = max(recurrence.planned_ms, present_ms if recurrence.awaits_end else 0)
    first_ms = max(ended_ms + rule.interval_ms, recurrence.resume_ms, timetable.begins_ms)
    return replace(timetable, rules=(Every(rule.interval_ms, first_ms),), start_ms=0)


def next_due_ms(recurrence: Recurrence, now_ms: int, from_ms: int = 0) -> int | None:
    """Return the first due time that is after now and not before `from_ms`, if there is one."""
    if (due_ms := planned_due_ms(recurrence)) > now_ms and due_ms >= from_ms:
        return due_ms
    try:
        if (later := later_runs(recurrence, now_ms)) is None:
            return None
        before_ms = max(later.after_ms, from_ms - recurrence.offset_ms - 1)
        nominal_ms = first_after(later.timetable, before_ms)
        if nominal_ms is None or _is_used_up(later, before_ms):
            return None
    except TimetableError:  # the planner will park it
        return None
    return nominal_ms + recurrence.offset_ms


def _is_used_up(later: LaterRuns, to_ms: int) -> bool:
    timetable, after_ms, limit = later
    if limit is None:
        return False
    if is_simple(timetable):
        return count_between(timetable, after_ms, to_ms) >= limit
    # Several rules or an exclusion cannot be counted directly, and a long walk blocks the loop.
    return limit <= _MAX_WALKED and len(walk(timetable, after_ms, to_ms, limit)) == limit
