"""Formats Markdown for the generated pages."""

from __future__ import annotations

from collections.abc import Sequence


def code_block(code: str, language: str = "python") -> str:
    """Return a fenced block."""
    return f"```{language}\n{code}\n```"


def table(heading: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table without its empty columns, or nothing if there are no rows."""
    columns = [column for column in zip(heading, *rows, strict=True) if any(column[1:])]
    lines = [[" ".join(cell.split()) for cell in row] for row in zip(*columns, strict=True)]
    if lines:
        lines.insert(1, ["---"] * len(columns))
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
