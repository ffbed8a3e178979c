"""The types of options: durations, sizes, timestamps, and times in the past.

A duration is numbers with units (1h30m) or ISO 8601 (PT5M). A past time is a timestamp, a day, or
how long ago it was (1d).
"""

import math
import re
import time
from collections.abc import Callable
from datetime import date, datetime, timedelta
from fractions import Fraction
from typing import Any, cast

import click

from timeball.client.messages.warnings import epoch_seconds_hint

UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_WEEK_MS = 7 * UNITS_MS["d"]
_SPELLINGS = {
    name: unit_ms
    for unit_ms, names in (
        (UNITS_MS["ms"], "ms msec msecs millisecond milliseconds"),
        (UNITS_MS["s"], "s sec secs second seconds"),
        (UNITS_MS["m"], "m min mins minute minutes"),
        (UNITS_MS["h"], "h hr hrs hour hours"),
        (UNITS_MS["d"], "d day days"),
        (_WEEK_MS, "w wk week weeks"),
    )
    for name in names.split()
}
_NUMBER = r"(?:[0-9]{1,15}(?:\.[0-9]{1,9})?|\.[0-9]{1,9})"
_PART = re.compile(rf"({_NUMBER}) ?([A-Za-z]+) ?")
_ISO = re.compile(
    rf"P(?=.)(?:({_NUMBER})W)?(?:({_NUMBER})D)?"
    rf"(?:T(?=.)(?:({_NUMBER})H)?(?:({_NUMBER})M)?(?:({_NUMBER})S)?)?"
)
_ISO_UNITS_MS = (_WEEK_MS, *(UNITS_MS[unit] for unit in "dhms"))
_CALENDAR = "months and years vary in length; use days or weeks, or --cron for a calendar"
FORMS = (
    "a duration ago such as 90m or 1d; today, yesterday or a date (local midnight); ISO 8601; "
    "or epoch ms"
)
_DAY = re.compile(r"today|yesterday|[0-9]{4}-[0-9]{2}-[0-9]{2}")
_TIMESTAMP = re.compile(r"@?[0-9]{4,}(\.[0-9]+)?\Z|[0-9]{4}-|[0-9]{8}T")
_SIZE = re.compile(r"(\d{1,9}(?:\.\d{1,3})?) ?([kmg])(?:i?b?)", re.IGNORECASE | re.ASCII)


class Parsed[T](click.ParamType[T]):
    """A type whose text a function converts. Its ValueError becomes a usage error.

    A program may also pass an integer of milliseconds or bytes, if the type `takes_int`.
    """

    def __init__(self, name: str, parse: Callable[[str], T], *, takes_int: bool = False) -> None:
        self.name = name
        self.parse = parse
        self._takes_int = takes_int

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> T:
        if self._takes_int and isinstance(value, int):
            return cast(T, value)
        try:
            return self.parse(str(value))
        except (ValueError, click.BadParameter) as error:
            self.fail(str(error), param, ctx)


class Milliseconds(click.IntRange):
    """A bounded number of milliseconds, or a duration with its unit."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Parse the text and check its range."""
        if isinstance(value, str) and re.search("[A-Za-z]", value):
            value = DURATION.convert(value, param, ctx)
        return int(super().convert(value, param, ctx))


def parse_duration(text: str) -> int:
    """Return milliseconds, rounded up so that nothing is early. Raises ValueError."""
    text = text.strip()
    if text == "0":
        return 0
    if iso := _ISO.fullmatch(text.upper().replace(",", ".")):
        parts = zip(iso.groups(), _ISO_UNITS_MS, strict=True)
        # `Fraction` is exact. With floats, rounding up could add a millisecond.
        return math.ceil(sum(Fraction(number) * unit_ms for number, unit_ms in parts if number))
    if re.fullmatch(_NUMBER, text):
        raise ValueError(f"{text!r} has no unit; write {text}s, {text}m or {text}ms")
    if re.match(r"P[^T]*[YM]", text.upper()) and re.match(r"[Pp][0-9]", text):
        raise ValueError(f"{text!r}: {_CALENDAR}")
    found = _PART.findall(text)
    if found and not _PART.sub("", text):
        # This must come before the units are put in lower case, which would make `M` minutes.
        if [unit for _, unit in found] == ["M"]:
            raise ValueError(f"{text!r} could be minutes or months; for minutes write m")
        if any(re.fullmatch("mo|months?|y|yrs?|years?", unit.lower()) for _, unit in found):
            raise ValueError(f"{text!r}: {_CALENDAR}")
        if all(unit.lower() in _SPELLINGS for _, unit in found):
            return math.ceil(sum(Fraction(n) * _SPELLINGS[unit.lower()] for n, unit in found))
    raise ValueError(f"{text!r} is not a duration such as 250ms, 1.5s, 10m, 1h30m, 2d, 1w or PT5M")


def format_duration(length_ms: int) -> str:
    """Format a duration in the largest unit that divides it, in the form that options accept."""
    for unit, unit_ms in sorted(UNITS_MS.items(), key=lambda item: -item[1]):
        if length_ms and length_ms % unit_ms == 0:
            return f"{length_ms // unit_ms}{unit}"
    return "0s"


def _parse_timestamp(text: str) -> str | int:
    """Return epoch milliseconds as an integer, and any other text for the server to parse.

    A number that is plausible only as epoch seconds is a usage error.
    """
    text = text.strip()
    if number := re.fullmatch(r"@?([0-9]{1,16})(\.[0-9]+)?", text):
        if hint := epoch_seconds_hint(int(number[1])):
            raise click.UsageError(hint)
        if text == number[1]:
            return int(text)
    return text


def _parse_past_time(text: str) -> str | int:
    """Also take a day, or a duration, which counts back from this machine's clock."""
    text = text.strip()
    if _DAY.fullmatch(text):
        try:
            return _local_midnight_ms(text)
        except (ValueError, OverflowError) as error:
            raise ValueError(f"{text!r} is not a valid date: {error}") from None
    if _TIMESTAMP.match(text):
        return _parse_timestamp(text)
    try:
        ago_ms = 0 if text == "now" else parse_duration(text.removesuffix(" ago"))
    except ValueError as error:
        raise ValueError(f"{error}; or give a timestamp such as 2030-01-01T09:00:00Z") from None
    return max(time.time_ns() // 1_000_000 - ago_ms, 0)


def _parse_list_time(text: str) -> str | int:
    """Like a past time, but every bare number is epoch milliseconds, so 0 does not mean now."""
    return _parse_timestamp(text) if text.strip().isdecimal() else _parse_past_time(text)


def _parse_past_time_or_day(text: str) -> str | int | date:
    """Like a past time, but a day stays one, because it is that of a schedule's zone."""
    text = text.strip()
    return _parse_day(text) if _DAY.fullmatch(text) else _parse_past_time(text)


def _parse_day(text: str) -> date:
    today = date(*time.localtime(time.time_ns() // 10**9)[:3])
    named = {"today": today, "yesterday": today - timedelta(days=1)}
    return named.get(text) or date.fromisoformat(text)


def _local_midnight_ms(text: str) -> int:
    day = _parse_day(text)
    # `mktime` finds the day's own UTC offset, which may differ from today's.
    return max(int(time.mktime(day.timetuple())) * 1_000, 0)


def require_order(since: str | int | None, until: str | int | None) -> None:
    """Reject a reversed range, which would look as if nothing had happened in it."""
    since_ms = _epoch_ms(since)
    until_ms = _epoch_ms(until)
    if since_ms is not None and until_ms is not None and since_ms > until_ms:
        raise click.UsageError("--since must be earlier than --until, as in --since 2d --until 1d")


def _epoch_ms(given: str | int | None) -> int | None:
    """Return None for text that is no timestamp with an offset: the server explains that."""
    if not isinstance(given, str):
        return given
    try:
        moment = datetime.fromisoformat(given.upper())
    except ValueError:
        return None
    return None if moment.tzinfo is None else round(moment.timestamp() * 1_000)


def _parse_size(text: str) -> int:
    """Return the bytes of a number with a binary unit, such as 512MB or 1.5G."""
    found = _SIZE.fullmatch(text.strip())
    if found is None or not float(found[1]):
        raise ValueError(f"expected a size with a unit, such as 512MB or 2GB: {text!r}")
    return int(float(found[1]) * 1024 ** ("kmg".index(found[2].lower()) + 1))


DURATION = Parsed("duration", parse_duration, takes_int=True)
SIZE = Parsed("size", _parse_size, takes_int=True)
TIMESTAMP = Parsed("time", _parse_timestamp)
PAST_TIME = Parsed("time", _parse_past_time)
PAST_TIME_OR_DAY = Parsed("time", _parse_past_time_or_day)
LIST_TIME = Parsed("time", _parse_list_time)
