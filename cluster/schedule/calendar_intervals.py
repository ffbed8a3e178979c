"""When an interval of whole days or months fires in a time zone. Times are epoch milliseconds.

Step `n` is the anchor's local date plus `n` intervals, at the anchor's local time of day. Every
step counts from the anchor, so 31 January gives 28 February and then 31 March.

Clock changes follow cron's rules for a fixed time of day (see `cron.fire_times`): a skipped time
fires when the gap ends, a repeated time only in its first pass, and a time that a correction of
more than three hours skips does not fire.
"""

import calendar
import datetime
import itertools
from collections.abc import Iterator
from typing import Final, NamedTuple

from timeball.client.cron.days import EPOCH, LAST_YEAR
from timeball.cluster.schedule.cron import fire_times
from timeball.cluster.schedule.zones import zone
from timeball.cluster.state.schema.definitions import Interval

DAY_MS: Final = 86_400_000
_MEAN_MONTH_MS: Final = 2_629_746_000
_END_MS: Final = (fire_times.LAST_INSTANT_S + 1) * 1000


class Step(NamedTuple):
    """One step of a rule. `wall_ms` is the local time that it names, counted as if it were UTC."""

    at_ms: int
    wall_ms: int
    fires: bool = True


def steps_after(rule: Interval, after_ms: int) -> Iterator[Step]:
    """Yield the steps that fire strictly after `after_ms`, in order."""
    for number in itertools.count(_number_after(rule, after_ms)):
        step = _step(rule, number)
        if step.at_ms >= _END_MS:
            return
        if step.fires:
            yield step


def count_between(rule: Interval, after_ms: int, to_ms: int) -> int:
    """Count the fires in `after_ms` < t <= `to_ms`. Takes one step per clock change."""
    count = _number_after(rule, to_ms) - _number_after(rule, after_ms)
    tz = zone(rule.time_zone)
    period = tz.period(max(after_ms, rule.anchor_ms) // 1000)
    while period.end_s * 1000 <= to_ms:
        period = tz.period(period.end_s)
        # A step that such a correction skips has a number, and so was counted, but does not fire.
        if period.offset_s > period.before_s and not fire_times.skips(period):
            step = _step(rule, _number_after(rule, period.start_s * 1000 - 1))
            if not step.fires and step.at_ms == period.start_s * 1000:
                count -= 1
    return count


def anchor_date(rule: Interval) -> datetime.datetime:
    """Return the anchor's local date and time, without a zone."""
    return datetime.datetime.min + datetime.timedelta(EPOCH - 1, 0, 0, _anchor_wall_ms(rule))


def _anchor_wall_ms(rule: Interval) -> int:
    return rule.anchor_ms + zone(rule.time_zone).offset(rule.anchor_ms // 1000) * 1000


def _number_after(rule: Interval, after_ms: int) -> int:
    """Return the number of the first step after `after_ms`."""
    mean_ms = rule.interval_ms or rule.months * _MEAN_MONTH_MS
    # Short months and clock changes move a step by less than two intervals.
    number = max((after_ms - rule.anchor_ms) // mean_ms - 1, 0)
    # All steps beyond the end have the same time, so without the bound this might never stop.
    while _step(rule, number).at_ms <= min(after_ms, _END_MS - 1):
        number += 1
    return number


def _step(rule: Interval, number: int) -> Step:
    wall_ms = _wall_ms(rule, number)
    # The anchor itself may lie in the second pass of a repeated hour, and must not move.
    if not number:
        return Step(rule.anchor_ms, wall_ms)
    # `datetime` ends soon after, so the zone is not asked.
    if wall_ms >= _END_MS:
        return Step(_END_MS + DAY_MS, wall_ms)
    tz = zone(rule.time_zone)
    period = tz.period((wall_ms - DAY_MS) // 1000)  # no offset is as long as a day
    # The earliest period that shows this local time wins, which is the first pass of an hour.
    while (at_ms := wall_ms - period.offset_s * 1000) >= period.end_s * 1000:
        period = tz.period(period.end_s)
    if at_ms < period.start_s * 1000:
        return Step(period.start_s * 1000, wall_ms, fire_times.skips(period))
    return Step(at_ms, wall_ms)


def _wall_ms(rule: Interval, number: int) -> int:
    wall_ms = _anchor_wall_ms(rule)
    if not rule.months:
        return wall_ms + number * rule.interval_ms
    days, time_ms = divmod(wall_ms, DAY_MS)
    first = datetime.date.fromordinal(EPOCH + days)
    year, month = divmod(first.year * 12 + first.month - 1 + number * rule.months, 12)
    if year > LAST_YEAR:
        return _END_MS
    day = min(first.day, calendar.monthrange(year, month + 1)[1])
    return (datetime.date(year, month + 1, day).toordinal() - EPOCH) * DAY_MS + time_ms
