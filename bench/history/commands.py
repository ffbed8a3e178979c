"""The command `timeball bench history`."""

from __future__ import annotations

from pathlib import Path

import click

from timeball.bench.harness.console import (
    exit_with_json,
    keep_option,
    run_in_directory,
)
from timeball.bench.history.trial import Trial
from timeball.client.errors import TimeballError
from timeball.cluster.dev.local_cluster import NodeFailed


@click.command()
@click.option(
    "--jobs",
    type=click.IntRange(min=100, max=10_000_000),
    default=100_000,
    help="Number of jobs to run.",
)
@click.option(
    "--sample",
    type=click.IntRange(min=1),
    default=1_000,
    help="Number of executions to read back from every node.",
)
@click.option("--seed", type=int, help="Chooses the sample. Default: random.")
@keep_option("logs and data")
def history(jobs: int, sample: int, seed: int | None, keep: Path | None) -> None:
    """Run jobs through two leader kills and a wiped disk, then check every node's history.

    Prints one JSON object. Exits with 1 if a node returns a sampled execution wrongly or not at
    all, or if its statistics or dead letters do not add up to exactly what was submitted.
    """
    report = run_in_directory(
        "history",
        lambda directory, show: Trial(jobs, min(sample, jobs), seed, directory, show).run(),
        (NodeFailed, TimeballError, TimeoutError),
        keep,
    )
    exit_with_json(report, report.violations)
