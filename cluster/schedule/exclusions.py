"""Evaluates exclusions: calendar dates and cron windows in which a schedule does not fire.

A lookup returns whether a time is excluded and until when that holds, so the caller can skip a
whole excluded period in one step.

Exclusions cover what the clock *shows*. A window applies in both passes of a repeated hour and
never in a gap, and an excluded day lasts 21 to 26 hours when the clocks change.
"""

from bisect import bisect_right
from typing import Final, NamedTuple

from timeball.client.cron.days import EPOCH
from timeball.cluster.schedule.cron.expression import parse
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.zones import zone
from timeball.cluster.state.schema.definitions import Dates, Window

MAX_DATES: Final = 366
"""How many ranges of days one exclusion may have."""

_DAY_S: Final = 86_400
_FIRST_DAY: Final = EPOCH
_LAST_DAY: Final = EPOCH + 2_932_896
"""9999-12-31, the last day of the calendar."""
_FOREVER_WALL: Final = (_LAST_DAY + 1 - EPOCH) * _DAY_S


class Coverage(NamedTuple):
    """Whether an exclusion covers a time, and the second before which that does not change."""

    covers: bool
    until_s: int


def validate_exclusion(exclusion: Dates | Window) -> None:
    """Check an exclusion; raises `TimetableError` naming the first field that is wrong."""
    zone(exclusion.time_zone)
    if isinstance(exclusion, Window):
        if parse(exclusion.expression, window=True).first_not_from(0) is None:
            raise TimetableError("expression", "excludes everything; use a narrower window")
        return
    if not 1 <= len(exclusion.days) <= MAX_DATES:
        raise TimetableError("dates", f"expected 1 to {MAX_DATES} dates or ranges of dates")
    before = _FIRST_DAY - 1
    for position, (first, last) in enumerate(exclusion.days):
        field = f"dates[{position}]"
        if not (_FIRST_DAY <= first <= _LAST_DAY and last <= _LAST_DAY):
            raise TimetableError(field, "expected dates from 1970-01-01 to 9999-12-31")
        if last < first:
            raise TimetableError(field, "the range ends before it starts")
        # `_dates` finds a range by binary search, which needs this order.
        if first <= before:
            raise TimetableError(field, "expected ascending dates without overlaps")
        before = last


def coverage_at(exclusion: Dates | Window, instant_s: int) -> Coverage:
    """Whether the exclusion covers an instant (epoch seconds), and until when."""
    period = zone(exclusion.time_zone).period(instant_s)
    wall = instant_s + period.offset_s
    if isinstance(exclusion, Window):
        covers, until = _window(exclusion, wall)
    else:
        covers, until = _dates(exclusion, wall)
    # A clock change may come first, and can set local time back into an excluded period. So the
    # answer may hold for longer than it says, and the caller then asks again.
    return Coverage(covers, period.until(instant_s, until))


def _dates(dates: Dates, wall_s: int) -> tuple[bool, int]:
    """Return whether a wall time's date is excluded, and the wall time until which that holds."""
    day = wall_s // _DAY_S + EPOCH
    # With `_LAST_DAY` the key sorts after every range that begins on this day.
    position = bisect_right(dates.days, (day, _LAST_DAY))
    if position and day <= dates.days[position - 1][1]:
        return True, (dates.days[position - 1][1] + 1 - EPOCH) * _DAY_S
    if position == len(dates.days):
        return False, _FOREVER_WALL
    return False, (dates.days[position][0] - EPOCH) * _DAY_S


def _window(window: Window, wall_s: int) -> tuple[bool, int]:
    expression = parse(window.expression, window=True)
    following = expression.first_from(wall_s)
    if following != wall_s:
        return False, _FOREVER_WALL if following is None else following
    end = expression.first_not_from(wall_s)
    return True, _FOREVER_WALL if end is None else end
