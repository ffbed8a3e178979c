"""Finds input that is valid but probably does not mean what its author intends.

Nodes put these warnings in their responses. The client runs the same checks before it sends.
"""

from __future__ import annotations

import re
from datetime import UTC, datetime

from timeball.client.messages.base import Request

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
    found: list[str] = []
    for name in request.__struct_fields__:
        if name not in INSTANT_FIELDS and name not in SCHEDULE_FIELDS and name != "expression":
            continue
        value = getattr(request, name)
        for index, item in enumerate(value if isinstance(value, list) else [value]):
            field = f"{prefix}{name}[{index}]" if isinstance(value, list) else prefix + name
            if isinstance(item, Request):
                found += warnings_for(item, f"{field}.")
            elif (isinstance(item, int) and (hint := epoch_seconds_hint(item))) or (
                name == "expression" and (hint := expression_hint(item, field))
            ):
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
