"""Spells an iCalendar recurrence rule (RRULE, RFC 5545) as a schedule, for an error message."""

import re

from timeball.client.cron.days import WEEKDAYS
from timeball.client.cron.errors import TimetableError
from timeball.client.cron.parser import parse_fields

_UNITS = {
    "SECONDLY": "seconds",
    "MINUTELY": "minutes",
    "HOURLY": "hours",
    "DAILY": "days",
    "WEEKLY": "weeks",
    "MONTHLY": "months",
    "YEARLY": "months",
}
_SHORT = ("SECONDLY", "MINUTELY", "HOURLY")
_WEEKDAYS = {name[:2].upper(): name[:3].lower() for name in WEEKDAYS}
_WORKDAYS = "MO,TU,WE,TH,FR"
_BY_START = {"BYHOUR", "BYMINUTE", "BYSECOND"}
_ALSO_BY_START = {
    "WEEKLY": {"BYDAY"},
    "MONTHLY": {"BYMONTHDAY"},
    "YEARLY": {"BYMONTH", "BYMONTHDAY"},
}
"""By frequency, the parts that an interval's start can stand for, if each has one value."""


def rrule_hint(text: str) -> str:
    """Say that a text is an RRULE, and what to write instead; "" if it is none."""
    found = re.search(r"(?:\w+=[^;\s]+;)*FREQ=\S+", text.upper())
    if found is None:
        return ""
    parts = dict(part.partition("=")[::2] for part in found[0].split(";") if part)
    start = re.search(r"DTSTART\S*:\d{8}T(\d\d)(\d\d)", text.upper())
    try:
        spelling = _spelling(parts, (start[1], start[2]) if start else ("0", "0"))
    except KeyError, ValueError, TimetableError:
        spelling = ""
    remedy = f"use {spelling}" if spelling else "this one has no equivalent Every or Cron"
    return f"this is an iCalendar RRULE, which Timeball does not read; {remedy}"


def _spelling(parts: dict[str, str], time: tuple[str, str]) -> str:
    frequency = parts["FREQ"]
    count = int(parts.get("INTERVAL", "1"))
    by = {name: value for name, value in parts.items() if name.startswith("BY")}
    bounds = f", max_runs={int(parts['COUNT'])}" if "COUNT" in parts else ""
    bounds += ", until=..." if "UNTIL" in parts else ""
    # Cron cannot skip periods, so a rule with an INTERVAL must become an `Every`.
    if by and count == 1:
        return f"Cron({_expression(frequency, by, time)!r}, time_zone=...{bounds})"
    unit = _UNITS[frequency]
    if frequency in _SHORT:
        return "" if by else f"Every(timedelta({unit}={count}){bounds})"
    are_single = all(re.fullmatch(r"\d+|[A-Z]{2}", value) for value in by.values())
    if not (are_single and by.keys() <= _BY_START | _ALSO_BY_START.get(frequency, set())):
        return ""
    count *= 12 if frequency == "YEARLY" else 1
    length = f"months={count}" if unit == "months" else f"timedelta({unit}={count})"
    return f"Every({length}, start=..., time_zone=...{bounds}), with the first time as its start"


def _expression(frequency: str, by: dict[str, str], time: tuple[str, str]) -> str:
    """Raises KeyError, ValueError or TimetableError if cron cannot express the rule."""
    second = by.pop("BYSECOND", "*" if frequency == "SECONDLY" else "0")
    minute = by.pop("BYMINUTE", "*" if frequency in _SHORT[:2] else str(int(time[1])))
    hour = by.pop("BYHOUR", "*" if frequency in _SHORT else str(int(time[0])))
    month = by.pop("BYMONTH", "*")
    day, weekday = _days(frequency, by, month)
    expression = f"{second} {minute} {hour} {day} {month} {weekday}".removeprefix("0 ")
    # A hint must not recommend an expression that is refused too.
    parse_fields(expression, second="0")
    # Each part that cron expresses has been removed. Ignoring the others would change the times.
    if by:
        raise ValueError(by)
    return expression


def _day_of_month(day: int) -> str:
    """Spell a BYMONTHDAY for cron. -1 is the last day (`L`), so -2 is `L-1`."""
    if day > 0:
        return str(day)
    return "L" if day == -1 else f"L{day + 1}"


def _days(frequency: str, by: dict[str, str], month: str) -> tuple[str, str]:
    """Return both day fields, and remove the parts that they express from `by`."""
    is_monthly = frequency == "MONTHLY" or (frequency == "YEARLY" and month != "*")
    if "BYDAY" not in by:
        if "BYMONTHDAY" not in by and frequency not in (*_SHORT, "DAILY"):
            raise ValueError("the day is that of DTSTART")
        days = map(int, by.pop("BYMONTHDAY").split(",")) if "BYMONTHDAY" in by else ()
        return ",".join(map(_day_of_month, days)) or "*", "*"
    weekdays = by.pop("BYDAY")
    if frequency == "MONTHLY" and "BYSETPOS" in by:
        position = by.pop("BYSETPOS")
        if weekdays == _WORKDAYS:
            return {"1": "1W", "-1": "LW"}[position], "*"
        if "," in weekdays:
            raise ValueError(weekdays)
        weekdays = position + weekdays
    fields = []
    for item in weekdays.split(","):
        nth = int(item[:-2] or 0)
        # In other frequencies the number counts within the year, which `#` cannot express.
        if nth and not is_monthly:
            raise ValueError(item)
        fields.append(_WEEKDAYS[item[-2:]] + {0: "", -1: "L"}.get(nth, f"#{nth}"))
    return "*", ",".join(fields)
