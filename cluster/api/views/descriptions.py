"""Describes a timetable in one English sentence, for lists and previews."""

from __future__ import annotations

from timeball.cluster.api.encoding.timestamps import render_timestamp
from timeball.cluster.schedule.cron.description import describe_expression, listed
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.state.schema import definitions

_UNITS = (
    ("day", 86_400_000),
    ("hour", 3_600_000),
    ("minute", 60_000),
    ("second", 1_000),
    ("millisecond", 1),
)


def describe_timetable(timetable: definitions.Timetable) -> str:
    """Describe when a timetable fires: its rules, bounds and whether it has exclusions."""
    parts = ["; ".join(_describe_rule(rule) for rule in timetable.rules)]
    if timetable.start_ms:
        parts.append(f"from {render_timestamp(timetable.start_ms)}")
    if timetable.until_ms:
        parts.append(f"until {render_timestamp(timetable.until_ms)}")
    if timetable.max_runs:
        parts.append(f"at most {_count(timetable.max_runs, 'time')}")
    if timetable.exclusions:
        parts.append(f"with {_count(len(timetable.exclusions), 'exclusion')}")
    text = ", ".join(parts)
    return text[0].upper() + text[1:]


def _describe_rule(rule: definitions.Every | definitions.Cron | definitions.At) -> str:
    match rule:
        case definitions.Every(interval_ms):
            return f"every {_interval(interval_ms)}"
        case definitions.Cron(expression, time_zone):
            try:
                return f"{describe_expression(expression)} ({time_zone})"
            except TimetableError:  # the job is parked, and must still be listed
                return f"cron {expression} ({time_zone})"
        case definitions.At(times_ms):
            first = render_timestamp(times_ms[0])
            more = len(times_ms) - 1
            return f"at {first} and {_count(more, 'later time')}" if more else f"at {first}"


def _interval(interval_ms: int) -> str:
    parts = []
    for unit, unit_ms in _UNITS:
        count, interval_ms = divmod(interval_ms, unit_ms)
        if count:
            parts.append(_count(count, unit))
    return parts[0].removeprefix("1 ") if len(parts) == 1 else listed(parts)


def _count(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' * (count != 1)}"
