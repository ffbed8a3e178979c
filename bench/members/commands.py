"""The command `timeball bench members`."""

from __future__ import annotations

from pathlib import Path

import click

from timeball.bench.harness.console import exit_with_json, keep_option, run_in_directory
from timeball.bench.members.trial import Trial
from timeball.client.errors import TimeballError
from timeball.cluster.dev.local_cluster import ChangeRefused, NodeFailed


@click.command()
@click.option("--rate", type=click.IntRange(1, 10_000), default=1_000, help="Jobs per second.")
@click.option(
    "--pause",
    type=click.FloatRange(1, 600),
    default=10,
    help="Seconds of load before each change, and after the last.",
)
@keep_option("logs, data and recorded histories")
def members(rate: int, pause: float, keep: Path | None) -> None:
    """Go from one node to three, five and three other ones under load, with TLS and API keys.

    Prints one JSON object. Exits with 1 if a call fails, a job is lost, accepted twice or more than
    2 s late, or one of the last nodes lacks any history.
    """
    report = run_in_directory(
        "members",
        lambda directory, show: Trial(rate, pause, directory, show).run(),
        (ChangeRefused, NodeFailed, TimeballError, TimeoutError),
        keep,
    )
    exit_with_json(report, report.violations)
