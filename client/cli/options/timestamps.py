"""Options that name a time: a timestamp, or in the past also a day or how long ago it was (1d)."""

from __future__ import annotations

import re
import time
from datetime import date, datetime, timedelta
from typing import Any

import click

from timeball.client.cli.options.duration import parse_duration
from timeball.client.messages.warnings import epoch_seconds_hint

FORMS = (
    "a duration ago such as 90m or 1d; today, yesterday or a date (local midnight); ISO 8601; "
    "or epoch ms"
)
_DAY = re.compile(r"today|yesterday|[0-9]{4}-[0-9]{2}-[0-9]{2}")
_TIMESTAMP = re.compile(r"@?[0-9]{4,}(\.[0-9]+)?\Z|[0-9]{4}-|[0-9]{8}T")


class Timestamp(click.ParamType[str | int]):
    """Becomes epoch milliseconds, or text for the server to parse."""

    name = "time"

    def convert(self, value: Any, *_: Any, **__: Any) -> str | int:
        """A number that is plausible only as epoch seconds is a usage error."""
        text = str(value).strip()
        if number := re.fullmatch(r"@?([0-9]{1,16})(\.[0-9]+)?", text):
            if hint := epoch_seconds_hint(int(number[1])):
                raise click.UsageError(hint)
            if text == number[1]:
                return int(text)
        return text


class PastTime(Timestamp):
    """Also takes a day, or a duration."""

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> str | int:
        """Parse the text. A duration counts back from this machine's clock."""
        text = str(value).strip()
        if _DAY.fullmatch(text):
            try:
                return _local_midnight_ms(text)
            except (ValueError, OverflowError) as error:
                self.fail(f"{text!r} is not a valid date: {error}", param, ctx)
        if _TIMESTAMP.match(text):
            return super().convert(text)
        try:
            ago_ms = 0 if text == "now" else parse_duration(text.removesuffix(" ago"))
        except ValueError as error:
            self.fail(f"{error}; or give a timestamp such as 2030-01-01T09:00:00Z", param, ctx)
        return max(time.time_ns() // 1_000_000 - ago_ms, 0)


TIMESTAMP = Timestamp()
PAST_TIME = PastTime()


def _local_midnight_ms(text: str) -> int:
    today = date(*time.localtime(time.time_ns() // 10**9)[:3])
    named = {"today": today, "yesterday": today - timedelta(days=1)}
    day = named.get(text) or date.fromisoformat(text)
    return max(int(time.mktime(day.timetuple())) * 1_000, 0)


def require_order(since: str | int | None, until: str | int | None) -> None:
    """Reject a reversed range, which would look as if nothing had happened in it."""
    since_ms, until_ms = _epoch_ms(since), _epoch_ms(until)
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
