"""The command `timeball bench growth`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence

import click
import msgspec
from rich import box
from rich.console import Console
from rich.table import Table

from timeball.bench.growth.dimensions import DIMENSIONS
from timeball.bench.growth.session import WorkloadFailed
from timeball.bench.growth.trial import FACTOR, Growth, measure
from timeball.bench.harness.console import progress_printer, run_or_exit
from timeball.cluster.dev.local_cluster import NodeFailed
from timeball.cluster.runtime.open_files import raise_open_files_limit


@click.command()
@click.option(
    "--dimension",
    "-d",
    "dimensions",
    type=click.Choice(list(DIMENSIONS)),
    multiple=True,
    help="Measure only this; may be repeated. Default: all.",
)
@click.option(
    "--count",
    type=click.IntRange(min=FACTOR),
    help="The larger of the two counts. Default: 5,000 to 50,000, by dimension.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the report as one JSON object.")
def growth(dimensions: Sequence[str], count: int | None, as_json: bool) -> None:
    """Multiply queues, keys, workers and more by ten; print CPU time, memory and loop stalls.

    Each count runs on a new cluster of three nodes. Exits with 1 if ten times as many cost more
    than 15 times as much, a leader was elected, or a create failed meanwhile.
    """
    raise_open_files_limit()
    with progress_printer() as tell:
        measuring = _measure_all(dimensions or list(DIMENSIONS), count, tell)
        results = run_or_exit(measuring, (WorkloadFailed, NodeFailed, TimeoutError), tell)
    violations = [line for result in results for line in result.violations]
    if as_json:
        rows = [
            msgspec.structs.asdict(one)
            | {"cpu_ratio": one.cpu_ratio, "memory_ratio": one.memory_ratio}
            for one in results
        ]
        click.echo(msgspec.json.encode({"dimensions": rows, "violations": violations}))
    else:
        _render(results)
        for line in violations:
            click.echo(f"FAILED: {line}", err=True)
    sys.exit(1 if violations else 0)


async def _measure_all(
    dimensions: Sequence[str], count: int | None, tell: Callable[[str], None]
) -> list[Growth]:
    results = []
    for name in dimensions:
        large = count or DIMENSIONS[name].default_count
        small = large // FACTOR
        tell(f"{name}: {small:,} and {large:,}")
        results.append(Growth(name, await measure(name, small), await measure(name, large)))
    return results


def _render(results: Sequence[Growth]) -> None:
    table = Table("dimension", box=box.ROUNDED)
    for title in ("count", "CPU s", "x", "memory MB", "x", "stall ms", "elections", "creates ok"):
        table.add_column(title, justify="right")
    for result in results:
        small, large = result.small, result.large
        creates = small.creates + large.creates
        table.add_row(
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
    Console(width=None if sys.stdout.isatty() else 130).print(table)
