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

_rounds = click.option(
    "--rounds",
    type=click.IntRange(min=1),
    default=5,
    help="How often each side of the comparison is measured.",
)


@click.group()
def ui() -> None:
    """Measure the web UI. Needs Playwright and Chromium, and prints one JSON object."""


@ui.command()
@click.option(
    "--size",
    type=click.IntRange(min=SMALL, max=5_000_000),
    default=1_000_000,
    help="Number of pending, and of archived, executions in the large cluster.",
)
@_rounds
def pages(size: int, rounds: int) -> None:
    """Compare each page's load time on a cluster with 1,000 executions and on a large one."""
    _run(lambda directory, show: compare_page_loads(directory, size, rounds, show))


@ui.command()
@click.option(
    "--rate",
    type=click.IntRange(min=1),
    default=10_000,
    help="Executions per second.",
)
@click.option(
    "--seconds",
    type=click.IntRange(min=5),
    default=20,
    help="Measured duration of each run.",
)
@_rounds
def overviews(rate: int, seconds: int, rounds: int) -> None:
    """Compare p99 fire lag with and without five open overviews."""
    options = Options(rate=rate, seconds=seconds)
    _run(lambda directory, show: compare_fire_lag(directory, options, rounds, show))


def _run(measure: Callable[[Path, Show], Coroutine[Any, Any, object]]) -> None:
    click.echo(msgspec.json.encode(run_in_directory("ui", measure)))
