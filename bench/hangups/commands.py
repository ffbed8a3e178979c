"""The command `timeball bench hangups`."""

from __future__ import annotations

import click

from timeball.bench.hangups.trial import Trial
from timeball.bench.harness.console import (
    exit_with_json,
    run_in_directory,
)
from timeball.client.errors import TimeballError
from timeball.cluster.dev.local_cluster import NodeFailed


@click.command()
@click.option(
    "--pollers",
    type=click.IntRange(min=1, max=5_000),
    default=1_000,
    help="Number of pollers that disconnect each second.",
)
@click.option(
    "--seconds",
    type=click.IntRange(min=1, max=3_600),
    default=60,
    help="Duration of the run. Each second has a new wave of pollers.",
)
@click.option(
    "--jobs",
    type=click.IntRange(min=1, max=10_000),
    default=200,
    help="Jobs created per second.",
)
def hangups(pollers: int, seconds: int, jobs: int) -> None:
    """Disconnect long-polling workers while jobs arrive, and check that no lease is left behind.

    Prints one JSON object. Exits with 1 if a lease outlived its poller by a second, an attempt was
    consumed, a claim is still waiting at the end, a job did not complete, or a node's memory grew.
    """
    report = run_in_directory(
        "hangups",
        lambda directory, show: Trial(pollers, seconds, jobs, show).run(directory),
        (NodeFailed, TimeballError, TimeoutError),
    )
    exit_with_json(report, report.violations)
