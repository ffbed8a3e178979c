"""Describes a cron expression in English.

The text is built from the parsed values, so it says what runs, also where the expression misleads:
`*/45` is minutes 0 and 45, and two restricted day fields are alternatives.
"""

from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from itertools import groupby, product

from timeball.client.cron.days import MONTHS, WEEKDAYS, DaysOfMonth, DaysOfWeek
from timeball.client.cron.parser import CronFields, parse_fields

_MAX_TIMES = 6
"""More times of day than this are described by their fields instead of being listed."""
_ORDINALS = ("first", "second", "third", "fourth", "fifth")


@lru_cache(maxsize=4_096)
def describe_expression(expression: str) -> str:
    """Return a phrase such as "at 03:00 on Monday to Friday". Raises `TimetableError`."""
    fields = parse_fields(expression, second="0")
    days = _days(fields)
    if len(fields.months) < len(MONTHS):
        days = f"{days} in {_ranges(fields.months, lambda month: MONTHS[month - 1])}".strip()
    if len(fields.hours) * len(fields.minutes) * len(fields.seconds) > _MAX_TIMES:
        return f"{_repeating_times(fields)} {days}".strip()
    parts = 2 if fields.seconds == (0,) else 3
    times = listed(
        ":".join(f"{part:02}" for part in time[:parts])
        for time in product(fields.hours, fields.minutes, fields.seconds)
    )
    return f"at {times} {days if days.startswith('on') else f'every day {days}'}".strip()


def listed(items: Iterable[str]) -> str:
    """Join items as in "a, b and c"."""
    *first, last = items
    return f"{', '.join(first)} and {last}" if first else last


def _repeating_times(fields: CronFields) -> str:
    units = [("second", fields.seconds, 60), ("minute", fields.minutes, 60)]
    if fields.seconds == (0,):
        del units[0]
        if fields.minutes == (0,):
            # The last run of such a range is on the hour, so the range must not end in ":59".
            return _every("hour", fields.hours, 24) or f"every hour {_hours(fields.hours, 0)}"
    unit, values, size = units[0]
    every = _every(unit, values, size)
    text = every or f"at {_numbered(unit, values)}"
    for unit, values, size in units[1:]:
        if len(values) < size:
            every = None
            text += f" of {_numbered(unit, values)}"
        elif not every:
            every = f"every {unit}"
            text += f" of {every}"
    if len(fields.hours) < 24:
        return f"{text} {_hours(fields.hours, 59)}"
    return text if every else f"{text} of every hour"


def _every(unit: str, values: Sequence[int], size: int) -> str | None:
    """Describe values that start at 0 and are evenly spaced, also across the end of the field."""
    step, rest = divmod(size, len(values))
    # A single value is no repetition: minute 0 reads better than "every 60 minutes".
    if rest or step == size or list(values) != list(range(0, size, step)):
        return None
    return f"every {unit}" if step == 1 else f"every {step} {unit}s"


def _hours(hours: Sequence[int], last_minute: int) -> str:
    runs = _runs(hours)
    if len(runs) > 2:
        return f"in {_numbered('hour', hours)}"
    return listed(f"from {run[0]:02}:00 to {run[-1]:02}:{last_minute:02}" for run in runs)


def _numbered(unit: str, values: Sequence[int]) -> str:
    plural = "s" if len(values) > 1 else ""
    return f"{unit}{plural} {_ranges(values, str)}"


def _days(fields: CronFields) -> str:
    """Describe both day fields; "" if every day matches."""
    of_month = _days_of_month(fields.days_of_month)
    of_week = _days_of_week(fields.days_of_week)
    if of_month and of_week:
        return f"on {of_month}{' if it is' if fields.both_days else ', and also on'} {of_week}"
    only = of_month or of_week
    # If either field suffices and one has every day, as in `0 9 1-31 * 1`, the job runs daily.
    return f"on {only}" if only and fields.both_days else ""


def _days_of_month(days: DaysOfMonth) -> str:
    if len(days.numbers) == 31:
        return ""
    parts = [_numbered("day", sorted(days.numbers))] if days.numbers else []
    parts += [f"the weekday nearest day {day}" for day in sorted(days.nearest)]
    parts += [
        f"the day {before} before the last" if before else "the last day"
        for before in sorted(days.before_last, reverse=True)
    ]
    if days.last_workday:
        parts.append("the last weekday")
    return f"{listed(parts)} of the month"


def _days_of_week(days: DaysOfWeek) -> str:
    if len(days.numbers) == len(WEEKDAYS):
        return ""
    parts = []
    if days.numbers:
        # Cron counts Sunday as 0. As 7 it follows Saturday, so that "Friday to Sunday" is one
        # range.
        from_monday = sorted(day or 7 for day in days.numbers)
        parts.append(_ranges(from_monday, lambda day: WEEKDAYS[day % 7]))
    counted = [f"the {_ORDINALS[nth - 1]} {WEEKDAYS[day]}" for day, nth in sorted(days.nth)]
    counted += [f"the last {WEEKDAYS[day]}" for day in sorted(days.last)]
    if counted:
        parts.append(f"{listed(counted)} of the month")
    return listed(parts)


def _ranges(values: Sequence[int], name: Callable[[int], str]) -> str:
    """List sorted values, with three or more consecutive ones as "a to b"."""
    items: list[str] = []
    for run in _runs(values):
        items += [f"{name(run[0])} to {name(run[-1])}"] if len(run) > 2 else map(name, run)
    return listed(items)


def _runs(values: Sequence[int]) -> list[list[int]]:
    # Consecutive values have the same difference from their positions.
    grouped = groupby(enumerate(values), key=lambda pair: pair[1] - pair[0])
    return [[value for _, value in run] for _, run in grouped]
