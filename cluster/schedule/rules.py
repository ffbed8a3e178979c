"""Evaluates a single schedule rule (every, cron or at). Times are epoch milliseconds.

`Interval` is a subclass of `Every`, so it is tested first. With a time zone, it counts days or
months on the calendar. Without one, it counts elapsed time as `Every` does.
"""

import itertools
from bisect import bisect_right
from collections.abc import Iterator
from typing import Final

from timeball.cluster.schedule import calendar_intervals
from timeball.cluster.schedule.cron import fire_times
from timeball.cluster.schedule.cron.expression import parse
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.zones import zone
from timeball.cluster.state.schema.definitions import At, Cron, Every, Interval

MIN_INTERVAL_MS: Final = 100
MAX_INTERVAL_MS: Final = 100 * 366 * 86_400_000
MAX_AT_TIMES: Final = 1_000
LAST_INSTANT_MS: Final = fire_times.LAST_INSTANT_S * 1000 + 999
"""The end of the year 9990: no rule reaches further."""


def validate_rule(rule: Every | Cron | At) -> None:
    """Check a rule. Raises `TimetableError` for the first invalid field.

    A cron expression whose dates exist but are always skipped in its zone passes this check.
    """
    if isinstance(rule, Cron):
        parse(rule.expression)
        zone(rule.time_zone)
    elif isinstance(rule, Every):
        if isinstance(rule, Interval) and rule.time_zone:
            zone(rule.time_zone)
        # An interval of months has an `interval_ms` of 0.
        if not (isinstance(rule, Interval) and rule.months):
            require_range("interval_ms", rule.interval_ms, MIN_INTERVAL_MS, MAX_INTERVAL_MS)
        if not 0 <= rule.anchor_ms <= LAST_INSTANT_MS:
            raise TimetableError("anchor", f"expected a time {_RANGE}")
    else:
        _validate_times(rule.times_ms)


def first_after(rule: Every | Cron | At, after_ms: int) -> int | None:
    """The first time strictly later than `after_ms`; None: no further one."""
    if isinstance(rule, Cron):
        found = fire_times.first_from(
            parse(rule.expression), zone(rule.time_zone), _second_after(after_ms)
        )
        return None if found is None else found * 1000
    if isinstance(rule, Interval) and rule.time_zone:
        return next(times_after(rule, after_ms), None)
    if isinstance(rule, Every):
        first = _first_of_every(rule, after_ms)
        return first if first <= LAST_INSTANT_MS else None
    at = bisect_right(rule.times_ms, after_ms)
    return rule.times_ms[at] if at < len(rule.times_ms) else None


def times_after(rule: Every | Cron | At, after_ms: int) -> Iterator[int]:
    """The times strictly later than `after_ms`, in order; about a microsecond each.

    May go on beyond `LAST_INSTANT_MS`.
    """
    if isinstance(rule, Cron):
        seconds = fire_times.times_from(
            parse(rule.expression), zone(rule.time_zone), _second_after(after_ms)
        )
        return (second * 1000 for second in seconds)
    if isinstance(rule, Interval) and rule.time_zone:
        return (step.at_ms for step in calendar_intervals.steps_after(rule, after_ms))
    if isinstance(rule, Every):
        # This iterator never ends. The walk in `timetable` stops at the schedule's bounds.
        return itertools.count(_first_of_every(rule, after_ms), rule.interval_ms)
    return iter(rule.times_ms[bisect_right(rule.times_ms, after_ms) :])


def count_between(rule: Every | Cron | At, after_ms: int, to_ms: int) -> int:
    """Count the times in `after_ms` < t <= `to_ms` without enumerating them.

    Both bounds must be within the range that timetables support.
    """
    if to_ms <= after_ms:
        return 0
    if isinstance(rule, Cron):
        expression = parse(rule.expression)
        tz = zone(rule.time_zone)
        # `fire_times.count` excludes its upper bound, but `to_ms` is included.
        return fire_times.count(expression, tz, _second_after(after_ms), to_ms // 1000 + 1)
    if isinstance(rule, Interval) and rule.time_zone:
        return calendar_intervals.count_between(rule, after_ms, to_ms)
    if isinstance(rule, Every):
        first = _first_of_every(rule, after_ms)
        return 0 if first > to_ms else (to_ms - first) // rule.interval_ms + 1
    return bisect_right(rule.times_ms, to_ms) - bisect_right(rule.times_ms, after_ms)


_RANGE: Final = "from 1970 to the end of the year 9990"


def require_range(field: str, value: int, low: int, high: int) -> None:
    """Raise TimetableError unless the value of `field` is from `low` to `high`."""
    if not low <= value <= high:
        raise TimetableError(field, f"expected {low} to {high}")


def _validate_times(times_ms: tuple[int, ...]) -> None:
    if not 1 <= len(times_ms) <= MAX_AT_TIMES:
        raise TimetableError("times", f"expected 1 to {MAX_AT_TIMES} times")
    for position, at_ms in enumerate(times_ms):
        if not 0 <= at_ms <= LAST_INSTANT_MS:
            raise TimetableError(f"times[{position}]", f"expected a time {_RANGE}")
        # The other functions search the times by bisection.
        if position and at_ms <= times_ms[position - 1]:
            raise TimetableError(f"times[{position}]", "expected a time after the previous one")


def _second_after(after_ms: int) -> int:
    """Return the first whole second that is strictly later. Cron has no finer unit."""
    # No rule has a time before 1970.
    return max(after_ms // 1000 + 1, 0)


def _first_of_every(every: Every, after_ms: int) -> int:
    """Count from the anchor, so that no drift accumulates. Nothing fires before the anchor."""
    assert every.interval_ms > 0
    if after_ms < every.anchor_ms:
        return every.anchor_ms
    intervals = (after_ms - every.anchor_ms) // every.interval_ms + 1
    return every.anchor_ms + intervals * every.interval_ms
