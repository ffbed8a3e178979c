"""Options that name a time in the past: a timestamp, or how long ago it was (1d)."""

from __future__ import annotations

import re
import time

import click

from timeball.client.cli.options.duration import parse_duration
from timeball.client.cli.options.schedule import parse_timestamp

FORMS = "a duration ago such as 90m or 1d, ISO 8601, or epoch ms"
_TIMESTAMP = re.compile(r"@?[0-9]{4,}(\.[0-9]+)?\Z|[0-9]{4}-|[0-9]{8}T")


class PastTime(click.ParamType[str | int]):
    """Becomes epoch milliseconds, or text for the server to parse."""

    name = "time"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> str | int:
        """Parse the text. A duration counts back from this machine's clock."""
        text = str(value).strip()
        if _TIMESTAMP.match(text):
            return parse_timestamp(text)
        try:
            ago_ms = 0 if text == "now" else parse_duration(text.removesuffix(" ago"))
        except ValueError as error:
            self.fail(f"{error}; or give a timestamp such as 2030-01-01T09:00:00Z", param, ctx)
        return max(time.time_ns() // 1_000_000 - ago_ms, 0)


PAST_TIME = PastTime()
