"""Parses and formats durations: numbers with units (1h30m) or ISO 8601 (PT5M)."""

from __future__ import annotations

import math
import re
from fractions import Fraction
from typing import Any

import click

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


def parse_duration(text: str) -> int:
    """Return milliseconds, rounded up so that nothing is early. Raises ValueError."""
    text = text.strip()
    if text == "0":
        return 0
    if iso := _ISO.fullmatch(text.upper().replace(",", ".")):
        parts = zip(iso.groups(), _ISO_UNITS_MS, strict=True)
        return math.ceil(sum(Fraction(number) * unit_ms for number, unit_ms in parts if number))
    if re.fullmatch(_NUMBER, text):
        raise ValueError(f"{text!r} has no unit; write {text}s, {text}m or {text}ms")
    if re.match(r"P[^T]*[YM]", text.upper()) and re.match(r"[Pp][0-9]", text):
        raise ValueError(f"{text!r}: {_CALENDAR}")
    found = _PART.findall(text)
    if found and not _PART.sub("", text):
        if [unit for _, unit in found] == ["M"]:
            raise ValueError(f"{text!r} could be minutes or months; for minutes write m")
        if any(re.fullmatch("mo|months?|y|yrs?|years?", unit.lower()) for _, unit in found):
            raise ValueError(f"{text!r}: {_CALENDAR}")
        if all(unit.lower() in _SPELLINGS for _, unit in found):
            return math.ceil(sum(Fraction(n) * _SPELLINGS[unit.lower()] for n, unit in found))
    raise ValueError(f"{text!r} is not a duration such as 250ms, 1.5s, 10m, 1h30m, 2d, 1w or PT5M")


class Duration(click.ParamType[int]):
    """A duration such as 250ms, 1h30m or PT5M; becomes milliseconds."""

    name = "duration"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        """Parse the text; a missing or unknown unit is a usage error."""
        if isinstance(value, int):
            return value
        try:
            return parse_duration(str(value))
        except ValueError as error:
            self.fail(str(error), param, ctx)


class Milliseconds(click.IntRange):
    """A bounded number of milliseconds, or a duration with its unit."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Parse the text and check its range."""
        if isinstance(value, str) and re.search("[A-Za-z]", value):
            value = DURATION.convert(value, param, ctx)
        return int(super().convert(value, param, ctx))


DURATION = Duration()


def format_duration(length_ms: int) -> str:
    """Format a duration in the largest unit that divides it, in the form that options accept."""
    for unit, unit_ms in sorted(UNITS_MS.items(), key=lambda item: -item[1]):
        if length_ms and length_ms % unit_ms == 0:
            return f"{length_ms // unit_ms}{unit}"
    return "0s"
