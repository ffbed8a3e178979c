"""What a schedule file or a crontab declares, and how its problems are reported."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import click

from timeball.client.logs import printable
from timeball.client.messages import JobPut

_MAX_SHOWN = 20


class Declaration(NamedTuple):
    """One named job of a file."""

    name: str
    job: JobPut
    locate: Callable[[str], str]
    """Returns the place of an API field ("" for the whole job) as `FILE:LINE: WHAT`."""


class InvalidFile(click.ClickException):
    """A file cannot be applied. Each problem begins with the file and the line."""

    def __init__(self, problems: Sequence[str]) -> None:
        lines = [printable(problem) for problem in dict.fromkeys(problems)]
        if len(lines) > _MAX_SHOWN:
            lines[_MAX_SHOWN:] = [f"and {len(lines) - _MAX_SHOWN:,} more problems"]
        super().__init__("\n".join([*lines, "Nothing was changed."]))
