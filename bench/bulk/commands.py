"""The command `timeball bench bulk`."""

from __future__ import annotations

from pathlib import Path

import click

from timeball.bench.bulk.trial import Trial
from timeball.bench.harness.console import exit_with_json, keep_option, run_in_directory
from timeball.client.errors import TimeballError
from timeball.cluster.dev.local_cluster import NodeFailed


@click.command()
@click.option(
    "--jobs",
    type=click.IntRange(min=1_000, max=1_000_000),
    default=500_000,
    help="Number of pending jobs to cancel.",
)
@keep_option("logs and data")
def bulk(jobs: int, keep: Path | None) -> None:
    """Cancel the pending jobs of one queue, and kill the leader half-way.

    Prints one JSON object. Exits with 1 unless exactly those jobs are cancelled and archived, there
    is no further election, and the p99 lag of another queue stays under 2 s.
    """
    report = run_in_directory(
        "bulk",
        lambda directory, show: Trial(jobs, directory, show).run(),
        (NodeFailed, TimeballError, TimeoutError),
        keep,
    )
    exit_with_json(report, report.violations)
