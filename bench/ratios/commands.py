"""The commands `timeball bench workflow` and `timeball bench schedule-apply`."""

from __future__ import annotations

import click

from timeball.bench.harness.console import (
    json_option,
    progress_printer,
    run_or_exit,
)
from timeball.bench.ratios.report import report_and_exit
from timeball.bench.ratios.schedule_files import ApplyFailed, measure_apply
from timeball.bench.ratios.workflows import WorkflowFailed, measure_workflows
from timeball.client.errors import TimeballError
from timeball.client.messages import MAX_STEPS
from timeball.cluster.dev.local_cluster import NodeFailed

_EXPECTED_ERRORS = (ApplyFailed, WorkflowFailed, NodeFailed, TimeballError, TimeoutError)

_rounds = click.option(
    "--rounds",
    type=click.IntRange(1, 100),
    default=3,
    help="How often to run each pair of workloads. The median ratio counts.",
)


@click.command()
@click.option(
    "--chain",
    type=click.IntRange(2, MAX_STEPS),
    default=100,
    help="Length of the chain.",
)
@click.option(
    "--fan",
    type=click.IntRange(10, MAX_STEPS - 2),
    default=10_000,
    help="Width of the fan-out.",
)
@_rounds
@json_option
def workflow(chain: int, fan: int, rounds: int, as_json: bool) -> None:
    """Compare a chain and a fan-out with plain jobs, on three new nodes.

    Exits with 1 if a step's delay or the fan-out takes more than 1.5 times as long as with plain
    jobs, or the fan-out more than 15 times as long as a tenth of it.
    """
    with progress_printer() as show:
        results = run_or_exit(measure_workflows(chain, fan, rounds, show), _EXPECTED_ERRORS)
    report_and_exit(results, as_json)


@click.command("schedule-apply")
@click.option(
    "--schedules",
    type=click.IntRange(10, 1_000_000),
    default=10_000,
    help="Number of schedules in the larger file.",
)
@_rounds
@json_option
def schedule_apply(schedules: int, rounds: int, as_json: bool) -> None:
    """Time `timeball schedule apply` for a large file and for a tenth of it, on three new nodes.

    Exits with 1 if the large file takes more than 15 times as long.
    """
    with progress_printer() as show:
        results = run_or_exit(measure_apply(schedules, rounds, show), _EXPECTED_ERRORS)
    report_and_exit(results, as_json)
