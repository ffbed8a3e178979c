"""The keys of a schedule file, derived from the API's messages, and the lines on which they are.

A key has its field's name. A duration drops the `_ms` and is written with a unit.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from functools import cached_property

from timeball.client import messages

_BASIC = r'"(?:[^"\\\n]|\\.)*"'
_LITERAL = r"'[^'\n]*'"
_PART = re.compile(rf"[\w-]+|{_BASIC}|{_LITERAL}")
_DOTTED = rf"(?:{_PART.pattern})(?:[ \t]*\.[ \t]*(?:{_PART.pattern}))*"
_STATEMENT = re.compile(rf"[ \t]*(?:\[\[?[ \t]*({_DOTTED})[ \t]*\]\]?|({_DOTTED})[ \t]*=)")
_TOKEN = re.compile(
    rf'''"""(?:[^\\]|\\[\s\S])*?"{{3,5}}|\'\'\'[\s\S]*?'{{3,5}}|{_BASIC}|{_LITERAL}|#.*|[][{{}}\n]'''
)
"""Strings and comments, which may contain anything; brackets; and the end of a line."""


def _keys(fields: Iterable[str], *without: str) -> dict[str, str]:
    return {field.removesuffix("_ms"): field for field in fields if field not in without}


# The first four have keys or tables of their own. `of_task` has none: a job's view lacks it, so an
# export could not write it.
JOB = _keys(messages.JobPut.__struct_fields__, "payload", "schedule", "retry", "steps", "of_task")
RECURRING = _keys(messages.Recurring.__struct_fields__, "exclude")
RETRY = _keys(messages.Retry.__struct_fields__)
"""Each maps the keys that stand for one API field to that field."""

WHEN = ("cron", "every", "rules", "months")
"""A schedule has exactly one of these."""
OF_INTERVAL = ("anchor", "calendar", "after_end", "immediately")
"""The keys that need `every` or `months`."""
WHAT = ("command", "args", "payload", "payload_json", "payload_msgpack")
"""A job has at most one of these."""
QUALIFIERS = {"args": "task", "user": "command", "env": "command", "stdin": "command"}
"""Keys that are only allowed together with another."""

DEFAULTS = (*JOB, *RECURRING, "retry", "exclude", "time_zone", "user", "env", "task_options")
SCHEDULE = (*DEFAULTS, *WHEN, *WHAT, *OF_INTERVAL, "stdin", "owner", "steps")
STEP = (*JOB, *WHAT, "retry", "user", "env", "stdin", "after", "when", "delay", "task_options")
OF_RUN = ("queue", "tags", "expires_after", "deadline")
"""The job options that apply to a schedule with steps. Its others are defaults for the steps."""
TOP_LEVEL = ("owner", "defaults", "schedules")

_RENAMED = {"expression": "cron", "interval": "every", "schedules": "rules", "times": "at"}


def key_of(field: str) -> str:
    """Translate the path of an API field, such as `schedule.jitter_ms`, to the file's keys."""
    parts = []
    for part in field.removeprefix("schedule").lstrip(".").split("."):
        name, bracket, index = part.partition("[")
        name = name.removesuffix("_ms")
        if name == "expression" and "exclude[" in field:
            name = "window"
        parts.append(_RENAMED.get(name, name) + bracket + index)
    return ".".join(parts)


class KeyLines:
    """The lines of the tables and keys of a valid document, which `tomllib` does not keep.

    The document is scanned on first use.
    """

    def __init__(self, text: str) -> None:
        self._text = text

    def line_of(self, path: Sequence[str]) -> int:
        """Return the line of a key, or else of the nearest table or value that contains it."""
        for length in range(len(path), 0, -1):
            if line := self._lines.get(tuple(path[:length])):
                return line
        return 1

    @cached_property
    def _lines(self) -> dict[tuple[str, ...], int]:
        lines: dict[tuple[str, ...], int] = {}
        table: tuple[str, ...] = ()
        text = self._text
        position = 0
        line = 1
        while position < len(text):
            start = position
            if statement := _STATEMENT.match(text, position):
                parts = tuple(part.strip("\"'") for part in _PART.findall(statement[0]))
                path = parts if statement[1] else table + parts
                table = path if statement[1] else table
                for length in range(1, len(path) + 1):
                    lines.setdefault(path[:length], line)
                position = statement.end()
            position = self._end_of_statement(position)
            line += text.count("\n", start, position)
        return lines

    def _end_of_statement(self, position: int) -> int:
        depth = 0
        for token in _TOKEN.finditer(self._text, position):
            if token[0] == "\n" and depth == 0:
                return token.end()
            if token[0] in ("[", "{"):
                depth += 1
            elif token[0] in ("]", "}"):
                depth -= 1
        return len(self._text)
