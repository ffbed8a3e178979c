"""The commands `timeball demo` and `timeball bench`."""

from __future__ import annotations

import asyncio
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import click
from rich.console import Console

from timeball.bench.archive.commands import archive
from timeball.bench.chaos.commands import chaos
from timeball.bench.demo.report import render
from timeball.bench.demo.run import Outcome, run_demo
from timeball.bench.growth.commands import capacity, growth
from timeball.bench.hangups.commands import hangups
from timeball.bench.harness.console import leaf_exceptions, progress_printer, until_signalled
from timeball.bench.harness.polling import WaitTimedOut
from timeball.bench.history.commands import history
from timeball.bench.load.commands import bench
from timeball.bench.ratios.commands import schedule_apply, workflow
from timeball.bench.restore.commands import restore
from timeball.bench.timetables.commands import timetables
from timeball.bench.ui.commands import ui
from timeball.client.errors import TimeballError
from timeball.cluster.dev.local_cluster import NodeFailed

__all__ = ["bench", "demo"]

bench.add_command(archive)
bench.add_command(capacity)
bench.add_command(chaos)
bench.add_command(growth)
bench.add_command(hangups)
bench.add_command(history)
bench.add_command(restore)
bench.add_command(schedule_apply)
bench.add_command(timetables)
bench.add_command(ui)
bench.add_command(workflow)

LIMIT_S = 60.0
"""A demo that takes longer is stopped: the machine is too slow, or something hangs."""
EXIT_BROKEN = 1
EXIT_INTERRUPTED = 130

_FORESEEN = (WaitTimedOut, NodeFailed, TimeballError)
"""Errors that are reported in one line, because they are not bugs in the demo."""


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print the report as one JSON object.")
@click.option(
    "--keep",
    type=click.Path(file_okay=False, path_type=Path),
    help="Keep logs, data and recorded histories in this new or empty directory.",
)
def demo(as_json: bool, keep: Path | None) -> None:
    """Run three nodes and three workers through a series of failures, and verify the guarantees.

    Takes under a minute. Exits with 0 if every guarantee held and every planned failure occurred,
    and with 1 otherwise.
    """
    if keep is not None:
        keep.mkdir(parents=True, exist_ok=True)
        if any(keep.iterdir()):
            raise click.BadParameter(f"{keep} is not empty", param_hint="--keep")
    with _folder(keep) as folder, progress_printer() as tell:
        outcome = _run(folder, tell)
    if as_json:
        click.echo(outcome.as_json())
    else:
        render(outcome, Console(width=None if sys.stdout.isatty() else 120))
    sys.exit(EXIT_BROKEN if outcome.failures else 0)


def _run(folder: Path, tell: Callable[[str], None]) -> Outcome:
    try:
        return asyncio.run(until_signalled(_in_time(folder, tell)))
    except (asyncio.CancelledError, KeyboardInterrupt):
        click.echo("Interrupted; all processes have been stopped.", err=True)
        sys.exit(EXIT_INTERRUPTED)
    except (ExceptionGroup, *_FORESEEN) as error:
        foreseen = list(leaf_exceptions(error))
        if not all(isinstance(leaf, _FORESEEN) for leaf in foreseen):
            raise
        for leaf in foreseen:
            click.echo(f"FAILED: {type(leaf).__name__}: {leaf}", err=True)
        sys.exit(EXIT_BROKEN)


async def _in_time(folder: Path, tell: Callable[[str], None]) -> Outcome:
    limit = asyncio.timeout(LIMIT_S)
    try:
        async with limit:
            return await run_demo(folder, tell)
    except TimeoutError as error:
        what = f"the end of the demo within {LIMIT_S:g} s" if limit.expired() else "a ready cluster"
        raise WaitTimedOut(f"timed out waiting for {what}") from error


@contextmanager
def _folder(keep: Path | None) -> Iterator[Path]:
    if keep is not None:
        yield keep.absolute()
        return
    with tempfile.TemporaryDirectory(prefix="timeball-demo-") as folder:
        yield Path(folder)
