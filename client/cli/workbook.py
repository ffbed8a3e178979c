"""Writes a table as an Excel workbook (Office Open XML), without holding its rows in memory.

Unlike in CSV, a cell has a type, so text is never evaluated or converted. What exceeds Excel's
limits is kept: a long text continues in further columns, and further rows go on another sheet.
"""

from __future__ import annotations

import re
import shutil
import tempfile
import zipfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import IO
from xml.sax.saxutils import escape

MAX_CELL_CHARS = 32_767
"""In UTF-16 code units."""
MAX_ROWS = 1_048_576

_SCHEMAS = "http://schemas.openxmlformats.org"
_MAIN = f'xmlns="{_SCHEMAS}/spreadsheetml/2006/main"'
_RELATIONS = f"{_SCHEMAS}/officeDocument/2006/relationships"
_MEDIA = "application/vnd.openxmlformats-officedocument.spreadsheetml"
_STYLES = (
    f'<styleSheet {_MAIN}><fonts><font><sz val="11"/><name val="Calibri"/></font></fonts>'
    '<fills><fill><patternFill patternType="none"/></fill>'
    '<fill><patternFill patternType="gray125"/></fill></fills><borders><border/></borders>'
    '<cellStyleXfs><xf/></cellStyleXfs><cellXfs><xf xfId="0"/><xf xfId="0" quotePrefix="1"/>'
    '</cellXfs><cellStyles><cellStyle name="Normal" xfId="0" builtinId="0"/></cellStyles>'
    "</styleSheet>"
)
"""Style 1 keeps a cell text even when someone edits it."""
_NEEDS_ESCAPE = re.compile(r"[\x00-\x08\x0b-\x1f\ufffe\uffff]|_(?=x[0-9A-Fa-f]{4})")
"""What XML cannot carry is written `_xHHHH_`, and so is an underscore that would begin that."""


@contextmanager
def writing_workbook(stream: IO[bytes], headings: Sequence[str]) -> Iterator[Workbook]:
    """Yield a workbook to add rows to. It is written to `stream` only if the block succeeds."""
    with tempfile.TemporaryFile() as packed, tempfile.TemporaryFile() as rows:
        with zipfile.ZipFile(packed, "w", zipfile.ZIP_DEFLATED) as package:
            workbook = Workbook(package, rows, headings)
            yield workbook
            workbook.finish()
        packed.seek(0)
        shutil.copyfileobj(packed, stream)


class Workbook:
    """The rows of the current sheet wait in a file, because they decide its headings."""

    def __init__(self, package: zipfile.ZipFile, rows: IO[bytes], headings: Sequence[str]) -> None:
        self._package = package
        self._rows = rows
        self._headings = list(headings)
        self._continued: dict[tuple[int, int], int] = {}
        """The added column for each later part of a column's text."""
        self._row_count = 1
        self._sheets = 0

    def add_row(self, values: Sequence[str | int]) -> None:
        """Add a row with one value for each heading."""
        if self._row_count == MAX_ROWS:
            self._write_sheet()
        cells: dict[int, str | int] = {}
        for column, value in enumerate(values):
            for number, part in enumerate(_split(value)):
                cells[self._column_for(column, number)] = part
        self._row_count += 1
        self._rows.write(_row(self._row_count, cells))

    def finish(self) -> None:
        """Write the last sheet, and the parts that describe the workbook."""
        self._write_sheet()
        numbers = range(1, self._sheets + 1)
        parts = [("worksheet", f"sheet{number}.xml") for number in numbers]
        parts.append(("styles", "styles.xml"))
        types = "".join(
            f'<Override PartName="/xl/{name}" ContentType="{_MEDIA}.{kind}+xml"/>'
            for kind, name in (("sheet.main", "workbook.xml"), *parts)
        )
        sheets = "".join(f'<sheet name="Sheet{n}" sheetId="{n}" r:id="rId{n}"/>' for n in numbers)
        write = self._package.writestr
        write(
            "[Content_Types].xml",
            f'<Types xmlns="{_SCHEMAS}/package/2006/content-types"><Default Extension="rels"'
            f' ContentType="application/vnd.openxmlformats-package.relationships+xml"/>{types}'
            "</Types>",
        )
        write("_rels/.rels", _relationships([("officeDocument", "xl/workbook.xml")]))
        write("xl/_rels/workbook.xml.rels", _relationships(parts))
        write("xl/styles.xml", _STYLES)
        write(
            "xl/workbook.xml",
            f'<workbook {_MAIN} xmlns:r="{_RELATIONS}"><sheets>{sheets}</sheets></workbook>',
        )

    def _column_for(self, column: int, part: int) -> int:
        if part and (column, part) not in self._continued:
            # Added columns go at the end, because earlier rows are already written
            # with their positions.
            self._continued[column, part] = len(self._headings)
            self._headings.append(f"{self._headings[column]}_{part + 1}")
        return self._continued[column, part] if part else column

    def _write_sheet(self) -> None:
        self._sheets += 1
        # `zipfile` must know before it writes a member whether that needs ZIP64.
        is_huge = self._rows.tell() > zipfile.ZIP64_LIMIT // 2
        self._rows.seek(0)
        with self._package.open(f"xl/sheet{self._sheets}.xml", "w", force_zip64=is_huge) as sheet:
            sheet.write(f"<worksheet {_MAIN}><sheetData>".encode())
            sheet.write(_row(1, dict(enumerate(self._headings))))
            shutil.copyfileobj(self._rows, sheet)
            sheet.write(b"</sheetData></worksheet>")
        self._rows.seek(0)
        self._rows.truncate()
        self._row_count = 1


def _split(value: str | int) -> Sequence[str | int]:
    """Split a value into the contents of cells. An empty text needs none."""
    if isinstance(value, int):
        return [value]
    if len(value.encode("utf-16-le")) <= 2 * MAX_CELL_CHARS:
        return [value] if value else []
    # A character beyond U+FFFF takes two code units, so half as many always fit.
    size = MAX_CELL_CHARS if max(value) <= "\uffff" else MAX_CELL_CHARS // 2
    return [value[start : start + size] for start in range(0, len(value), size)]


def _row(number: int, cells: dict[int, str | int]) -> bytes:
    content = "".join(_cell(f"{_letters(at)}{number}", cells[at]) for at in sorted(cells))
    return f'<row r="{number}">{content}</row>'.encode()


def _cell(reference: str, value: str | int) -> str:
    if isinstance(value, int):
        return f'<c r="{reference}"><v>{value}</v></c>'
    text = escape(_NEEDS_ESCAPE.sub(lambda found: f"_x{ord(found[0]):04X}_", value))
    return f'<c r="{reference}" s="1" t="inlineStr"><is><t xml:space="preserve">{text}</t></is></c>'


def _letters(column: int) -> str:
    higher, last = divmod(column, 26)
    return (_letters(higher - 1) if higher else "") + chr(ord("A") + last)


def _relationships(targets: Sequence[tuple[str, str]]) -> str:
    listed = "".join(
        f'<Relationship Id="rId{number}" Type="{_RELATIONS}/{kind}" Target="{target}"/>'
        for number, (kind, target) in enumerate(targets, 1)
    )
    return f'<Relationships xmlns="{_SCHEMAS}/package/2006/relationships">{listed}</Relationships>'
