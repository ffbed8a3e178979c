"""Strict parser for cron expressions: text in, the values of each field out.

Syntax that cron implementations interpret differently (wrapped ranges, steps that select one value,
a bare `L` as a weekday, `L5`) is rejected with a hint. Every error names the field. This is the
syntax stored in the log. Requests may use more spellings, which `definitions/cron_dialects.py`
rewrites first.
"""

from typing import Final, NamedTuple

from timeball.client.cron.days import MONTHS, WEEKDAYS, CronDays, DaysOfMonth, DaysOfWeek
from timeball.client.cron.errors import TimetableError

MAX_EXPRESSION_LENGTH: Final = 256
_MAX_QUOTED: Final = 20

_NUMBERS: Final = "*, n, a-b, */n, a/n, a-b/n or a comma-separated list of these"

NICKNAMES: Final = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
_NOT_NICKNAMES: Final = {
    "@reboot": "not supported; to run a job once, create it without a schedule",
    "@every": "not supported in cron expressions; use a schedule of type every with interval_ms",
}


class _Field(NamedTuple):
    name: str
    low: int
    high: int
    names: tuple[str, ...] = ()
    syntax: str = _NUMBERS


_MONTHS: Final = tuple(name[:3].lower() for name in MONTHS)
_WEEKDAYS: Final = tuple(name[:3].lower() for name in WEEKDAYS)

_SECOND: Final = _Field("second", 0, 59)
_MINUTE: Final = _Field("minute", 0, 59)
_HOUR: Final = _Field("hour", 0, 23)
_DAY_OF_MONTH: Final = _Field("day of month", 1, 31, syntax=f"?, L, LW, L-n, nW, {_NUMBERS}")
_MONTH: Final = _Field("month", 1, 12, _MONTHS, f"names such as jan, {_NUMBERS}")
_DAY_OF_WEEK: Final = _Field(
    "day of week", 0, 7, _WEEKDAYS, f"names such as mon, ?, n#k, nL, {_NUMBERS}"
)


class CronFields(NamedTuple):
    """The parsed fields of an expression. Numeric fields are sorted tuples."""

    seconds: tuple[int, ...]
    minutes: tuple[int, ...]
    hours: tuple[int, ...]
    days_of_month: DaysOfMonth
    months: tuple[int, ...]
    days_of_week: DaysOfWeek
    both_days: bool
    """Whether a day must match both day fields: one of them begins with `*` or is `?`. Otherwise
    either field suffices, as in Vixie cron."""
    is_wildcard: bool
    """Whether second, minute or hour begins with `*`."""


def expression_error(detail: str) -> TimetableError:
    """Return the error for an invalid expression. `detail` gives the problem and the remedy."""
    return TimetableError("expression", detail)


def parse_fields(text: str, *, second: str) -> CronFields:
    """Parse an expression. `second` is the seconds field to use if there are only five fields.

    Raises `TimetableError` if the expression is invalid.
    """
    if len(text) > MAX_EXPRESSION_LENGTH:
        raise expression_error(f"longer than {MAX_EXPRESSION_LENGTH} characters")
    if not text.isascii() or not text.replace("\t", " ").isprintable():
        raise expression_error("only printable ASCII characters are allowed")
    fields = text.split()
    if fields and fields[0].startswith("@"):
        fields = _nickname(fields[0].lower(), alone=len(fields) == 1).split()
    if len(fields) not in (5, 6):
        raise expression_error(
            f"has {len(fields)} fields; expected five (minute hour day-of-month month "
            "day-of-week), or six with the seconds first"
        )
    if len(fields) == 5:
        # A schedule passes "0". An exclusion window passes "*", so that it covers whole minutes.
        fields.insert(0, second)
    return CronFields(
        seconds=_numbers(_SECOND, fields[0]),
        minutes=_numbers(_MINUTE, fields[1]),
        hours=_numbers(_HOUR, fields[2]),
        days_of_month=_days_of_month(fields[3]),
        months=_numbers(_MONTH, fields[4]),
        days_of_week=_days_of_week(fields[5]),
        # `?` counts as `*`, or Quartz's form of "Mondays", `0 0 ? * mon`, would match every day.
        both_days=any(field.startswith(("*", "?")) for field in (fields[3], fields[5])),
        # When the clocks change, a wildcard expression follows them. Any other names fixed times of
        # day, which are neither dropped nor repeated.
        is_wildcard=any(field.startswith("*") for field in fields[:3]),
    )


def matching_days(fields: CronFields) -> CronDays:
    """Return the days that an expression matches. Raises `TimetableError` if there are none."""
    days = CronDays(fields.months, fields.days_of_month, fields.days_of_week, both=fields.both_days)
    # This is decided at creation, because a search for the next time would run to the last year.
    if days.is_empty():
        raise expression_error(
            "day of month: never matches: none of the selected months has such a day"
            + (" on a selected day of the week" if fields.both_days else "")
            + ". To start a job only by hand, enqueue it without a schedule, or pause any schedule"
            " and use `timeball schedule trigger`"
        )
    return days


def _nickname(name: str, *, alone: bool) -> str:
    if name in _NOT_NICKNAMES:
        raise expression_error(f"{name}: {_NOT_NICKNAMES[name]}")
    if name not in NICKNAMES:
        raise expression_error(f"{_quoted(name)} is not one of {' '.join(NICKNAMES)}")
    if not alone:
        raise expression_error(f"{name} cannot be combined with other fields")
    return NICKNAMES[name]


def _numbers(field: _Field, text: str) -> tuple[int, ...]:
    values: set[int] = set()
    for item in text.split(","):
        values.update(_span(field, item))
    return tuple(sorted(values))


def _days_of_month(text: str) -> DaysOfMonth:
    field = _DAY_OF_MONTH
    numbers: set[int] = set()
    before_last: set[int] = set()
    nearest: set[int] = set()
    last_workday = False
    for item in _all_if_any(text).split(","):
        mark = item.upper()
        if mark == "L":
            before_last.add(0)
        elif mark == "LW":
            last_workday = True
        elif mark.startswith("L-"):
            hint = "L-n means n days before the last day of the month; n must be 1 to 30"
            before_last.add(_digits(field, item, item[2:], 1, 30, hint))
        elif mark.endswith("W"):
            hint = "use nW (n from 1 to 31) for the weekday nearest day n, or LW for the last one"
            nearest.add(_digits(field, item, item[:-1], 1, 31, hint))
        else:
            numbers.update(_span(field, item))
    return DaysOfMonth(frozenset(numbers), frozenset(before_last), frozenset(nearest), last_workday)


def _days_of_week(text: str) -> DaysOfWeek:
    """Parse the field. Both 0 and 7 are Sunday, hence each `% 7`."""
    field = _DAY_OF_WEEK
    numbers: set[int] = set()
    nth: set[tuple[int, int]] = set()
    last: set[int] = set()
    for item in _all_if_any(text).split(","):
        day, hash_, place = item.partition("#")
        if hash_:
            hint = "use n#k (k from 1 to 5) for the k-th weekday n of a month, or nL for the last"
            nth.add((_value(field, day) % 7, _digits(field, item, place, 1, 5, hint)))
        elif item[:1] in ("L", "l"):
            raise _item_error(field, item, "for the last weekday n of a month use nL, as in 5L")
        elif item[-1:] in ("L", "l"):
            last.add(_value(field, item[:-1]) % 7)
        else:
            numbers.update(day % 7 for day in _span(field, item))
    return DaysOfWeek(frozenset(numbers), frozenset(nth), frozenset(last))


def _all_if_any(text: str) -> str:
    """Translate Quartz's `?` (any day) to `*`."""
    return "*" if text == "?" else text


def _span(field: _Field, item: str) -> range:
    """Parse `*`, a value or a range, with or without a step."""
    if not item:
        raise expression_error(f"{field.name}: empty list item; remove the extra comma")
    span, slash, step_text = item.partition("/")
    if span == "*":
        low = field.low
        high = field.high
    else:
        first, dash, last = span.partition("-")
        low = _value(field, first)
        if dash:
            high = _value(field, last)
        elif slash:  # `a/n` runs from a to the end of the field
            high = field.high
        else:
            high = low
        if low > high:
            raise expression_error(
                f"{field.name}: the range {span} runs backwards; split it into "
                f"{first}-{field.high} and {field.low}-{last}"
            )
    if not slash:
        return range(low, high + 1)
    step = _number(field, step_text)
    # A longer step would select only the first value: `*/90` does not mean every 90 minutes.
    if not 1 <= step <= max(1, high - low):
        raise expression_error(
            f"{field.name}: the step of {item} is out of range; "
            f"it must be 1 to {max(1, high - low)}; "
            "for longer intervals use a schedule of type every"
        )
    return range(low, high + 1, step)


def _value(field: _Field, text: str) -> int:
    name = text.lower()
    if name in field.names:
        return field.names.index(name) + field.low
    value = _number(field, text)
    if not field.low <= value <= field.high:
        raise expression_error(f"{field.name}: {value} is not within {field.low}-{field.high}")
    return value


def _number(field: _Field, text: str) -> int:
    if _is_number(text):
        return int(text)
    if text == "?":
        hint = "? is only allowed as the whole day-of-month or day-of-week field; use * instead"
        raise _item_error(field, text, hint)
    raise expression_error(f"{field.name}: {_quoted(text)} is not a number; use {field.syntax}")


def _digits(field: _Field, item: str, text: str, low: int, high: int, hint: str) -> int:
    """Parse the number in a day modifier, such as the 15 of 15W."""
    if not (_is_number(text) and low <= int(text) <= high):
        raise _item_error(field, item, hint)
    return int(text)


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 2


def _item_error(field: _Field, item: str, hint: str) -> TimetableError:
    return expression_error(f"{field.name}: {_quoted(item)}: {hint}")


def _quoted(text: str) -> str:
    return repr(text[:_MAX_QUOTED])
