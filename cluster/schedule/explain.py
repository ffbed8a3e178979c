"""Explains a timetable: its next fires in local time, with notes on surprising ones.

The first few excluded times between two fires are listed too.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice, takewhile
from typing import Final, NamedTuple

from timeball.cluster.schedule import rules
from timeball.cluster.schedule.cron import fire_times
from timeball.cluster.schedule.cron.expression import CronExpression, parse
from timeball.cluster.schedule.exclusions import coverage_at
from timeball.cluster.schedule.rules import LAST_INSTANT_MS
from timeball.cluster.schedule.timetable import bounds, union_times, walk
from timeball.cluster.schedule.zones import OffsetPeriod, Zone, zone
from timeball.cluster.state.schema.definitions import Cron, Dates, Timetable, Window

EXCLUDED_SHOWN: Final = 3
"""Excluded times listed between two fires."""
GAP_TIMES_SHOWN: Final = 3
"""How many skipped times of day are named when one fire replaces them."""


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
    if len(fires) < count:
        explained += _excluded(timetable, latest_ms, to_ms + 1, offset_ms)
    return explained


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
    time_zone = ""
    for position in named:
        rule = timetable.rules[position]
        if isinstance(rule, Cron):
            time_zone = time_zone or rule.time_zone
            why.extend(_explain_offsets(rule, at_ms // 1000, before_ms // 1000))
    if offset_ms:
        why.append(f"jitter makes it due {offset_ms} ms later")
    time_zone = time_zone or "UTC"
    return Fire(
        nominal_ms=at_ms,
        local=_local(at_ms, zone(time_zone)),
        time_zone=time_zone,
        due_ms=at_ms + offset_ms,
        excluded=False,
        why=why,
    )


def _explain_offsets(rule: Cron, at_s: int, before_s: int) -> Iterator[str]:
    """Yield notes on how the rule's zone affects a fire. `before_s` is the previous fire."""
    expression, tz = parse(rule.expression), zone(rule.time_zone)
    period = tz.period(at_s)
    if rule.time_zone.startswith(("Etc/GMT+", "Etc/GMT-")) and period.offset_s:
        offset = _offset(period.offset_s)
        yield f"{rule.time_zone} means UTC{offset}: the sign of Etc/GMT names is inverted"
    before = tz.offset(max(before_s, 0))
    if before != period.offset_s:
        yield (
            f"clocks in {rule.time_zone} have gone from UTC{_offset(before)} "
            f"to UTC{_offset(period.offset_s)} since the previous time"
        )
    if at_s == period.start_s and fire_times.fires_after_gap(expression, period):
        yield _explain_gap(expression, period)
    wall = at_s + period.offset_s
    if fire_times.repeats(period) and wall < period.start_s + period.before_s:
        yield (
            f"clocks show {_clock(wall)} twice on this day; "
            "a wildcard expression fires both times, and this is the second"
        )
    following = tz.period(period.end_s)
    if fire_times.repeats(following) and wall >= following.start_s + following.offset_s:
        yield f"clocks show {_clock(wall)} twice on this day; " + (
            "a wildcard expression fires both times, and this is the first"
            if expression.is_wildcard
            else "a fixed time of day fires the first time only"
        )


def _explain_gap(expression: CronExpression, period: OffsetPeriod) -> str:
    wall, end = period.start_s + period.before_s, period.start_s + period.offset_s
    skipped = [_clock(at) for at in islice(expression.matches(wall, end), GAP_TIMES_SHOWN + 1)]
    if len(skipped) > GAP_TIMES_SHOWN:
        skipped[GAP_TIMES_SHOWN] = "others"
    times = " and ".join(skipped)
    return (
        f"clocks go from {_clock(wall)} to {_clock(end)} here and never show {times}; "
        "times in the gap fire once, when the gap ends"
    )


def _exclusions_at(timetable: Timetable, at_ms: int) -> Iterator[str]:
    for position, exclusion in enumerate(timetable.exclusions):
        if coverage_at(exclusion, at_ms // 1000).covers:
            local = _local(at_ms, zone(exclusion.time_zone))
            yield f"excluded by exclusions[{position}]: " + _covered(exclusion, local)


def _covered(exclusion: Dates | Window, local: str) -> str:
    if isinstance(exclusion, Window):
        return f"the window {exclusion.expression!r} in {exclusion.time_zone}, local time {local}"
    return f"the date {local[:10]} in {exclusion.time_zone}"


def _local(at_ms: int, tz: Zone) -> str:
    """Format the local time, with milliseconds unless they are zero."""
    offset_s = tz.offset(at_ms // 1000)
    wall = datetime.fromtimestamp(at_ms // 1000 + offset_s, UTC).replace(tzinfo=None)
    fraction = f".{at_ms % 1000:03}" if at_ms % 1000 else ""
    return wall.isoformat() + fraction + _offset(offset_s)


def _offset(seconds: int) -> str:
    minutes, rest = divmod(abs(seconds), 60)
    sign = "-" if seconds < 0 else "+"
    return f"{sign}{minutes // 60:02}:{minutes % 60:02}" + (f":{rest:02}" if rest else "")


def _clock(wall_s: int) -> str:
    minutes, second = divmod(wall_s % 86_400, 60)
    return f"{minutes // 60:02}:{minutes % 60:02}" + (f":{second:02}" if second else "")
