"""Converts stored timetables to API schedules and to English, and lists their upcoming times."""

from __future__ import annotations

from datetime import date
from typing import Any, cast

from timeball.client import messages
from timeball.cluster.health.schedule_health import Health
from timeball.cluster.schedule.cron.description import describe_expression, listed
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.timetable import next_fires
from timeball.cluster.state.model.backoff import jitter_offset
from timeball.cluster.state.model.records import Job, JobState, Recurrence
from timeball.cluster.state.schema import definitions
from timeball.cluster.wire.timestamps import render_optional, render_timestamp

NEXT_FIRES = 5
"""How many upcoming times a view shows."""

_UNITS = (
    ("day", 86_400_000),
    ("hour", 3_600_000),
    ("minute", 60_000),
    ("second", 1_000),
    ("millisecond", 1),
)


def health_view(health: Health) -> messages.ScheduleHealth:
    """Render the health of a recurring job."""
    succeeded_at = render_timestamp(health.succeeded_ms) if health.succeeded_ms else None
    return messages.ScheduleHealth(health.status, health.cause, succeeded_at)


def render_timetable(timetable: definitions.Timetable) -> messages.Timetable:
    """Render a timetable with all defaults filled in. A single rule is not wrapped in a union."""
    recurring: dict[str, Any] = {
        "start": render_optional(timetable.start_ms),
        "until": render_optional(timetable.until_ms),
        "max_runs": timetable.max_runs or None,
        "jitter_ms": timetable.jitter_ms,
        "exclude": [_render_exclusion(exclusion) for exclusion in timetable.exclusions],
        "catch_up": cast(messages.CatchUp, timetable.catch_up),
        "catch_up_window_ms": timetable.catch_up_window_ms or None,
        "catch_up_limit": timetable.catch_up_limit,
        "overlap": cast(messages.Overlap, timetable.overlap),
        "pause_on_failure": timetable.pause_on_failure,
    }
    match timetable.rules:
        case (definitions.Every(interval_ms, anchor_ms),):
            anchor = render_timestamp(anchor_ms)
            return messages.Every(interval_ms=interval_ms, anchor=anchor, **recurring)
        case (definitions.Cron(expression, time_zone),):
            return messages.Cron(expression=expression, time_zone=time_zone, **recurring)
        case rules:
            return messages.Union(schedules=[_render_rule(rule) for rule in rules], **recurring)


def _render_rule(
    rule: definitions.Every | definitions.Cron | definitions.At,
) -> messages.EveryRule | messages.CronRule | messages.AtRule:
    match rule:
        case definitions.Every(interval_ms, anchor_ms):
            return messages.EveryRule(interval_ms=interval_ms, anchor=render_timestamp(anchor_ms))
        case definitions.Cron(expression, time_zone):
            return messages.CronRule(expression=expression, time_zone=time_zone)
        case definitions.At(times_ms):
            return messages.AtRule(times=[render_timestamp(time_ms) for time_ms in times_ms])


def _render_exclusion(
    exclusion: definitions.Dates | definitions.Window,
) -> messages.DatesExcluded | messages.WindowExcluded:
    match exclusion:
        case definitions.Dates(days, time_zone):
            shown = [_render_days(first, last) for first, last in days]
            return messages.DatesExcluded(dates=shown, time_zone=time_zone)
        case definitions.Window(expression, time_zone):
            return messages.WindowExcluded(expression=expression, time_zone=time_zone)


def _render_days(first: int, last: int) -> str:
    day = date.fromordinal(first).isoformat()
    return day if last == first else f"{day}/{date.fromordinal(last).isoformat()}"


def render_first_fires(timetable: definitions.Timetable, first_ms: int) -> list[str]:
    """Render the first nominal times of a new timetable."""
    count = min(NEXT_FIRES, timetable.max_runs or NEXT_FIRES)
    return _render_next(timetable, first_ms - 1, count)


def render_fires(job: Job, now_ms: int, count: int = NEXT_FIRES) -> list[str]:
    """Render a recurring job's upcoming nominal times; none while it is paused or parked.

    With a `count` of 0, only the time that is already planned is returned, and no rule is
    evaluated.
    """
    recurrence = job.recurrence
    if recurrence is None or job.state is not JobState.ACTIVE or not recurrence.moves:
        return []
    after_ms, coming = upcoming(job, recurrence, now_ms, count)
    if count:
        return _render_next(recurrence.timetable, after_ms, coming)
    planned_ms = recurrence.planned_ms
    return [render_timestamp(planned_ms)] if planned_ms > after_ms else []


def upcoming(job: Job, recurrence: Recurrence, now_ms: int, count: int) -> tuple[int, int]:
    """Return the nominal time after which runs are not yet due, and `count` capped by `max_runs`.

    Jitter shifts the whole timetable, so that time is now minus the job's offset, but not before
    the job's creation.
    """
    timetable, planned_ms = recurrence.timetable, recurrence.planned_ms
    after_ms = now_ms - jitter_offset(job.id, timetable.jitter_ms)
    after_ms = max(after_ms, min(job.created_ms, planned_ms - 1))
    if timetable.max_runs:
        pending = planned_ms > after_ms
        count = min(count, max(timetable.max_runs - recurrence.made, 0) + pending)
    return after_ms, count


def _render_next(timetable: definitions.Timetable, after_ms: int, count: int) -> list[str]:
    """Render the next times; none if this node cannot evaluate the timetable's time zone."""
    try:
        return [render_timestamp(fire_ms) for fire_ms in next_fires(timetable, after_ms, count)]
    except TimetableError:
        return []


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
