"""Formats Markdown for the site."""

import re
from collections.abc import Sequence

WARNING = re.compile(r"^> \*\*Warning:\*\*(.*(?:\n>.*)*)", re.MULTILINE)


def box_warnings(page: str) -> str:
    """Turn each quote that starts with `**Warning:**` into the theme's coloured box."""
    return WARNING.sub(lambda x: "!!! warning\n\n" + re.sub(r"(?m)^> ?", "    ", f">{x[1]}"), page)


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
