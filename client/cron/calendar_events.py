"""Spells a systemd calendar event (`OnCalendar=`) as cron, for the error that rejects it."""

import re

from timeball.client.cron.errors import TimetableError
from timeball.client.cron.parser import parse_fields

_PART = r"[0-9*][0-9*,./]*"
_DAY = r"(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*"
_EVENT = re.compile(
    rf"(?:(?P<weekdays>{_DAY}(?:(?:,|\.\.|-){_DAY})*)(?: |, ?))?"
    rf"(?:(?:(?P<year>{_PART})-)?(?P<month>{_PART})(?P<mark>[-~])(?P<day>{_PART}) )?"
    rf"(?:(?P<hour>{_PART}):(?P<minute>{_PART})(?::(?P<second>{_PART}))? )?"
    r"(?:(?P<zone>[a-z][\w/+-]*) )?",
    re.IGNORECASE,
)
_SHORTHANDS = {"minutely": "*:*", "quarterly": "*-1,4,7,10-1", "semiannually": "*-1,7-1"}
_WEEKS = {f"{7 * week - 6}-{7 * week}": f"#{week}" for week in range(1, 5)}


def calendar_event_hint(text: str) -> str:
    """Name the dialect and give the equivalent; empty if the text is no calendar event."""
    text = text.removeprefix("OnCalendar=")
    # The added space lets each optional part of the pattern end in one, including the last.
    event = _EVENT.fullmatch(f"{_SHORTHANDS.get(text.lower(), text)} ")
    # Every part is optional, so the pattern also matches a single word, which proves nothing.
    if event is not None and (event["hour"] or event["year"]):
        remedy = _equivalent(event)
    elif len(text.split()) <= 4 and re.search(r"[0-9*]:[0-9]", text):
        remedy = ""
    else:
        return ""
    return "this looks like a systemd OnCalendar expression; " + (
        remedy
        or "no equivalent is known, so write five fields (minute hour day-of-month month "
        "day-of-week), such as '30 9 * * mon-fri'"
    )


def _equivalent(event: re.Match[str]) -> str:
    second, minute, hour = (_field(event[name] or "0") for name in ("second", "minute", "hour"))
    day, month, weekdays = (_field(event[name] or "*") for name in ("day", "month", "weekdays"))
    if event["mark"] == "~":  # counts from the end of the month
        if day != "1":
            return ""
        day = "L"
    if "*" not in (day, weekdays):  # systemd requires both, and cron either
        if day not in _WEEKS or not weekdays.isalpha():
            return ""
        weekdays += _WEEKS[day]
        day = "*"
    expression = f"{minute} {hour} {day} {month} {weekdays}"
    if second != "0":
        expression = f"{second} {expression}"
    # A hint must not recommend an expression that is refused too.
    try:
        parse_fields(expression, second="0")
    except TimetableError:
        return ""
    zone = f" with the time_zone {event['zone']!r}" if event["zone"] else ""
    year = event["year"] or "*"
    bounds = "" if year == "*" else f", and limit it to {year} with start and until"
    return f"use {expression!r}{zone}{bounds}"


def _field(part: str) -> str:
    short = re.sub(r"(?<=[a-z]{3})[a-z]+|\b0+(?=[0-9])", "", part.lower())
    # systemd's week ends on Sunday. To cron `sun` is 0, so `sat-sun` would run backwards.
    return short.replace("..", "-").replace("-sun", "-7")
