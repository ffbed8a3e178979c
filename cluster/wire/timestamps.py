"""Timestamps on the wire: ISO 8601 or epoch milliseconds in, RFC 3339 in UTC out."""

# Compiled with mypyc.

import functools
import re
from datetime import UTC, date, datetime, timedelta
from typing import Final

from timeball.client.errors import InvalidRequest
from timeball.client.messages import MAX_INSTANT_MS, clip

MAX_TEXT: Final = 64
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)
_MILLISECONDS: Final = tuple(f".{millisecond:03d}Z" for millisecond in range(1000))
_GRAMMAR: Final = re.compile(
    r"(?P<date>\d{4}-\d\d-\d\d|\d{8}|\d{4}-W\d\d-\d|\d{4}W\d{3})[Tt ]"
    r"(?P<time>(?:[01]\d|2[0-3])(?::?[0-5]\d(?::?[0-5]\d(?:[.,](?P<fraction>\d+))?)?)?)"
    r"(?:(?P<offset>[Zz]|[+-](?:[01]\d|2[0-3])(?::?[0-5]\d)?)(?:\[[\w/+-]+\])?)?",
    re.ASCII,
)
"""Stricter than `datetime.fromisoformat`, which accepts any character for the T, ignores what
follows a NUL, and reads 20260101103000Z as three o'clock. A bracketed zone after the offset, as
written by Java and by JavaScript's Temporal, is ignored.
"""
_DAY: Final = re.compile(r"\d{4}-\d\d-\d\d", re.ASCII)
_EXPECTED: Final = (
    "expected an ISO 8601 timestamp with an offset, such as 2026-01-01T09:00:00Z, "
    "or epoch milliseconds"
)


def parse_timestamp(value: str | int, field: str, prefix: str = "") -> int:
    """Parse a timestamp as epoch milliseconds, rounded up so that nothing runs early.

    Raises InvalidRequest for the field `prefix` + `field` if the time is outside the years 1970 to
    9999, or has no offset and so would differ between machines.
    """
    instant_ms = value if isinstance(value, int) else _parse_text(value, f"{prefix}{field}")
    if not 0 <= instant_ms <= MAX_INSTANT_MS:
        detail = "the timestamp is outside the years 1970 to 9999; numbers are epoch milliseconds"
        raise InvalidRequest.at(f"{prefix}{field}", detail)
    return instant_ms


def parse_day_or_timestamp(value: str | int, field: str) -> date | int:
    """Like `parse_timestamp`, but also accept a date such as 2026-01-31."""
    if not (isinstance(value, str) and _DAY.fullmatch(value)):
        return parse_timestamp(value, field)
    try:
        return date.fromisoformat(value)
    except ValueError as error:
        raise InvalidRequest.at(field, f"{value!r} is not a date of the calendar") from error


def _parse_text(text: str, field: str) -> int:
    found = _GRAMMAR.fullmatch(text) if len(text) <= MAX_TEXT else None
    if found is None:
        raise InvalidRequest.at(field, f"{_EXPECTED}, got {clip(text, MAX_TEXT)!r}")
    day, time, fraction, offset = found.group("date", "time", "fraction", "offset")
    if offset is None:
        raise InvalidRequest.at(field, f"{text!r} has no offset: add Z or ±hh:mm")
    # `fromisoformat` cuts a fraction off at microseconds, which could round the time down.
    whole = time if fraction is None else time[: -len(fraction) - 1]
    try:
        second = datetime.fromisoformat(f"{day}T{whole}{offset.upper()}")
    except ValueError as error:  # the 30th of February, the 54th week, 10:3000
        raise InvalidRequest.at(field, f"{_EXPECTED}, got {text!r}") from error
    fraction_ms = -(-int(fraction) * 1000 // 10 ** len(fraction)) if fraction else 0
    # `datetime.timestamp` gives a float. Dividing a `timedelta` is exact.
    return (second - _EPOCH) // _MILLISECOND + fraction_ms


def render_timestamp(instant_ms: int) -> str:
    """Format epoch milliseconds as RFC 3339, such as 2026-01-01T00:00:00.000Z."""
    assert 0 <= instant_ms <= MAX_INSTANT_MS
    # Responses have several timestamps per execution, so both parts are looked up.
    return _render_second(instant_ms // 1000) + _MILLISECONDS[instant_ms % 1000]


@functools.lru_cache(maxsize=1024)
def _render_second(seconds: int) -> str:
    """Format whole seconds. Cached: it is slow, and a batch has few distinct seconds."""
    return f"{_EPOCH + timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%S}"


def render_optional(instant_ms: int) -> str | None:
    """Like `render_timestamp`, but 0 means "not yet" and gives None."""
    return render_timestamp(instant_ms) if instant_ms else None
