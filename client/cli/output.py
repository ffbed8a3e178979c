"""Formats responses as plain text in aligned columns, or as JSON."""

from __future__ import annotations

import unicodedata
from collections.abc import Iterable, Sequence

import msgspec

from timeball.client.logs import printable

MAX_CELL = 60
"""Longer cells are clipped in tables; JSON shows everything."""
EMPTY_CELL = "-"


def as_json(response: object) -> str:
    """Render a response as indented JSON."""
    return msgspec.json.format(msgspec.json.encode(response), indent=2).decode()


def table(
    headings: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    notes: Iterable[Sequence[str]] = (),
) -> str:
    """Align rows under their headings, with numbers on the right and notes below their row."""
    lines = [[_cell(value) for value in row] for row in rows]
    if not lines:
        return "no results"
    numeric = [all(_is_number(line[i]) for line in lines) for i in range(len(headings))]
    widths = [max(map(display_width, column)) for column in zip(headings, *lines, strict=True)]
    notes_below = iter(((), *notes))
    rendered: list[str] = []
    for line in ([heading.upper() for heading in headings], *lines):
        cells = zip(line, widths, numeric, strict=True)
        rendered.append(
            "  ".join(_pad(cell, width, right) for cell, width, right in cells).rstrip()
        )
        rendered.extend(f"    {printable(note)}" for note in next(notes_below, ()))
    return "\n".join(rendered)


def key_values(pairs: Iterable[tuple[str, object]]) -> str:
    """Render one aligned name and value per line, omitting None and empty values."""
    shown = [(name, value) for name, value in pairs if value not in (None, "", [], {})]
    width = max((display_width(name) for name, _ in shown), default=0)
    return "\n".join(f"{_pad(name, width, False)}  {_value(value)}" for name, value in shown)


def block(heading: str, text: str) -> str:
    """Render multi-line text, indented under a heading."""
    return "\n".join([heading, *(f"  {printable(line)}" for line in text.splitlines())])


def compact(value: object) -> str:
    """Render a payload or result on one line."""
    return msgspec.json.encode(value).decode()


def _value(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        return ", ".join(f"{name} {_value(item)}" for name, item in value.items())
    if isinstance(value, list | tuple):
        return ", ".join(_value(item) for item in value)
    return EMPTY_CELL if value is None or value == "" else printable(str(value))


def _cell(value: object) -> str:
    text = _value(value) or EMPTY_CELL
    return text if len(text) <= MAX_CELL else text[: MAX_CELL - 1] + "…"


def _is_number(text: str) -> bool:
    return text == EMPTY_CELL or text.lstrip("-").isdecimal()


def display_width(text: str) -> int:
    """Return the number of terminal columns that printable text takes."""
    return sum(
        0 if unicodedata.combining(c) else 1 + (unicodedata.east_asian_width(c) in "WF")
        for c in text
    )


def _pad(text: str, width: int, right: bool) -> str:
    blank = " " * (width - display_width(text))
    return blank + text if right else text + blank
