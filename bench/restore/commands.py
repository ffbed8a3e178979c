"""The command `timeball bench restore`."""

from __future__ import annotations

import click

from timeball.bench.harness.console import (
    exit_with_json,
    run_in_directory,
)
from timeball.bench.restore.trial import CommandFailed, Trial
from timeball.client.errors import TimeballError
from timeball.cluster.dev.local_cluster import NodeFailed


@click.command()
@click.option(
    "--jobs",
    type=click.IntRange(min=1, max=5_000_000),
    default=100_000,
    help="Number of pending jobs. Each of the five new nodes holds them all in memory.",
)
def restore(jobs: int) -> None:
    """Back up three nodes under load, restore the backup to five, and check every job.

    Prints one JSON object. Exits with 1 if a job is missing, the new nodes differ, or job ids or
    fencing tokens did not rise.
    """
    report = run_in_directory(
        "restore",
        lambda directory, show: Trial(jobs, directory, show).run(),
        (CommandFailed, NodeFailed, TimeballError, TimeoutError),
    )
    exit_with_json(report, report.violations)
