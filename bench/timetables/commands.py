"""The command `timeball bench timetables`."""

from __future__ import annotations

import random
import shutil
import sys
import tempfile
from pathlib import Path

import click
import msgspec

from timeball.bench.chaos.round import RoundRunner
from timeball.bench.harness.console import (
    EXIT_BROKEN,
    json_option,
    keep_option,
    prepare_keep,
    progress_printer,
    report_console,
    run_or_exit,
)
from timeball.bench.timetables.fault_plan import PAUSE_S, SPACING_S
from timeball.bench.timetables.report import render, summarise
from timeball.bench.timetables.trial import TimetablesTrial

WIDTH = 140


@click.command()
@click.option(
    "--minutes",
    type=click.FloatRange(min=0.2, max=120),
    default=10.0,
    help="How long the recurring jobs run.",
)
@click.option(
    "--seed", type=click.IntRange(min=0), help="Random seed. It reproduces the sequence of faults."
)
@click.option(
    "--each-second",
    type=click.IntRange(min=1, max=500),
    default=20,
    help="Number of jobs that fire every second.",
)
@click.option(
    "--each-minute",
    type=click.IntRange(min=0, max=500),
    default=20,
    help="Number of jobs that fire every minute.",
)
@click.option(
    "--spacing",
    type=click.Choice(["5", "6", "10", "12", "15", "20", "30", "60"]),
    default=str(SPACING_S),
    help="Seconds between faults.",
)
@click.option(
    "--pause",
    type=click.FloatRange(min=3, max=60),
    default=PAUSE_S,
    help="Seconds for which a paused leader stays stopped (SIGSTOP).",
)
@keep_option("logs, data and recorded histories")
@json_option
def timetables(
    minutes: float,
    seed: int | None,
    each_second: int,
    each_minute: int,
    spacing: str,
    pause: float,
    keep: Path | None,
    as_json: bool,
) -> None:
    """Fail the leader just as recurring jobs fire, and check that each occurrence runs once.

    The leader is killed, paused or partitioned in turn, either on a full second or 100 ms before
    it. Exits with 1 if an occurrence is missing, duplicated or early, or another guarantee was
    violated, and prints where the logs, data and recorded history are kept.
    """
    keep = prepare_keep(keep)
    chosen = random.SystemRandom().randrange(10**6) if seed is None else seed
    click.echo(f"seed {chosen}", err=True)
    directory = Path(tempfile.mkdtemp(prefix="timeball-timetables-")) if keep is None else keep
    counts = {"each-second": each_second, "each-minute": each_minute}
    trial = TimetablesTrial(chosen, minutes * 60, counts, int(spacing), pause)
    with progress_printer() as show:
        runner = RoundRunner(directory, trial, show)
        done = run_or_exit(runner.execute(1))
    assert runner.run is not None
    report = summarise(chosen, done, runner.run)
    if as_json:
        click.echo(msgspec.json.encode(report))
    else:
        render(report, done, report_console(WIDTH))
    if keep is None and not report.violations:
        shutil.rmtree(directory)
    sys.exit(EXIT_BROKEN if report.violations else 0)
