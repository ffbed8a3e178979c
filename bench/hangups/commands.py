"""The command `timeball bench hangups`."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import click
import msgspec

from timeball.bench.hangups.trial import Trial
from timeball.bench.harness.console import EXIT_BROKEN, progress_printer, run_or_exit
from timeball.client.errors import TimeballError
from timeball.cluster.dev.local_cluster import NodeFailed

_EXPECTED_ERRORS = (NodeFailed, TimeballError, TimeoutError)


@click.command()
@click.option(
    "--pollers",
    type=click.IntRange(min=1, max=5_000),
    default=1_000,
    show_default=True,
    help="Number of pollers that disconnect each second.",
)
@click.option(
    "--seconds",
    type=click.IntRange(min=1, max=3_600),
    default=60,
    show_default=True,
    help="Duration of the run. Each second has a new wave of pollers.",
)
@click.option(
    "--jobs",
    type=click.IntRange(min=1, max=10_000),
    default=200,
    show_default=True,
    help="Jobs created per second.",
)
def hangups(pollers: int, seconds: int, jobs: int) -> None:
    """Disconnect long-polling workers while jobs arrive, and check that no lease is left behind.

    Prints one JSON object. Exits with 1 if a lease outlived its poller by a second, an attempt was
    consumed, a claim is still waiting at the end, a job did not complete, or a node's memory grew.
    """
    with (
        tempfile.TemporaryDirectory(prefix="timeball-hangups-") as directory,
        progress_printer() as show,
    ):
        report = run_or_exit(
            Trial(pollers, seconds, jobs, show).run(Path(directory)), _EXPECTED_ERRORS
        )
    violations = report.violations
    click.echo(msgspec.json.encode({**msgspec.structs.asdict(report), "violations": violations}))
    sys.exit(EXIT_BROKEN if violations else 0)
