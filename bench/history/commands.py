"""The command `timeball bench history`."""

from __future__ import annotations

import sys
import tempfile
from pathlib import Path

import click
import msgspec

from timeball.bench.harness.console import EXIT_BROKEN, prepare_keep, progress_printer, run_or_exit
from timeball.bench.history.trial import Trial
from timeball.client.errors import TimeballError
from timeball.cluster.dev.local_cluster import NodeFailed


@click.command()
@click.option(
    "--jobs",
    type=click.IntRange(min=100, max=10_000_000),
    default=100_000,
    show_default=True,
    help="Number of jobs to run.",
)
@click.option(
    "--sample",
    type=click.IntRange(min=1),
    default=1_000,
    show_default=True,
    help="Number of executions to read back from every node.",
)
@click.option("--seed", type=int, help="Chooses the sample. Default: random.")
@click.option(
    "--keep",
    type=click.Path(file_okay=False, path_type=Path),
    help="Keep logs and data in this new or empty directory.",
)
def history(jobs: int, sample: int, seed: int | None, keep: Path | None) -> None:
    """Run jobs through two leader kills and a wiped disk, then check every node's history.

    Prints one JSON object. Exits with 1 if a node returns a sampled execution wrongly or not at
    all, or if its statistics or dead letters do not add up to exactly what was submitted.
    """
    keep = prepare_keep(keep)
    with (
        tempfile.TemporaryDirectory(prefix="timeball-history-") as path,
        progress_printer() as show,
    ):
        trial = Trial(jobs, min(sample, jobs), seed, keep or Path(path), show)
        report = run_or_exit(trial.run(), (NodeFailed, TimeballError, TimeoutError))
    click.echo(msgspec.json.encode(msgspec.to_builtins(report) | {"violations": report.violations}))
    sys.exit(EXIT_BROKEN if report.violations else 0)
