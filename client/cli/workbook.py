"""Writes a table as an Excel workbook, without holding its rows in memory.

Unlike in CSV, a cell has a type, so text is never evaluated or converted. What exceeds Excel's
limits is kept: a long text continues in further columns, and further rows go on another sheet.
"""

import json
import shutil
import tempfile
from collections.abc import AsyncIterable, Iterable, Sequence
from typing import IO

import xlsxwriter

MAX_CELL_CHARS = 32_767
"""In UTF-16 code units."""
MAX_ROWS = 1_048_576


_Cells = Sequence[str | int]


async def write_workbook(
    stream: IO[bytes], names: Sequence[str], rows: AsyncIterable[_Cells]
) -> None:
    """Write rows that have one value for each name. Nothing is written if `rows` raises."""
    # Each column is the number of a value, and of a part of it.
    columns = dict.fromkeys((value, 0) for value in range(len(names)))
    # The rows wait in a file, because the headings come first and depend on all of them.
    with tempfile.TemporaryFile("w+") as waiting, tempfile.TemporaryFile() as packed:
        async for row in rows:
            cells = {
                (number, part): cell
                for number, value in enumerate(row)
                for part, cell in enumerate(_split(value))
            }
            columns.update(dict.fromkeys(cells))
            waiting.write(json.dumps([cells.get(column, "") for column in columns]) + "\n")
        waiting.seek(0)
        headings = [f"{names[at]}_{part + 1}" if part else names[at] for at, part in columns]
        _pack(packed, headings, map(json.loads, waiting))
        packed.seek(0)
        shutil.copyfileobj(packed, stream)


def _pack(file: IO[bytes], headings: Sequence[str], rows: Iterable[_Cells]) -> None:
    with (
        tempfile.TemporaryDirectory() as scratch,
        xlsxwriter.Workbook(
            file, {"constant_memory": True, "tmpdir": scratch, "use_zip64": True}
        ) as workbook,
    ):
        text = workbook.add_format({"quote_prefix": True})  # stays text when someone edits it
        sheet = workbook.add_worksheet()
        sheet.write_row(0, 0, headings)
        number = 0
        for row in rows:
            number += 1
            if number == MAX_ROWS:
                sheet = workbook.add_worksheet()
                sheet.write_row(0, 0, headings)
                number = 1
            for column, cell in enumerate(row):
                # Not `write`, which makes a formula or a link of a text that looks like one.
                if isinstance(cell, int):
                    sheet.write_number(number, column, cell)
                elif cell:
                    sheet.write_string(number, column, cell, text)


def _split(value: str | int) -> _Cells:
    """Split a value into the contents of cells."""
    if isinstance(value, int) or len(value.encode("utf-16-le")) <= 2 * MAX_CELL_CHARS:
        return [value]
    # A character beyond U+FFFF takes two code units, so half as many always fit.
    size = MAX_CELL_CHARS if max(value) <= "\uffff" else MAX_CELL_CHARS // 2
    return [value[start : start + size] for start in range(0, len(value), size)]
