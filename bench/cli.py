"""The commands `timeball demo` and `timeball bench`."""

from functools import partial
from pathlib import Path

import click

from timeball.bench.archive.commands import archive
from timeball.bench.batches import batches
from timeball.bench.bulk import bulk
from timeball.bench.callers import callers
from timeball.bench.chaos.commands import chaos
from timeball.bench.demo.report import render
from timeball.bench.demo.run import Outcome, run_demo
from timeball.bench.durable.commands import durable
from timeball.bench.growth.commands import capacity, growth
from timeball.bench.hangups import hangups
from timeball.bench.harness.console import (
    Show,
    json_option,
    keep_option,
    report_and_exit,
    run_in_directory,
)
from timeball.bench.history import history
from timeball.bench.load.commands import bench
from timeball.bench.members import members
from timeball.bench.named_limits import limits
from timeball.bench.ratios import schedule_apply, workflow
from timeball.bench.restore import restore
from timeball.bench.round_trip import round_trip
from timeball.bench.timetables.trial import timetables
from timeball.bench.ui.commands import ui
from timeball.cluster.dev.timeouts import in_time

# The entry points in pyproject.toml name these, so the command line loads them only on demand.
__all__ = ["bench", "demo"]

_FAULTS = (batches, bulk, capacity, chaos, hangups, history, limits, members, restore, timetables)
_COSTS = (archive, callers, durable, growth, round_trip, schedule_apply, ui, workflow)
# `load.commands` defines the group, and has already added the load benchmarks to it.
for _command in (*_FAULTS, *_COSTS):
    bench.add_command(_command)

LIMIT_S = 60.0
"""A demo that takes longer is stopped: the machine is too slow, or something hangs."""


@click.command()
@json_option
@keep_option("logs, data and recorded histories")
def demo(as_json: bool, keep: Path | None) -> None:
    """Run three nodes and three workers through a series of failures, and verify the guarantees.

    Takes under a minute. Exits with 0 if every guarantee held and every planned failure occurred,
    and with 1 otherwise.
    """
    outcome = run_in_directory("demo", _in_time, keep)
    report_and_exit(
        outcome.report(), outcome.failures, None if as_json else partial(render, outcome)
    )


async def _in_time(directory: Path, show: Show) -> Outcome:
    return await in_time("the end of the demo", run_demo(directory, show), LIMIT_S)
