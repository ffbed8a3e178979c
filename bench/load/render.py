"""Renders a benchmark's main results as a table. The JSON output has all of them."""

from __future__ import annotations

import sys
from typing import Any

from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from timeball.bench.load.results import MUST_BE_ZERO, Figures

_JSON_ONLY = ("settings", "versions", "machine", "account", "fire_lag_hdr")


def failures(figures: Figures) -> list[str]:
    """Return one line for each violation."""
    return [f"{name} = {figures[name]}" for name in MUST_BE_ZERO if figures.get(name)]


def render(title: str, figures: Figures) -> None:
    """Print the figures."""
    console = Console(width=None if sys.stdout.isatty() else 110)
    machine, versions = figures["machine"], figures["versions"]
    place = (
        f"{machine['cores']} CPUs, load {machine['load_before']} → {machine['load_after']},"
        f" loop {machine['loop_ns']:g} ns, fdatasync {machine['fdatasync_ms']['p50']:g} ms"
    )
    table = Table(
        title=f"[bold]{title}[/] · {versions['core']} core · Python {versions['python']} · {place}",
        title_justify="left",
        box=box.ROUNDED,
        show_header=False,
    )
    table.add_column()
    table.add_column(ratio=1)
    for name, value in figures.items():
        if name not in _JSON_ONLY:
            broken = name in MUST_BE_ZERO and value
            text = Text(_text(value), "bold red" if broken else "")
            table.add_row(name.replace("_", " "), text)
    console.print(table)


def _text(value: Any) -> str:
    if isinstance(value, dict):
        return " · ".join(f"{name} {_text(inner)}" for name, inner in value.items())
    if isinstance(value, list):
        several_lines = any(isinstance(inner, dict) for inner in value)
        return ("\n" if several_lines else ", ").join(_text(inner) for inner in value)
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    return "–" if value is None else str(value)
