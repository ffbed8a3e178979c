"""Chooses the time zone of a schedule that names none: that of its start, or else a default."""

from datetime import datetime, timedelta
from typing import Any, cast

from msgspec.structs import asdict, replace

from timeball.client.messages import Cron, CronRule, Every, Interval, Recurring, Union
from timeball.client.messages.schedules import DAY_MS, UNSTATED_ZONE, time_zone_of
from timeball.client.messages.warnings import loses_time_of_day


def with_zone[S](schedule: S, default: str | None) -> S:
    """Return a schedule whose rules and exclusions have their zone. Other values stay as they are.

    What has no zone afterwards runs in UTC.
    """
    if not isinstance(schedule, Recurring):
        return schedule
    zone = _zone_of_start(schedule) or default
    if zone is None:
        return schedule
    zoned: Any = schedule
    if isinstance(schedule, Every):
        zoned = _in_calendar(schedule, zone)
    elif isinstance(schedule, Union):
        zoned = replace(schedule, schedules=[_in_zone(rule, zone) for rule in schedule.schedules])
    else:
        zoned = _in_zone(schedule, zone)
    # Exclusions, such as quiet hours, have the zone of their schedule if that has one.
    if zoned.exclude and not time_zone_of(zoned):
        exclude = [
            replace(each, time_zone=zone) if getattr(each, "time_zone", "") is None else each
            for each in zoned.exclude
        ]
        zoned = replace(zoned, exclude=exclude)
    return cast(S, zoned)


def lacks_zone(rule: object) -> bool:
    """Return whether a value is a cron rule that states no zone."""
    # The default equals "UTC". Only `is` tells it from a "UTC" that the user wrote.
    return isinstance(rule, Cron | CronRule) and rule.time_zone is UNSTATED_ZONE


def _zone_of_start(schedule: Recurring) -> str | None:
    first: object = getattr(schedule, "anchor", None) or schedule.start
    zone = first.tzinfo if isinstance(first, datetime) else None
    # `ZoneInfo` has its name in `key`, and pytz in `zone`. A fixed offset has no name.
    name: str | None = getattr(zone, "key", getattr(zone, "zone", None))
    # A cron expression has its own times of day. A start in UTC, as databases give, only bounds it.
    return None if name == "UTC" and not isinstance(schedule, Every) else name


def _in_zone(rule: Any, zone: str) -> Any:
    return replace(rule, time_zone=zone) if lacks_zone(rule) else rule


def _in_calendar(every: Every, zone: str) -> Every:
    """Count months in the zone, and whole days if their start would lose its time of day."""
    if time_zone_of(every) or getattr(every, "after_end", False):
        return every
    if not getattr(every, "months", 0):
        length: object = every.interval_ms
        if isinstance(length, timedelta):
            length = length / timedelta(milliseconds=1)
        is_days = isinstance(length, int | float) and length > 0 and length % DAY_MS == 0
        if not (is_days and loses_time_of_day(every, zone)):
            return every
    return cast(Every, Interval(**asdict(every) | {"time_zone": zone}))
