"""Finds valid cron expressions whose days are probably not those that their author means."""

from functools import lru_cache

from timeball.client.cron.days import MONTHS, WEEKDAYS
from timeball.client.cron.errors import TimetableError
from timeball.client.cron.parser import CronFields, parse_fields

_SHORTEST = (31, 28, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)
"""The fewest days that each month has."""


@lru_cache(maxsize=1024)
def surprising_days(expression: str) -> str:
    """Return a warning with its remedy; "" if there is none, or the expression is not readable."""
    # `cron_dialects` has not rewritten this text, and the parser takes only short weekday names.
    *others, weekdays = expression.split() or [""]
    try:
        fields = parse_fields(" ".join([*others, _short_names(weekdays)]), second="0")
    except TimetableError:
        return ""
    if len(others) < 4:  # a nickname
        return ""
    if fields.both_days:
        return _short_months(fields, others[-2].split(","))
    return _either_day(fields, others)


def nth_weekdays(days: set[int] | frozenset[int], weekdays: set[int] | frozenset[int]) -> str:
    """Return the day-of-week field for the weekdays among these days of a month; "" if none can.

    The days 1 to 7 and Tuesday give `tue#1`.
    """
    weeks = {(day + 6) // 7 for day in days}
    if days != {day for day in range(1, 32) if (day + 6) // 7 in weeks}:
        return ""
    return ",".join(f"{_name(day)}#{week}" for day in sorted(weekdays) for week in sorted(weeks))


def _either_day(fields: CronFields, others: list[str]) -> str:
    """Warn of a week of the month with a weekday, which Celery and systemd read as "and"."""
    days = fields.days_of_month.numbers
    weekdays = fields.days_of_week.numbers
    has_week = any(days.issuperset(range(day, day + 7)) for day in days)
    if not has_week or len(weekdays) in (0, 7):
        return ""
    field = "" if len(days) == 31 else nth_weekdays(days, weekdays)
    # Such a range is the usual attempt at "the last week", which only `L` gets
    # right in every month.
    if 22 <= min(days) <= 25 and days == {*range(min(days), 32)}:
        field = ",".join(f"{_name(day)}L" for day in sorted(weekdays))
    meant = " ".join([*others[:-2], "*", others[-1], field])
    return (
        f"as in cron, either day field is enough, so this runs on all the days {others[-2]}"
        " and also on that day of every week; "
        + (f"for only that weekday among them, use {meant!r}" if field else _NTH_EXAMPLES)
    )


_NTH_EXAMPLES = "use * as the day of month, with a weekday such as tue, tue#1 (the first) or tueL"


def _short_months(fields: CronFields, items: list[str]) -> str:
    """Warn of a day that is named alone, and that some of the months lack."""
    days = fields.days_of_month
    # With day 28 or `L`, no month is left out. With a single month, the day was chosen for it.
    if 28 in days.numbers or days.before_last or len(fields.months) == 1:
        return ""
    day = max((int(item) for item in items if item.isdigit()), default=0)
    skipped = [MONTHS[month - 1] for month in fields.months if _SHORTEST[month - 1] < day]
    if not skipped:
        return ""
    return (
        f"a month without day {day} is skipped: {', '.join(skipped)}"
        f"{', except in leap years' if day == 29 else ''}. To use the last day of such a month, "
        "use Every(months=1, start=..., time_zone=...); for the last day of every month, use L"
    )


def _name(weekday: int) -> str:
    return WEEKDAYS[weekday % 7][:3].lower()


def _short_names(weekdays: str) -> str:
    for name in WEEKDAYS:
        weekdays = weekdays.lower().replace(name.lower(), name[:3].lower())
    return weekdays
