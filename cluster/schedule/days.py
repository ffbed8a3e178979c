"""Resolves a date to the times that a schedule has on it, in its own time zone."""

from datetime import date

from timeball.cluster.schedule.timetable import last_times
from timeball.cluster.schedule.zones import zone
from timeball.cluster.state.schema.definitions import Timetable


def day_bounds(timetable: Timetable, day: date) -> tuple[int, int]:
    """Return the first and the last millisecond of a day. A schedule without a zone has UTC's.

    Raises `TimetableError` if the zone is unknown.
    """
    first_s, last_s = zone(timetable.time_zone or "UTC").day_bounds(day)
    return first_s * 1_000, last_s * 1_000 + 999


def last_time_of_day(timetable: Timetable, day: date) -> int | None:
    """Return a day's last nominal time; None if it has none. Raises `TimetableError`."""
    first_ms, last_ms = day_bounds(timetable, day)
    times = last_times(timetable, first_ms - 1, last_ms, 1)
    return times[0] if times else None
