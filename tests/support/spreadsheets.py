"""Opens a CSV file in LibreOffice Calc, as a user would, and returns what its cells have become."""

import subprocess
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from support.programs import program

_TABLE = "{urn:oasis:names:tc:opendocument:xmlns:table:1.0}"
_OFFICE = "{urn:oasis:names:tc:opendocument:xmlns:office:1.0}"


class Cell(NamedTuple):
    text: str
    formula: str | None


def cells_of(files: list[Path], separator: str, quote: str) -> list[list[Cell]]:
    """Return the filled cells of each file. With "" as the `quote`, every separator counts."""
    directory = files[0].parent
    # The separator, the quote, UTF-8, the first line, no formats of columns, US English, whether
    # a quoted field is always text, and whether to detect dates. Excel ignores the quotes too.
    options = f"{ord(separator)},{ord(quote) if quote else ''},76,1,,1033,false,true"
    command = [program("soffice"), f"-env:UserInstallation={(directory / 'profile').as_uri()}"]
    command += ["--headless", f"--infilter=CSV:{options}", "--convert-to", "fods", *files]
    subprocess.run(command, cwd=directory, check=True, capture_output=True, timeout=120)
    return [_read(file.with_suffix(".fods")) for file in files]


def _read(sheet: Path) -> list[Cell]:
    return [
        Cell("".join(cell.itertext()).strip(), cell.get(f"{_TABLE}formula"))
        for cell in ElementTree.parse(sheet).iter(f"{_TABLE}table-cell")
        if cell.get(f"{_OFFICE}value-type")
    ]
