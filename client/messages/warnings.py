"""Finds input that is valid but probably does not mean what its author intends.

Nodes put these warnings in their responses. The client runs the same checks before it sends.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

from timeball.client.messages.base import Request
from timeball.client.messages.schedules import Every, Interval

# The client also converts the datetimes in these fields (`definitions/times.py`).
INSTANT_FIELDS = frozenset(
    {"time", "times", "start", "until", "anchor", "after", "expires_at"}
    | {f"{what}_{side}" for what in ("created", "due", "died") for side in ("after", "before")}
    | {"before", "finished_after", "finished_before"}
)
"""Fields and query parameters that hold timestamps."""
SCHEDULE_FIELDS = frozenset({"schedule", "schedules", "exclude"})
"""Fields that hold schedules or their parts."""
EPOCH_SECONDS = range(946_684_800, 10**11)
"""As milliseconds these numbers are dates in 1970 to 1973; as seconds, in 2000 or later."""

_DAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
_DAY_NUMBER = re.compile(r"(?<![#/0-9])[0-9]+")


def warnings_for(request: Request, prefix: str = "") -> list[str]:
    """Return the warnings about a request, each as ``field: what is suspicious``."""
    hint = month_day_hint(request)
    found = [prefix + hint] if hint else []
    for name in request.__struct_fields__:
        if name not in INSTANT_FIELDS and name not in SCHEDULE_FIELDS and name != "expression":
            continue
        value = getattr(request, name)
        for index, item in enumerate(value if isinstance(value, list) else [value]):
            field = f"{prefix}{name}[{index}]" if isinstance(value, list) else prefix + name
            if isinstance(item, Request):
                found += warnings_for(item, f"{field}.")
                continue
            hint = epoch_seconds_hint(item) if isinstance(item, int) else ""
            if not hint and name == "expression":
                hint = expression_hint(item, field)
            if hint:
                found.append(f"{field}: {hint}")
    return found


def epoch_seconds_hint(number: float) -> str:
    """Return a warning if a timestamp is plausible only as epoch seconds, else ""."""
    if not EPOCH_SECONDS.start <= number < EPOCH_SECONDS.stop:
        return ""
    read, meant = (datetime.fromtimestamp(seconds, UTC) for seconds in (number / 1000, number))
    return (
        f"{number} looks like epoch seconds, but timestamps are epoch milliseconds, so it means "
        f"{read:%Y-%m-%d}; for {meant:%Y-%m-%dT%H:%M:%SZ} use {round(number * 1000)}"
    )


def counted_from(every: Every) -> datetime | None:
    """Return an interval's `anchor`, or else its `start`, with the offset that it was given in."""
    first: object = every.anchor or every.start
    with suppress(ValueError, OverflowError, OSError):  # the node explains what is invalid
        if isinstance(first, str):
            first = datetime.fromisoformat(first)
        elif isinstance(first, int):
            first = datetime.fromtimestamp(first / 1000, UTC)
        if isinstance(first, datetime) and first.tzinfo is not None:
            # This overflows at the ends of the calendar, and the callers convert without a guard.
            first.astimezone(UTC)
            return first
    return None


def month_day_hint(schedule: object) -> str:
    """Return a warning, with its field, if months count from another day than the given one."""
    if not isinstance(schedule, Interval) or not schedule.months or schedule.time_zone:
        return ""
    first = counted_from(schedule)
    if first is None or (day := first.astimezone(UTC).day) == first.day:
        return ""
    return (
        f"{'anchor' if schedule.anchor else 'start'}: months count in UTC, where this is day {day} "
        f"and not day {first.day}; to keep the day, add a time_zone such as 'Europe/Berlin'"
    )


def slipping_time(every: Every, zone: str | None) -> str:
    """Say how an interval of elapsed days loses its time of day in a zone; "" if it does not.

    A start with seconds is a reading of the clock, and no time of day that someone chose.
    """
    first = counted_from(every)
    if first is not None and zone and not (first.second or first.microsecond):
        with suppress(KeyError, OSError, OverflowError, TypeError, ValueError):  # an unknown zone
            days = (first.astimezone(UTC) + timedelta(each) for each in range(0, 366, 28))
            was, *others = dict.fromkeys(f"{day.astimezone(ZoneInfo(zone)):%H:%M}" for day in days)
            if others:
                return f"counts elapsed time, so clock changes in {zone} move {was} to {others[0]}"
    return ""


def expression_hint(expression: str, field: str) -> str:
    """Return a warning about the cron expression in `field`, or "". An exclusion skips no run."""
    from timeball.client.cron.surprises import surprising_days

    return quartz_hint(expression) or ("" if "exclude[" in field else surprising_days(expression))


def quartz_hint(expression: str) -> str:
    """Explain an expression that looks like Quartz's and means other days there; else empty.

    It looks like Quartz's if its day of month is `?`, or if it has six fields and `#` or `L`.
    """
    fields = expression.split()
    if len(fields) not in (5, 6):
        return ""
    days = fields[-1]
    if fields[-3] != "?" and not (len(fields) == 6 and re.search("[#Ll]", days)):
        return ""
    there = named_days(days, sunday=1)
    if there is None or there == days or days in ("1-7", "1,2,3,4,5,6,7"):
        return ""
    return (
        f"this looks like a Quartz expression, where Sunday is 1 and {days} means {there}; here "
        f"Sunday is 0, so it means {named_days(days, sunday=0)}. Write the days by name"
    )


def named_days(days: str, *, sunday: int) -> str | None:
    """Spell a day-of-week field with names; None if it has a number that the dialect lacks."""
    if any(len(n) > 2 or not sunday <= int(n) <= 7 for n in _DAY_NUMBER.findall(days)):
        return None
    return _DAY_NUMBER.sub(lambda number: _DAYS[(int(number[0]) - sunday) % 7], days)
