"""Explains a timetable: its next fires in local time, with notes on surprising ones.

The first few excluded times between two fires are listed too.
"""

from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from itertools import islice, takewhile
from typing import Final, NamedTuple

from timeball.cluster.schedule import calendar_intervals, rules
from timeball.cluster.schedule.cron import fire_times
from timeball.cluster.schedule.cron.expression import parse
from timeball.cluster.schedule.exclusions import coverage_at
from timeball.cluster.schedule.rules import LAST_INSTANT_MS
from timeball.cluster.schedule.timetable import bounds, union_times, walk
from timeball.cluster.schedule.zones import OffsetPeriod, Zone, zone
from timeball.cluster.state.schema.definitions import (
    Cron,
    Dates,
    Interval,
    Timetable,
    Window,
    zone_of,
)

EXCLUDED_SHOWN: Final = 3
"""Excluded times listed between two fires."""
GAP_TIMES_SHOWN: Final = 3
"""How many skipped times of day are named when one fire replaces them."""
_FIRST_PASS_ONLY: Final = "a fixed time of day fires the first time only"


class Fire(NamedTuple):
    """One nominal time of a timetable, explained."""

    nominal_ms: int
    local: str
    """ISO 8601, with the offset from UTC, on the clocks of `time_zone`."""
    time_zone: str
    due_ms: int
    """The nominal time plus the job's jitter."""
    excluded: bool
    why: list[str]
    """One sentence for each thing that may surprise the reader. Usually empty."""


def explain_fires(
    timetable: Timetable, after_ms: int, count: int, offset_ms: int = 0
) -> list[Fire]:
    """The first `count` fires after `after_ms`, and excluded times between them, in order.

    `offset_ms` is the job's share of jitter. Raises as `timetable.first_after` does.
    """
    after_ms, to_ms = bounds(timetable, after_ms, LAST_INSTANT_MS)
    explained: list[Fire] = []
    latest_ms = after_ms
    fires = walk(timetable, after_ms, to_ms, count)
    for fire_ms in fires:
        explained += _excluded(timetable, latest_ms, fire_ms, offset_ms)
        before_ms = explained[-1].nominal_ms if explained else after_ms
        explained.append(_explain(timetable, fire_ms, before_ms, offset_ms))
        latest_ms = fire_ms
    # The timetable has ended or the walk gave up, and excluded times may be the reason.
    if len(fires) < count:
        explained += _excluded(timetable, latest_ms, to_ms + 1, offset_ms)
    return explained


def explain_from(timetable: Timetable, first_ms: int, count: int, offset_ms: int = 0) -> list[Fire]:
    """Like `explain_fires`, from a planned time that `immediately` or `after_end` has given.

    With `after_end`, no later time is known.
    """
    if not count:
        return []
    # No rule names this time, so a walk would not find it.
    first = _explain(timetable, first_ms, first_ms, offset_ms)
    if timetable.after_end:
        first.why.append("later times count from the end of the previous run")
        return [first]
    return [first, *explain_fires(timetable, first_ms, count - 1, offset_ms)]


def _excluded(timetable: Timetable, after_ms: int, before_ms: int, offset_ms: int) -> list[Fire]:
    """Return the first excluded times between two fires, or between a fire and the end."""
    if not timetable.exclusions:
        return []
    times = takewhile(lambda at_ms: at_ms < before_ms, union_times(timetable.rules, after_ms))
    shown: list[Fire] = []
    for at_ms in islice(times, EXCLUDED_SHOWN):
        fire = _explain(timetable, at_ms, shown[-1].nominal_ms if shown else after_ms, offset_ms)
        fire.why.extend(_exclusions_at(timetable, at_ms))
        shown.append(fire._replace(excluded=True))
    if next(times, None) is not None:
        shown[-1].why.append("further excluded times follow before the next fire")
    return shown


def _explain(timetable: Timetable, at_ms: int, before_ms: int, offset_ms: int) -> Fire:
    why: list[str] = []
    named = [
        position
        for position, rule in enumerate(timetable.rules)
        if rules.first_after(rule, at_ms - 1) == at_ms
    ]
    if len(timetable.rules) > 1:
        why.append("named by " + " and ".join(f"rules[{position}]" for position in named))
    # Only the time that `explain_from` is given may belong to no rule.
    time_zone = "" if named else timetable.time_zone
    for position in named:
        rule = timetable.rules[position]
        if own_zone := zone_of(rule):
            time_zone = time_zone or own_zone
            why.extend(_explain_zone(own_zone, at_ms // 1000, before_ms // 1000))
        if isinstance(rule, Cron):
            why.extend(_explain_cron(rule, at_ms // 1000))
        elif isinstance(rule, Interval) and own_zone:
            why.extend(_explain_calendar(rule, at_ms))
    if offset_ms:
        why.append(f"jitter makes it due {offset_ms} ms later")
    time_zone = time_zone or "UTC"
    return Fire(
        nominal_ms=at_ms,
        local=local_time(at_ms, zone(time_zone)),
        time_zone=time_zone,
        due_ms=at_ms + offset_ms,
        excluded=False,
        why=why,
    )


def _explain_zone(name: str, at_s: int, before_s: int) -> Iterator[str]:
    """Yield notes on a zone's offset at a fire. `before_s` is the previous fire."""
    tz = zone(name)
    period = tz.period(at_s)
    if name.startswith(("Etc/GMT+", "Etc/GMT-")) and period.offset_s:
        offset = _offset(period.offset_s)
        yield f"{name} means UTC{offset}: the sign of Etc/GMT names is inverted"
    before = tz.offset(max(before_s, 0))
    if before != period.offset_s:
        yield (
            f"clocks in {name} have gone from UTC{_offset(before)} "
            f"to UTC{_offset(period.offset_s)} since the previous time"
        )


def _explain_calendar(rule: Interval, at_ms: int) -> Iterator[str]:
    """Yield notes on how a short month or a clock change affects a fire."""
    tz = zone(rule.time_zone)
    at_s = at_ms // 1000
    period = tz.period(at_s)
    wall = next(calendar_intervals.steps_after(rule, at_ms - 1)).wall_ms // 1000
    day = calendar_intervals.anchor_date(rule).day
    if rule.months and datetime.fromtimestamp(wall, UTC).day != day:
        yield f"this month has no day {day}, so its last day is used"
    if wall != at_s + period.offset_s:
        yield _explain_gap([wall], period)
    if _comes_again(tz, period, wall):
        yield f"clocks show {_clock(wall)} twice on this day; {_FIRST_PASS_ONLY}"


def _comes_again(tz: Zone, period: OffsetPeriod, wall_s: int) -> bool:
    following = tz.period(period.end_s)
    # The clocks will be set back to the start of `following`, and then show this time again.
    return fire_times.repeats(following) and wall_s >= following.start_s + following.offset_s


def _explain_cron(rule: Cron, at_s: int) -> Iterator[str]:
    """Yield notes on how a clock change affects a fire."""
    expression = parse(rule.expression)
    tz = zone(rule.time_zone)
    period = tz.period(at_s)
    if at_s == period.start_s and fire_times.fires_after_gap(expression, period):
        gap = period.start_s + period.before_s, period.start_s + period.offset_s
        yield _explain_gap(expression.matches(*gap), period)
    wall = at_s + period.offset_s
    if fire_times.repeats(period) and wall < period.start_s + period.before_s:
        yield (
            f"clocks show {_clock(wall)} twice on this day; "
            "a wildcard expression fires both times, and this is the second"
        )
    if _comes_again(tz, period, wall):
        yield f"clocks show {_clock(wall)} twice on this day; " + (
            "a wildcard expression fires both times, and this is the first"
            if expression.is_wildcard
            else _FIRST_PASS_ONLY
        )


def _explain_gap(walls_s: Iterable[int], period: OffsetPeriod) -> str:
    wall = period.start_s + period.before_s
    end = period.start_s + period.offset_s
    skipped = [_clock(at) for at in islice(walls_s, GAP_TIMES_SHOWN + 1)]
    if len(skipped) > GAP_TIMES_SHOWN:
        skipped[GAP_TIMES_SHOWN] = "others"
    times = " and ".join(skipped)
    return (
        f"clocks go from {_clock(wall)} to {_clock(end)} here and never show {times}; "
        "times in the gap fire once, when the gap ends"
    )


def _exclusions_at(timetable: Timetable, at_ms: int) -> Iterator[str]:
    for exclusion in timetable.exclusions:
        if coverage_at(exclusion, at_ms // 1000).covers:
            yield "excluded by " + _covered(exclusion, local_time(at_ms, zone(exclusion.time_zone)))


def _covered(exclusion: Dates | Window, local: str) -> str:
    day = local[:10]
    if isinstance(exclusion, Window):
        window = f"the window {exclusion.expression!r} in {exclusion.time_zone}"
        return f"{window}, local time {day} {local[11:19]}"
    return f"the date {day} in {exclusion.time_zone}"


def local_time(at_ms: int, tz: Zone) -> str:
    """Format the local time, with milliseconds unless they are zero."""
    offset_s = tz.offset(at_ms // 1000)
    wall = datetime.fromtimestamp(at_ms // 1000 + offset_s, UTC).replace(tzinfo=None)
    fraction = f".{at_ms % 1000:03}" if at_ms % 1000 else ""
    return wall.isoformat() + fraction + _offset(offset_s)


def _offset(seconds: int) -> str:
    minutes, rest = divmod(abs(seconds), 60)
    sign = "-" if seconds < 0 else "+"
    # Some zones had offsets with seconds, such as Africa/Monrovia until 1972.
    return f"{sign}{minutes // 60:02}:{minutes % 60:02}" + (f":{rest:02}" if rest else "")


def _clock(wall_s: int) -> str:
    minutes, second = divmod(wall_s % 86_400, 60)
    return f"{minutes // 60:02}:{minutes % 60:02}" + (f":{second:02}" if second else "")
