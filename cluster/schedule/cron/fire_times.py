"""When a cron expression fires in a time zone, including across daylight saving changes.

The rules are those of Debian's cron:

- A wildcard expression (second, minute or hour begins with `*`) fires whenever the clock shows a
  matching time: never in a skipped hour, twice in a repeated hour.
- Other expressions name fixed times of day. Times in a skipped hour fire once, together, at the end
  of the gap. In a repeated hour only the first pass counts.
- A change of more than three hours is a correction (a move of the date line), and skipped times do
  not fire.

Times are whole seconds: `instant` is UTC, `wall` is local time (see `zones`).
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Final

from timeball.client.cron.days import LAST_YEAR
from timeball.cluster.schedule.cron.expression import HORIZON_YEARS, CronExpression
from timeball.cluster.schedule.zones import OffsetPeriod, Zone

LAST_INSTANT_S: Final = int(datetime(LAST_YEAR + 1, 1, 1, tzinfo=UTC).timestamp()) - 1
"""No expression fires later."""

_HORIZON_S: Final = HORIZON_YEARS * 366 * 86_400
_MAX_DST_SHIFT_S: Final = 3 * 3600


def first_from(expression: CronExpression, tz: Zone, instant_s: int) -> int | None:
    """Return the first fire at or after `instant_s`, or None if there is none within the horizon.

    Takes one step per date that the zone skips, not one per clock change.
    """
    horizon = min(instant_s + _HORIZON_S, LAST_INSTANT_S + 1)
    while instant_s < horizon:
        period = tz.period(instant_s)
        if instant_s == period.start_s and fires_after_gap(expression, period):
            return instant_s
        wall = expression.first_from(wall_from(expression, period, instant_s))
        if wall is None:
            return None
        # The match is a fire only within this period. Beyond it the offset may differ, so the
        # search starts again from an instant that is certainly not past the match.
        following = period.until(instant_s, wall)
        if following < period.end_s:
            return following
        instant_s = following
    return None


def times_from(expression: CronExpression, tz: Zone, instant_s: int) -> Iterator[int]:
    """Yield all fires at or after `instant_s`. Much cheaper than repeated `first_from` calls."""
    first = first_from(expression, tz, instant_s)
    while first is not None:
        yield first
        period = tz.period(first)
        offset = period.offset_s
        wall = wall_from(expression, period, first + 1)
        for match in expression.matches(wall, period.end_s + offset):
            yield match - offset
        # Only `first_from` knows the fire that replaces the times in a gap.
        first = first_from(expression, tz, period.end_s)


def count(expression: CronExpression, tz: Zone, from_s: int, to_s: int) -> int:
    """Count the fires in `from_s` <= t < `to_s`. Takes one step per month."""
    total = 0
    instant = from_s
    while instant < to_s:
        period = tz.period(instant)
        end = min(period.end_s, to_s)
        wall = wall_from(expression, period, instant)
        if instant == period.start_s and fires_after_gap(expression, period):
            total += 1
            # A time that matches the gap's end itself is the same fire, and must not count twice.
            wall = max(wall, instant + 1 + period.offset_s)
        total += expression.count(wall, end + period.offset_s)
        instant = end
    return total


def wall_from(expression: CronExpression, period: OffsetPeriod, instant_s: int) -> int:
    """Return the local time to search from. Fixed times skip the second pass of an hour."""
    wall = instant_s + period.offset_s
    if not expression.is_wildcard and repeats(period):
        # This is the local time at which the clocks were set back. Earlier ones have had their
        # fire.
        wall = max(wall, period.start_s + period.before_s)
    return wall


def fires_after_gap(expression: CronExpression, period: OffsetPeriod) -> bool:
    """Whether a fixed time of the expression lies in the gap at the start of the period."""
    if expression.is_wildcard or not skips(period):
        return False
    missing = expression.first_from(period.start_s + period.before_s)
    return missing is not None and missing < period.start_s + period.offset_s


def skips(period: OffsetPeriod) -> bool:
    """Whether the period begins with a daylight saving change forward."""
    return 0 < period.offset_s - period.before_s <= _MAX_DST_SHIFT_S


def repeats(period: OffsetPeriod) -> bool:
    """Whether the period begins with a daylight saving change back."""
    return 0 < period.before_s - period.offset_s <= _MAX_DST_SHIFT_S
