"""Finds the line on which a key of a TOML document is written. `tomllib` keeps no positions."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import cached_property

_BASIC, _LITERAL = r'"(?:[^"\\\n]|\\.)*"', r"'[^'\n]*'"
_PART = re.compile(rf"[\w-]+|{_BASIC}|{_LITERAL}")
_DOTTED = rf"(?:{_PART.pattern})(?:[ \t]*\.[ \t]*(?:{_PART.pattern}))*"
_STATEMENT = re.compile(rf"[ \t]*(?:\[\[?[ \t]*({_DOTTED})[ \t]*\]\]?|({_DOTTED})[ \t]*=)")
_TOKEN = re.compile(
    rf'''"""(?:[^\\]|\\[\s\S])*?"{{3,5}}|\'\'\'[\s\S]*?'{{3,5}}|{_BASIC}|{_LITERAL}|#.*|[][{{}}\n]'''
)
"""Strings and comments, which may contain anything; brackets; and the end of a line."""


class KeyLines:
    """The lines of the tables and keys of a valid document. It is scanned on first use."""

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
        text, position, line = self._text, 0, 1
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
            depth += (token[0] in ("[", "{")) - (token[0] in ("]", "}"))
        return len(self._text)
