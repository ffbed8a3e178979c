"""The command `timeball bench restore`."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import click
import msgspec

from timeball.bench.harness.console import EXIT_BROKEN, progress_printer, run_or_exit
from timeball.bench.restore.trial import CommandFailed, Trial
from timeball.client.errors import TimeballError
from timeball.cluster.dev.local_cluster import NodeFailed


@click.command()
@click.option(
    "--jobs",
    type=click.IntRange(min=1, max=5_000_000),
    default=100_000,
    show_default=True,
    help="Number of pending jobs. Each of the five new nodes holds them all in memory.",
)
def restore(jobs: int) -> None:
    """Back up three nodes under load, restore the backup to five, and check every job.

    Prints one JSON object. Exits with 1 if a job is missing, the new nodes differ, or job ids or
    fencing tokens did not rise.
    """
    expected = (CommandFailed, NodeFailed, TimeballError, TimeoutError)
    with (
        tempfile.TemporaryDirectory(prefix="timeball-restore-") as path,
        progress_printer() as show,
    ):
        report = run_or_exit(Trial(jobs, Path(path), show).run(), expected)
    click.echo(msgspec.json.encode(msgspec.to_builtins(report) | {"violations": report.violations}))
    sys.exit(EXIT_BROKEN if report.violations else 0)
