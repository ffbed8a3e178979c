"""Rewrites the time fields that cronie, Debian's cron or busybox accept but the cluster rejects.

Everything else is passed on unchanged, also what is invalid: the cluster explains that. A field
gets a warning if it does not mean what it seems to, or had other times under Debian's cron.
"""

import re
import zlib
from typing import NamedTuple

from timeball.client.cron.surprises import nth_weekdays

_ITEM = re.compile(
    r"(?:\*|(?P<low>\w*)~(?P<high>\w*)|(?P<first>\w+)(?:-(?P<last>\w+))?)"
    r"(?:/(?P<step>[0-9]{1,9}))?",
    re.ASCII,
)
"""One item of a field: `*`, a random range `low~high`, a value or a range; and then a step."""
_WITH_JUNK = re.compile(
    r"((?:\*|\w+-\w+)/[0-9]+(?![\w,])|\*(?![/,])|\w+-\w+(?![\w/,#])|\w+(?![\w/,#~-])).+", re.ASCII
)
"""An item that is followed by other characters, which Debian's cron ignores."""
_DAYS_IN_MONTH = (31, 29, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31)


class _Field(NamedTuple):
    name: str
    low: int
    high: int
    names: str = ""

    def value(self, text: str) -> int:
        """Read a number or a name. Raises ValueError."""
        if text.isdecimal():
            value = int(text)
        else:
            value = self.names.split().index(text) + self.low
        if not (self.low <= value <= self.high or (self is _DAY and value == 0)):
            raise ValueError(text)
        return value


_DAY = _Field("day of month", 1, 31)
_MONTH = _Field("month", 1, 12, "jan feb mar apr may jun jul aug sep oct nov dec")
_WEEKDAY = _Field("day of week", 0, 7, "sun mon tue wed thu fri sat")
_FIELDS = (_Field("minute", 0, 59), _Field("hour", 0, 23), _DAY, _MONTH, _WEEKDAY)


class Times(NamedTuple):
    """An expression for the cluster, or None if its times never occur; and the warnings."""

    expression: str | None
    warnings: list[str]


def translate(expression: str, seed: str) -> Times:
    """Translate a lower-case expression. `seed` decides what a random range becomes.

    Raises ValueError if cron would run it, and no expression for the cluster has its times.
    """
    given = expression.split()
    if len(given) != len(_FIELDS):
        return Times(expression, [])
    warnings: list[str] = []
    fields = [_FieldReader(*each, seed, warnings) for each in zip(_FIELDS, given, strict=True)]
    _, _, day, month, weekday = fields
    # As in cron, a day must match both day fields if one of them begins with *, and else either.
    both = "*" in (given[2][0], given[4][0])
    if (both or weekday.text == "?") and _never_occurs(day.values, month.values):
        return Times(None, [f"{expression!r} never occurs, so this line is not carried over"])
    # The field selects no day, as with day 0, so only the weekdays decide.
    if day.values == set():
        day.text = "*"
    elif both and "*" not in (day.text[0], weekday.text[0]) and weekday.text != "?":
        # The cluster would combine these two by "or". It can say "and" only as in `mon#1`.
        nth = nth_weekdays(day.values or set(), {one % 7 for one in weekday.values or ()})
        if not nth:
            raise ValueError(
                f"{expression!r} runs only if day {day.text} is such a weekday, which Timeball "
                "cannot express: run it on those days, and let the command test the weekday"
            )
        day.text = "*"
        weekday.text = nth
        # The rewritten expression has no step in its day field, so that warning no longer applies.
        warnings[:] = [text for text in warnings if not text.startswith(f"{_DAY.name}: */")]
    return Times(" ".join(field.text for field in fields), warnings)


def _never_occurs(days: set[int] | None, months: set[int] | None) -> bool:
    if days is None or months is None:
        return False
    return not any(day <= _DAYS_IN_MONTH[month - 1] for day in days for month in months)


class _FieldReader:
    """One field: `text` is for the cluster; `values` is None if only the cluster can read it."""

    def __init__(self, field: _Field, given: str, seed: str, warnings: list[str]) -> None:
        self._field = field
        self._seed = seed
        self._warnings = warnings
        self.values: set[int] | None = set()
        items = []
        for item in given.split(","):
            if junk := _WITH_JUNK.fullmatch(item):
                self._warn(f"{given} is read only up to {junk[1]}; correct the rest")
            items.append(self._read(junk[1] if junk else item))
            if junk:
                break
        self.text = ",".join(item for item in items if item is not None) or given

    def _warn(self, text: str) -> None:
        self._warnings.append(f"{self._field.name}: {text}")

    def _read(self, item: str) -> str | None:
        """Return an item for the cluster, or None if it selects nothing."""
        try:
            text, values = self._rewrite(item)
        except ValueError:
            if re.fullmatch(r"\w+#[1-5]", item):
                self._warn(f"{item} is one such day a month; Debian's cron ignores the #")
            self.values = None
            return item
        if self.values is not None:
            self.values.update(values)
        return text if values else None

    def _rewrite(self, item: str) -> tuple[str, list[int]]:
        """Return an item for the cluster, and its values. Raises ValueError."""
        field = self._field
        found = _ITEM.fullmatch(item)
        if found is None:
            raise ValueError(item)
        step = int(found["step"] or 1)
        if step == 0:
            raise ValueError(item)
        if found["low"] is not None:
            return self._random(item, found["low"], found["high"], found["step"])
        first = field.value(found["first"]) if found["first"] else field.low
        last = field.value(found["last"]) if found["last"] else first
        if not found["first"] or (found["step"] and not found["last"]):
            last = field.high
        values = [*range(first, last + 1)]
        if first > last:
            self._warn(f"{item} wraps around and will run, although Debian's cron never runs it")
            top, bottom = {_WEEKDAY: (6, 0), _DAY: (31, 0)}.get(field, (field.high, field.low))
            if first > top:  # Sunday as 7, which must not come again as 0
                values = [first, *range(bottom + 1, last + 1)]
            else:
                values = [*range(first, top + 1), *range(bottom, last + 1)]
        # With such a step, only the first value is left.
        # The cluster's parser rejects it, so the item is rewritten below.
        too_long = step > max(1, len(values) - 1)
        values = [value for value in values[::step] if value >= field.low]
        if too_long and values:
            cycle = 7 if field is _WEEKDAY else field.high - field.low + 1
            if step > cycle or (found["last"] and first < last):
                self._warn(
                    f"{item} means only {values[0]}: a step does not continue past the end of"
                    " its range"
                )
            # A leading * decides how the day fields combine.
            if field is _WEEKDAY and not found["first"]:
                return "*/7", values
            return str(values[0]), values
        if field is _DAY and (0 in (first, last) or (first > last and step > 1)):
            return ",".join(map(str, values)), values  # the cluster has no day 0 to count from
        # The cluster's parser reads numbers of at most two digits.
        without_padding = re.sub(r"\b0+(?=[0-9]{2}\b)", "", item)  # 005 becomes 05
        return without_padding, values

    def _random(self, item: str, low: str, high: str, step: str | None) -> tuple[str, list[int]]:
        """Choose from one of cronie's random ranges, the same value at every import."""
        field = self._field
        first = field.value(low) if low else field.low
        if high:
            last = field.value(high)
        elif field is _WEEKDAY:
            last = 6  # 7 is Sunday again, which would be chosen twice as often
        else:
            last = field.high
        if step or not field.low <= first <= last:
            raise ValueError(item)
        # The seed is the line's command. Unlike `hash`, a CRC is the same in every process.
        value = first + zlib.crc32(f"{field.name} {self._seed}".encode()) % (last - first + 1)
        return str(value), [value]
