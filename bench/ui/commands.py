"""The commands of `timeball bench ui`."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import click
import msgspec

from timeball.bench.harness.console import Show, run_in_directory
from timeball.bench.load.scenarios import Options
from timeball.bench.ui.open_overviews import compare_fire_lag
from timeball.bench.ui.page_loads import SMALL, compare_page_loads
from timeball.client.cli.options import option

_rounds = option(
    "--rounds", "How often each side of the comparison is measured.", click.IntRange(1), default=5
)


@click.group()
def ui() -> None:
    """Measure the web UI. Needs Playwright and Chromium, and prints one JSON object."""


@ui.command()
@option(
    "--size",
    "Number of pending, and of archived, executions in the large cluster.",
    click.IntRange(SMALL, 5_000_000),
    default=1_000_000,
)
@_rounds
def pages(size: int, rounds: int) -> None:
    """Compare each page's load time on a cluster with 1,000 executions and on a large one."""
    _run(lambda directory, show: compare_page_loads(directory, size, rounds, show))


@ui.command()
@option("--rate", "Executions per second.", click.IntRange(1), default=10_000)
@option("--seconds", "Measured duration of each run.", click.IntRange(5), default=20)
@_rounds
def overviews(rate: int, seconds: int, rounds: int) -> None:
    """Compare p99 fire lag with and without five open overviews."""
    options = Options(rate=rate, seconds=seconds)
    _run(lambda directory, show: compare_fire_lag(directory, options, rounds, show))


def _run(measure: Callable[[Path, Show], Coroutine[Any, Any, object]]) -> None:
    click.echo(msgspec.json.encode(run_in_directory("ui", measure)))
