"""The options that set the concurrency and the rate of a queue or of a named limit."""

import re
from typing import Any

import click
from msgspec.structs import replace

from timeball.client.cli.options import option, option_group
from timeball.client.cli.options.types import DURATION, Parsed, format_duration
from timeball.client.messages import RateLimit

NONE = "none"
"""The option value that removes a limit."""


def or_none(kind: click.ParamType[int], name: str = "") -> Parsed[int]:
    """Return the type of a positive value of another type, or "none", which converts to 0."""

    def parse(text: str) -> int:
        if text == NONE:
            # None would mean that the option was not given. The commands send 0 as None.
            return 0
        try:
            if converted := kind(text):
                return converted
            problem = "must be more than 0"
        except click.BadParameter as error:
            problem = error.message.removesuffix(".")
        raise ValueError(f"{problem}; to remove the limit, give {NONE!r}")

    return Parsed(f"{name or kind.name}|{NONE}", parse)


def _parse_rate(text: str) -> RateLimit:
    """Parse a rate such as 100/1s, or "none", which converts to a rate of 0 executions."""
    if text == NONE:
        return _NO_RATE
    number, slash, length = text.partition("/")
    if not slash or re.fullmatch(r"[1-9][0-9]{0,9}", number) is None:
        raise ValueError(f"expected a rate such as 100/1s or 5/1m, or {NONE!r}, got {text!r}")
    length = f"1{length}" if length.isalpha() else length  # 100/s
    return RateLimit(executions=int(number), per_ms=DURATION.parse(length))


_NO_RATE = RateLimit(executions=0)
CONCURRENCY = or_none(click.IntRange(1, 1_000_000), "number")
_RATE_OPTIONS = (
    option(
        "--rate",
        "The most that starts in any period, such as 100/1s or 5/1m.",
        Parsed("count/duration|none", _parse_rate),
    ),
    option(
        "--burst",
        "Makes --rate an average, with up to this many at once after an idle period.",
        click.IntRange(1),
    ),
)


def _rate_keyword(given: dict[str, Any]) -> dict[str, RateLimit | None]:
    rate = given.get("rate", _NO_RATE)
    burst = given.get("burst")
    if rate is not _NO_RATE:
        return {"rate_limit": replace(rate, burst=burst)}
    if burst is not None:
        raise click.UsageError("--burst requires a --rate other than 'none'")
    # An omitted `rate_limit` leaves the limit as it is, and None removes it.
    return {"rate_limit": None} if given else {}


rate_options = option_group("rate", _RATE_OPTIONS, _rate_keyword)
"""Adds --rate and --burst, passed as `rate`: the keyword `rate_limit`, if it was given."""


def format_rate(limit: RateLimit | None) -> str | None:
    """Format a rate as the options give it."""
    if limit is None:
        return None
    rate = f"{limit.executions}/{format_duration(limit.per_ms)}"
    return rate if limit.burst is None else f"{rate}, burst {limit.burst}"
