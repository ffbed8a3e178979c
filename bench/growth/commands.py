"""The commands `timeball bench growth` and `timeball bench capacity`."""

from collections.abc import Sequence
from functools import partial
from typing import NoReturn

import click
import msgspec
from rich.console import Console
from rich.table import Table

from timeball.bench.growth.byte_loads import BYTE_DIMENSIONS
from timeball.bench.growth.capacity import Filled, fill
from timeball.bench.growth.dimensions import DIMENSIONS
from timeball.bench.growth.trial import FACTOR, Growth, measure
from timeball.bench.harness.console import (
    Show,
    figures_table,
    json_option,
    report_and_exit,
    run_or_exit,
)
from timeball.client.cli.options import option
from timeball.cluster.runtime.resources import raise_open_files_limit


@click.command()
@option(
    "--dimension, -d",
    "Measure only this; may be repeated. Default: all.",
    click.Choice([*DIMENSIONS, *BYTE_DIMENSIONS]),
    to="dimensions",
    multiple=True,
)
@option(
    "--count",
    "The larger of the two counts, or sizes in bytes. Default: 3,000 to 1 MiB, by dimension.",
    click.IntRange(FACTOR),
)
@json_option
def growth(dimensions: Sequence[str], count: int | None, as_json: bool) -> None:
    """Multiply queues, workers, payload sizes and more by ten; print CPU time, memory and stalls.

    Each count runs on a new cluster of three nodes. Exits with 1 if ten times as many cost more
    than 15 times as much (12 for bytes, and for the CPU time of serial-limit-keys), a leader was
    elected, or a create failed meanwhile.
    """
    # Some dimensions keep thousands of claims open, each on its own connection.
    raise_open_files_limit()
    results = run_or_exit(partial(_measure_all, dimensions, count))
    rows = [
        msgspec.structs.asdict(one) | {"cpu_ratio": one.cpu_ratio, "memory_ratio": one.memory_ratio}
        for one in results
    ]
    columns = ("count", "CPU s", "x", "memory MB", "x", "stall ms", "elections", "creates ok")
    table = figures_table("Growth", ("dimension", *columns), map(_growth_row, results))
    _report(results, rows, None if as_json else table)


def _report(results: Sequence[Growth | Filled], rows: object, table: Table | None) -> NoReturn:
    """Print the table, or without one the rows as JSON, with the violations."""
    violations = [line for result in results for line in result.violations]

    def render(console: Console) -> None:
        console.print(table)
        for line in violations:
            click.echo(f"FAILED: {line}", err=True)

    report_and_exit(
        {"dimensions": rows, "violations": violations}, violations, render if table else None
    )


async def _measure_all(dimensions: Sequence[str], count: int | None, show: Show) -> list[Growth]:
    results = []
    for name in dimensions or [*DIMENSIONS, *BYTE_DIMENSIONS]:
        if name in BYTE_DIMENSIONS:
            max_size = BYTE_DIMENSIONS[name].max_size
            # One `--count` serves all dimensions, so it is capped at the largest value of each.
            large = min(count or max_size, max_size)
        else:
            large = count or DIMENSIONS[name].default_count
        small = large // FACTOR
        show(f"{name}: {small:,} and {large:,}")
        # The verdict is the ratio of the two runs, because absolute costs depend on the machine.
        results.append(Growth(name, await measure(name, small), await measure(name, large)))
    return results


def _growth_row(result: Growth) -> Sequence[str]:
    small = result.small
    large = result.large
    creates = small.creates + large.creates
    return (
        result.dimension,
        f"{small.count:,} → {large.count:,}",
        f"{small.cpu_s:.2f} → {large.cpu_s:.2f}",
        str(result.cpu_ratio),
        f"{small.memory_mb:.1f} → {large.memory_mb:.1f}",
        str(result.memory_ratio),
        f"{small.longest_stall_ms:.0f} → {large.longest_stall_ms:.0f}",
        str(small.elections + large.elections),
        f"{creates - small.failed_creates - large.failed_creates}/{creates}",
    )


@click.command()
@option(
    "--dimension, -d",
    "Fill the nodes only with this; may be repeated. Default: each in turn.",
    click.Choice(list(BYTE_DIMENSIONS)),
    to="dimensions",
    multiple=True,
)
@option("--memory-mib", "The address space of each node.", click.IntRange(256), default=512)
@json_option
def capacity(dimensions: Sequence[str], memory_mib: int, as_json: bool) -> None:
    """Fill three nodes with little memory until they refuse; kill, restart and drain them.

    Exits with 1 if a node died, a leader was elected while they were filled, or anything
    acknowledged was lost.
    """

    async def fill_each(show: Show) -> list[Filled]:
        results = []
        for name in dimensions or BYTE_DIMENSIONS:
            show(f"{name}: filling three nodes of {memory_mib} MiB")
            results.append(await fill(name, memory_mib))
        return results

    results = run_or_exit(fill_each)
    columns = ("budget MiB", "refused at MiB", "peak MiB", "elections", "acknowledged", "lost")
    table = figures_table("Capacity", ("dimension", *columns), map(_filled_row, results))
    _report(results, results, None if as_json else table)


def _filled_row(one: Filled) -> Sequence[str]:
    figures = (one.budget_mib, one.state_mib, one.peak_mib, one.elections, one.acknowledged)
    return (one.dimension, *[f"{figure:,}" for figure in (*figures, one.lost)])
