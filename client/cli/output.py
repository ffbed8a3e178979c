"""Formats responses as plain text in aligned columns, or as JSON."""

from __future__ import annotations

import shutil
import sys
import textwrap
from collections.abc import Iterable, Sequence

import msgspec

from timeball.client.cli.columns import EMPTY_CELL, GAP, Column, display_width, fit
from timeball.client.logs import printable

_INDENT = "    "


def as_json(response: object) -> str:
    """Render a response as indented JSON."""
    return msgspec.json.format(msgspec.json.encode(response), indent=2).decode()


def table(
    headings: Sequence[str],
    rows: Iterable[Sequence[object]],
    *,
    notes: Iterable[Sequence[str]] = (),
    optional: Sequence[str] = (),
    width: int | None = None,
) -> str:
    """Align rows under their headings, with numbers on the right and notes below their row.

    The table fits `width`, by default the terminal's, and the `optional` columns go first. Nothing
    is cut if standard output is not a terminal.
    """
    lines = [[_value(value) or EMPTY_CELL for value in row] for row in rows]
    if not lines:
        return "no results"
    columns = [Column(heading, cells) for heading, *cells in zip(headings, *lines, strict=True)]
    if width is None and sys.stdout.isatty():
        width = shutil.get_terminal_size().columns
    if width is not None:
        columns = fit(columns, width, optional)
    notes_below = iter(((), *notes))
    rendered: list[str] = []
    for line in zip(*map(_aligned, columns), strict=True):
        rendered.append(GAP.join(line).rstrip())
        for note in next(notes_below, ()):
            rendered += _indented(printable(note), width)
    return "\n".join(rendered)


def _aligned(column: Column) -> list[str]:
    right = all(map(_is_number, column.cells))
    return [_pad(cell, column.width, right) for cell in (column.heading.upper(), *column.cells)]


def _indented(note: str, width: int | None) -> list[str]:
    if width is None or len(_INDENT) + display_width(note) <= width:
        return [_INDENT + note]
    room = (width - len(_INDENT)) // (1 if display_width(note) <= len(note) else 2)
    return [_INDENT + line for line in textwrap.wrap(note, max(room, 1), break_on_hyphens=False)]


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


def _is_number(text: str) -> bool:
    return text == EMPTY_CELL or text.lstrip("-").isdecimal()


def _pad(text: str, width: int, right: bool) -> str:
    blank = " " * (width - display_width(text))
    return blank + text if right else text + blank
