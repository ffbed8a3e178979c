"""Gives the cron rules, months and exclusions that name no time zone that of their task's app."""

from __future__ import annotations

import logging
from contextlib import suppress
from datetime import datetime, timedelta, tzinfo
from typing import Any, TypeVar, cast
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from msgspec.structs import replace

from timeball.client.definitions.cron_dialects import zone_suggestion
from timeball.client.definitions.times import ScheduleWarning, duration_ms, normalized
from timeball.client.errors import InvalidRequest
from timeball.client.messages import Cron, CronRule, Every, Interval, Recurring, Union
from timeball.client.messages.schedules import DAY_MS, UNSTATED_ZONE, time_zone_of
from timeball.client.messages.warnings import counted_from, slipping_time
from timeball.client.runtime import django_project
from timeball.client.runtime.local_zone import is_local_time_utc, local_time_zone
from timeball.client.runtime.mistakes import warn_of_mistake

S = TypeVar("S")

_reported_zones: set[str] = set()
"""The zones, of Django or of the machine, of which this process has warned."""


def checked_zone(zone: str | tzinfo | None, app: str) -> str | None:
    """Return the IANA name of an app's zone. Raises ValueError."""
    if zone is None:
        return None
    try:
        name = normalized(CronRule("* * * * *", zone)).time_zone
        ZoneInfo(name)
    except (InvalidRequest, OSError, TypeError, ValueError, ZoneInfoNotFoundError):
        known = available_timezones()
        if isinstance(zone, str) and not known:  # this host has no zone data, but the nodes do
            return zone
        hint = zone_suggestion(zone, frozenset(known)) if isinstance(zone, str) else ""
        raise ValueError(
            f"app {app!r}: time_zone takes a name such as 'Europe/Berlin', got {zone!r}{hint}"
        ) from None
    return name


def in_zone_of(app: Any, schedule: S, task: str) -> S:
    """Return a schedule as an app's task has it. Any other value is returned as it is."""
    if isinstance(schedule, Interval) and schedule.months and not schedule.time_zone and app:
        return cast("S", replace(schedule, time_zone=app.time_zone))
    if isinstance(schedule, Every) and not time_zone_of(schedule):
        _warn_of_elapsed_days(schedule, app and app.time_zone, task)
    # A schedule without any zone would read its exclusions, such as quiet hours, in UTC.
    zone = None if app is None or time_zone_of(schedule) else app.time_zone
    if zone and isinstance(schedule, Recurring) and schedule.exclude:
        exclude = [
            replace(x, time_zone=zone) if getattr(x, "time_zone", "") is None else x
            for x in schedule.exclude
        ]
        return cast("S", replace(schedule, exclude=exclude))
    return _with_cron_zones(app, schedule, task)


def _with_cron_zones(app: Any, schedule: S, task: str) -> S:
    """Give the app's time zone to each cron rule that states none."""
    if not any(map(_lacks_zone, _rules_of(schedule))):
        return schedule
    if app is None or app.time_zone is None:
        if _needs_zone(schedule):
            # Django's zone is not applied, because that would move the times of existing schedules.
            _warn_of_django_zone(task, has_app=app is not None)
        return schedule
    rules = [
        replace(rule, time_zone=app.time_zone) if _lacks_zone(rule) else rule
        for rule in _rules_of(schedule)
    ]
    return cast(
        "S", replace(schedule, schedules=rules) if isinstance(schedule, Union) else rules[0]
    )


def _rules_of(schedule: object) -> list[Any]:
    return list(schedule.schedules) if isinstance(schedule, Union) else [schedule]


def _lacks_zone(rule: object) -> bool:
    # The default equals "UTC".
    # Only `is` tells it from a "UTC" that the user wrote, which must stay.
    return isinstance(rule, Cron | CronRule) and rule.time_zone is UNSTATED_ZONE


def _needs_zone(schedule: object) -> bool:
    """Return whether a cron rule states no zone, and would run at other times in another one."""
    has_exclusions = isinstance(schedule, Recurring) and bool(schedule.exclude)
    unstated = filter(_lacks_zone, _rules_of(schedule))
    return any(has_exclusions or _depends_on_zone(rule.expression) for rule in unstated)


def warn_of_machine_zone(schedule: object, task: Any) -> None:
    """Log once that a schedule from `in_zone_of` runs in UTC, if this machine's clock does not.

    Call it where a schedule is sent. A program that only imports the task has no use for it.
    """
    if is_local_time_utc() or not _needs_zone(schedule):
        return
    if django_project.loaded_settings() is not None:  # Django has set this process's zone
        return
    zone = local_time_zone()
    if zone is None or not _differs_from_utc(zone):
        zone = "AREA/CITY"
    if zone in _reported_zones:
        return
    _reported_zones.add(zone)
    remedy = f"Cron(..., {zone!r})" if task.app is None else f"App(..., time_zone={zone!r})"
    logging.getLogger("timeball.client").warning(
        "task %r: a cron schedule without a time zone runs in UTC, and not in this machine's "
        "zone; write %s, or 'UTC' in its place to keep the times",
        task.name,
        remedy,
    )


def _warn_of_elapsed_days(every: Every, app_zone: str | None, task: str) -> None:
    first = counted_from(every)
    length = every.interval_ms
    if first is None or getattr(every, "after_end", False):
        return
    is_days = isinstance(length, int | timedelta) and not duration_ms(length, "") % DAY_MS
    zone = getattr(first.tzinfo, "key", app_zone)
    if length and is_days and (slip := slipping_time(every, zone)):
        warn_of_mistake(
            f"task {task!r}: Every {slip}; pass it time_zone={zone!r} to keep the time of day, or "
            "time_zone='UTC' to keep these times",
            kind="elapsed days",
            category=ScheduleWarning,
        )


def _depends_on_zone(expression: object) -> bool:
    """One that runs in every hour of every day does not."""
    fields = str(expression).lower().split()
    return fields != ["@hourly"] and not {"*", "?", "*/1"}.issuperset(fields[-4:])


def _warn_of_django_zone(task: str, *, has_app: bool) -> None:
    zone = django_project.time_zone()
    if zone is None or zone in _reported_zones or not _differs_from_utc(zone):
        return
    _reported_zones.add(zone)
    remedy = (
        "App(..., time_zone=settings.TIME_ZONE)" if has_app else "Cron(..., settings.TIME_ZONE)"
    )
    warn_of_mistake(
        f"task {task!r}: a cron schedule without a time zone runs in UTC, and not in Django's "
        f"TIME_ZONE, {zone!r}; write {remedy}, or 'UTC' in its place to keep the times"
    )


def _differs_from_utc(zone: str) -> bool:
    with suppress(OSError, ValueError, ZoneInfoNotFoundError):
        # A zone such as Europe/London equals UTC for only half of the year.
        return any(datetime(2026, x, 1, tzinfo=ZoneInfo(zone)).utcoffset() for x in (1, 7))
    return False
