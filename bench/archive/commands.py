"""The commands of `timeball bench archive`."""

from functools import partial

import click

from timeball.bench.archive import content, searches, under_load
from timeball.bench.harness.console import print_figures
from timeball.bench.load.scenarios import Options
from timeball.client.cli.options import option

_rate = option(
    "--rate", "Executions due per second.", click.FloatRange(1, 1_000_000), default=10_000.0
)


_seconds = partial(option, "--seconds", "Duration of a run.", click.FloatRange(1, 86_400))


@click.group()
def archive() -> None:
    """Measure the archive. Each command prints JSON, and exits with 1 if a goal is missed."""


@archive.command()
@_rate
@_seconds(default=10.0)
@option(
    "--pairs",
    "Number of runs with the archive, and of runs without it.",
    click.IntRange(1, 100),
    default=5,
)
def overhead(rate: float, seconds: float, pairs: int) -> None:
    """Compare p99 fire lag and the cluster's CPU time with the archive on and off."""
    options = Options(rate=rate, seconds=seconds)
    print_figures("archive", partial(under_load.overhead, options, pairs))


@archive.command()
@_rate
@_seconds(default=900.0)
@option(
    "--max-mib",
    "Size limit of each archive. The load must reach it in the first half of the run.",
    click.IntRange(1),
    default=64,
)
def soak(rate: float, seconds: float, max_mib: int) -> None:
    """Check that memory and disk level off under load, and report the bytes per execution."""
    options = Options(rate=rate, seconds=seconds)
    # The soak compares the middle third of the run with the last, so an archive that is still
    # filling by then counts as a leak.
    print_figures("archive", partial(under_load.soak, options, max_mib))


@archive.command()
@option(
    "--executions",
    "Size of the larger archive. The smaller has a tenth.",
    click.IntRange(10_000, 100_000_000),
    default=5_000_000,
)
def search(executions: int) -> None:
    """Compare lookups and first pages in two archives of different size. Starts no cluster."""
    # Only the ratio of the two times has a goal, because absolute times depend on the machine.
    print_figures("archive", partial(searches.compare, executions))


@archive.command(name="content")
@option(
    "--executions",
    "Archived executions of the larger node. A tenth as many are pending.",
    click.IntRange(10_000, 2_000_000),
    default=1_000_000,
)
def search_by_content(executions: int) -> None:
    """Compare searches by an argument with lookups by id, and measure the index's cost."""
    print_figures("archive", partial(content.compare, executions))
