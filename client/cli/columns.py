"""Fits a table into a terminal's width. A column's heading says how its cells may be shortened.

Ids are never cut or dropped, and a name in the first column only if it is huge. Other names and
free text are clipped. Any other column is shown whole or not at all, because half a number would
mislead.
"""

import re
import unicodedata
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime

from timeball.client.runtime.logs import printable

EMPTY_CELL = "-"
GAP = "  "

_IDS = frozenset({"execution", "job", "workflow", "id", "key", "latest"})
_NAMES = ("task", "tasks", "name", "queue", "queues", "worker", "host", "owner", "step", "by")
_TEXTS = ("arguments", "error", "message", "reason", "detail", "note", "filter", "progress")
_OTHERS = ("schedule", "runs", "steps", "error type", "database", "relay", "url", "roles")
_CLIPPED = dict.fromkeys(_NAMES + _OTHERS, (12, 24)) | dict.fromkeys(_TEXTS, (14, 30))
"""By heading: the least useful width, and the width for which optional columns give way."""
_KEEP_END = frozenset({"task", "name", "worker"})
"""These differ at their ends, as `shop.billing.charge` and `shop.billing.refund` do."""
_TIMESTAMP = re.compile(r"(\d{4})-(\d\d-\d\d)T(\d\d:\d\d:\d\d)(?:\.\d+)?Z")


@dataclass(eq=False)
class Column:
    """A heading and its printable cells."""

    heading: str
    cells: list[str]
    is_first: bool = False

    def __post_init__(self) -> None:
        self.width = max(map(display_width, [self.heading, *self.cells]))

    def needs(self, *, comfortably: bool) -> int:
        """Return the width that the column needs if it is clipped."""
        if self.is_first or self.heading not in _CLIPPED:
            return self.width
        return min(self.width, _CLIPPED[self.heading][comfortably])


def fit(columns: Sequence[Column], width: int, optional: Sequence[str]) -> list[Column]:
    """Return columns that fit, unless the ids alone are too wide.

    Times get shorter first. Then empty columns go, then the `optional` ones in their order, and
    only when all text is at its least useful width the others, from the right.
    """

    def excess(widths: Sequence[int]) -> int:
        return sum(widths) + len(GAP) * (len(widths) - 1) - width

    if excess([column.width for column in columns]) <= 0:
        return list(columns)
    if columns[0].heading in _CLIPPED:  # one huge name must not push out all other columns
        columns = [_clipped(columns[0], max(width * 2 // 3, 1)), *columns[1:]]
    kept = [Column(column.heading, _with_short_times(column.cells)) for column in columns]
    kept[0].is_first = True
    others = [column for column in kept[:0:-1] if column.heading not in _IDS]
    empty = [column for column in kept[::-1] if set(column.cells) == {EMPTY_CELL}]
    minor = [column for heading in optional for column in kept if column.heading == heading]
    for candidates, comfortably in ((empty + minor, True), (others, False)):
        for column in candidates:
            needed = [each.needs(comfortably=comfortably) for each in kept]
            # A column may be a candidate twice, as when it is both empty and optional.
            if excess(needed) > 0 and column in kept and len(kept) > 1:
                kept.remove(column)
    widths = [column.needs(comfortably=False) for column in kept]
    for _ in range(-excess(widths)):  # widen the narrowest of the clipped columns
        if clipped := [i for i, column in enumerate(kept) if widths[i] < column.width]:
            widths[min(clipped, key=widths.__getitem__)] += 1
    return [_clipped(column, each) for column, each in zip(kept, widths, strict=True)]


def _clipped(column: Column, width: int) -> Column:
    keep_end = column.heading in _KEEP_END
    return Column(column.heading, [clip(cell, width, keep_end=keep_end) for cell in column.cells])


def _with_short_times(cells: list[str]) -> list[str]:
    """Leave out the milliseconds, and the year if it is this one."""
    this_year = f"{datetime.now(UTC):%Y}"

    def shorten(time: re.Match[str]) -> str:
        year = "" if time[1] == this_year else f"{time[1]}-"
        return f"{year}{time[2]} {time[3]}Z"

    # Not inside text, such as an argument, which is shown as it is.
    return [_TIMESTAMP.sub(shorten, cell) if _TIMESTAMP.fullmatch(cell) else cell for cell in cells]


def clip(text: str, width: int, *, keep_end: bool = False) -> str:
    """Escape text, and cut it to `width` terminal columns."""
    # Escapes take more columns than their characters, so this comes before the measuring.
    text = printable(text)
    if display_width(text) <= width:
        return text
    text = (text[::-1] if keep_end else text)[:width]
    # The ellipsis needs one column, and a wide character takes two.
    while text and display_width(text) >= width:
        text = text[:-1]
    return f"…{text[::-1]}" if keep_end else f"{text}…"


def display_width(text: str) -> int:
    """Return the number of terminal columns that printable text takes."""
    if text.isascii():
        return len(text)
    return sum(map(_width_of, text))


def _width_of(character: str) -> int:
    if unicodedata.combining(character):  # an accent is drawn over the character before it
        return 0
    is_wide = unicodedata.east_asian_width(character) in ("W", "F")
    return 2 if is_wide else 1
