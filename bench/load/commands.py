"""The load benchmarks of `timeball bench`."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import click
import msgspec

from timeball.bench.harness.console import (
    EXIT_BROKEN,
    run_or_exit,
)
from timeball.bench.load import scenarios
from timeball.bench.load.driver import Observed, RunFailed, Show
from timeball.bench.load.generator_process import GeneratorFailed
from timeball.bench.load.overload import overload as measure_overload
from timeball.bench.load.plot import PlotUnavailable, plot, plot_overload
from timeball.bench.load.progress import progress_display
from timeball.bench.load.render import failures, render
from timeball.bench.load.results import Figures
from timeball.bench.load.scale import scale as measure_scale
from timeball.bench.load.wheel_benchmark import compare_wheels
from timeball.cluster.dev.local_cluster import NodeFailed

T = TypeVar("T")
Command = Callable[..., None]

_EXPECTED_ERRORS = (RunFailed, GeneratorFailed, NodeFailed, PlotUnavailable, TimeoutError)


@click.group(context_settings={"show_default": True})
def bench() -> None:
    """Run benchmarks and fault tests on a local three-node cluster, with fsync enabled.

    Commands that have --urls can use an existing cluster instead.
    """


def _options(*names: str) -> Callable[[Command], Command]:
    """Combine shared options into those of one benchmark."""

    def add(command: Command) -> Command:
        for name in reversed((*names, "json")):
            command = _SHARED[name](command)
        return command

    return add


_SHARED: dict[str, Callable[[Command], Command]] = {
    "rate": click.option(
        "--rate",
        type=click.FloatRange(min=1, max=1_000_000),
        default=1_000.0,
        help="Executions due per second.",
    ),
    "seconds": click.option(
        "--seconds",
        type=click.FloatRange(min=0.5, max=86_400),
        default=10.0,
        help="Duration of the measurement.",
    ),
    "warmup": click.option(
        "--warmup",
        "warmup_s",
        type=click.FloatRange(min=0.5, max=600),
        default=3.0,
        help="Seconds of load before the measurement. Checked for correctness, but not measured.",
    ),
    "mode": click.option(
        "--mode",
        type=click.Choice(["steady", "preloaded"]),
        default="steady",
        help="steady: submit jobs during the run. preloaded: submit all before the first is due.",
    ),
    "client": click.option(
        "--client",
        type=click.Choice(["raw", "library"]),
        default="raw",
        help="raw: minimal load generators, which show the server's own limit. library: the public"
        " Client, @task and Worker, which show what an application gets.",
    ),
    "concurrency": click.option(
        "--concurrency",
        type=click.IntRange(1, 100_000),
        help="With --client library: the concurrency of each Worker.  [default: the Worker's own]",
    ),
    "workers": click.option(
        "--workers",
        type=click.IntRange(1, 64),
        default=2,
        help="Number of worker processes.",
    ),
    "submitters": click.option(
        "--submitters",
        type=click.IntRange(1, 64),
        default=1,
        help="Number of submitter processes.",
    ),
    "batch": click.option(
        "--batch",
        type=click.IntRange(1, 1_000),
        help="Jobs per create request. 1 disables batching, also for claims.  [default: 10 ms "
        "worth of jobs, at least 100]",
    ),
    "claim": click.option(
        "--claim",
        type=click.IntRange(1, 1_000),
        help=f"Maximum executions per claim.  [default: {scenarios.CLAIM}, or 1 with --batch 1]",
    ),
    "executions": click.option(
        "--executions",
        type=click.IntRange(1, 20_000_000),
        default=10_000,
        help="Number of executions.",
    ),
    "pending": click.option(
        "--pending",
        type=click.IntRange(0, 20_000_000),
        default=0,
        help="Number of additional jobs that stay pending throughout, due far in the future.",
    ),
    "kill": click.option(
        "--kill-leader-every",
        "kill_leader_every_s",
        type=click.FloatRange(min=0, max=86_400),
        default=0.0,
        show_default=False,
        help="Kill the leader (SIGKILL) and restart it at this interval, in seconds.",
    ),
    "snapshot": click.option(
        "--snapshot-meanwhile",
        is_flag=True,
        help="Make each node take a snapshot during the measurement; fail if none was taken.",
    ),
    "secure": click.option("--secure", is_flag=True, help="Run the cluster with TLS and API keys."),
    "archive": click.option(
        "--archive/--no-archive",
        default=True,
        help="Whether the nodes keep an archive. Its processes count towards their CPU time.",
    ),
    "urls": click.option(
        "--urls",
        default="",
        show_default=False,
        help="Use an existing cluster: node URLs, separated by commas.",
    ),
    "plot": click.option(
        "--plot",
        "plot_path",
        type=click.Path(dir_okay=False, writable=True, path_type=Path),
        help="Plot the results to this PNG file.",
    ),
    "p99": click.option(
        "--p99-ms",
        type=click.FloatRange(min=0.1),
        default=25.0,
        help="A rate counts as sustained if its p99 fire lag is at most this many milliseconds.",
    ),
    "from": click.option(
        "--from",
        "lowest",
        type=click.FloatRange(min=1, max=1_000_000),
        default=10_000.0,
        help="First rate to try, in executions per second.",
    ),
    "to": click.option(
        "--to",
        "highest",
        type=click.FloatRange(min=1, max=1_000_000),
        default=60_000.0,
        help="Highest rate to try, in executions per second.",
    ),
    "json": click.option(
        "--json",
        "json_path",
        type=click.Path(dir_okay=False, writable=True, allow_dash=True, path_type=Path),
        help="Write the results as JSON to this file, or with `-` to stdout instead of the table.",
    ),
}
_LOAD = ("rate", "seconds", "warmup", "mode", "workers", "submitters", "batch", "claim", "pending")
_SEARCH = ("p99", "from", "to", "seconds", "warmup", "workers", "submitters", "batch", "claim")
_CLIENT = ("client", "concurrency")


@bench.command("fire-lag")
@_options(*_LOAD, *_CLIENT, "kill", "snapshot", "secure", "archive", "urls", "plot")
def fire_lag(json_path: Path | None, plot_path: Path | None, **given: Any) -> None:
    """Measure fire lag at a fixed rate: the time from a job's due time until a worker has it.

    With --client library, the lag ends when the task's function starts.
    """
    _run_and_plot("Fire lag", scenarios.fire_lag, given, json_path, plot_path)


@bench.command()
@_options(*_SEARCH, *_CLIENT, "urls", "plot")
def peak(json_path: Path | None, plot_path: Path | None, **given: Any) -> None:
    """Find the highest sustainable rate. Each rate is tried on a new cluster."""
    _run_and_plot("Peak", scenarios.peak, given, json_path, plot_path)


@bench.command()
@click.option(
    "--held",
    type=click.FloatRange(min=2, max=250_000),
    help="The highest held rate, if it is known.  [default: search for it, as `peak` does]",
)
@_options(*_SEARCH, *_CLIENT, "plot")
def overload(
    json_path: Path | None, plot_path: Path | None, held: float | None, **given: Any
) -> None:
    """Measure the delivered rate at half, once, twice and four times the highest held rate."""
    figures = _run(partial(measure_overload, held=held), given)
    _plot(partial(plot_overload, figures), plot_path)
    _finish("Overload", figures, json_path)


@bench.command()
@_options("executions", "submitters", "batch", "urls")
def submit(json_path: Path | None, **given: Any) -> None:
    """Measure how many jobs per second can be created."""
    _finish("Submit", _run(scenarios.submit, given), json_path)


@bench.command()
@_options("executions", "workers", "batch", "claim", "urls")
def claim(json_path: Path | None, **given: Any) -> None:
    """Measure how many executions per second can be claimed from a backlog."""
    _finish("Claim", _run(scenarios.claim, given), json_path)


@bench.command()
@_options("executions", "workers", "batch", "claim", "urls")
def burst(json_path: Path | None, **given: Any) -> None:
    """Make all executions due at the same time, and measure how long delivering them takes."""
    _finish("Burst", _run(scenarios.burst, given), json_path)


@bench.command()
@click.option(
    "--executions",
    "--pending",
    "pending",
    type=click.IntRange(0, 20_000_000),
    default=100_000,
    help="Number of pending one-shot jobs, due far in the future.",
)
@click.option("--keyed", is_flag=True, help="Also measure jobs with idempotency keys.")
@_options(*(name for name in _LOAD if name != "pending"), "plot")
def scale(json_path: Path | None, plot_path: Path | None, **given: Any) -> None:
    """Measure memory, fire lag, snapshots and restarts with many pending executions."""
    _run_and_plot("Scale", measure_scale, given, json_path, plot_path)


@bench.command()
@_options(*_LOAD, *_CLIENT, "kill", "plot")
def failover(json_path: Path | None, plot_path: Path | None, **given: Any) -> None:
    """Kill the leader repeatedly (by default every 10 s), and measure the gaps in delivery."""
    given["kill_leader_every_s"] = given["kill_leader_every_s"] or 10.0
    _run_and_plot("Fail-over", scenarios.failover, given, json_path, plot_path)


@bench.command()
@click.option(
    "--entries",
    type=click.IntRange(1_000, 10_000_000),
    multiple=True,
    default=(10_000, 100_000, 1_000_000),
    help="Number of timers. Repeatable.",
)
@_options()
def wheel(json_path: Path | None, entries: tuple[int, ...]) -> None:
    """Compare the timing wheel with a heap and a sorted list. Starts no cluster."""
    with progress_display() as show:
        figures = compare_wheels(entries, show)
    _finish("Wheel", figures, json_path)


def _run_and_plot(
    title: str,
    measure: Callable[
        [Path, scenarios.Options, Show], Coroutine[Any, Any, tuple[Figures, Observed]]
    ],
    given: dict[str, Any],
    json_path: Path | None,
    plot_path: Path | None,
) -> None:
    figures, observed = _run(measure, given)
    _plot(partial(plot, figures, observed), plot_path)
    _finish(title, figures, json_path)


def _plot(draw: Callable[[Path], None], path: Path | None) -> None:
    if path is not None:
        try:
            draw(path)
        except PlotUnavailable as error:
            click.echo(f"No plot: {error}", err=True)


def _run(
    measure: Callable[[Path, scenarios.Options, Show], Coroutine[Any, Any, T]],
    given: dict[str, Any],
) -> T:
    urls = [url.strip() for url in given.pop("urls", "").split(",") if url.strip()]
    options = scenarios.Options(urls=urls, **given)
    if options.lowest > options.highest:
        raise click.BadParameter("--from is higher than --to")
    if options.secure and urls:
        raise click.UsageError("--secure starts its own cluster, so it cannot be used with --urls")
    if not options.archive and urls:
        raise click.UsageError(
            "--no-archive starts its own cluster, so it cannot be used with --urls"
        )
    if options.client == "library" and options.claim is not None:
        raise click.UsageError("--claim requires --client raw: a Worker sizes its own claims")
    if options.client == "raw" and options.concurrency is not None:
        raise click.UsageError("--concurrency requires --client library")
    with (
        tempfile.TemporaryDirectory(prefix="timeball-bench-") as directory,
        progress_display() as show,
    ):
        return run_or_exit(measure(Path(directory), options, show), _EXPECTED_ERRORS)


def _finish(title: str, figures: Figures, json_path: Path | None) -> None:
    """Print the results, and exit with 1 if an execution was early, lost or accepted twice."""
    report = msgspec.json.format(msgspec.json.encode(figures), indent=2)
    if json_path is not None and str(json_path) == "-":
        click.echo(report)
    else:
        if json_path is not None:
            json_path.write_bytes(report + b"\n")
        render(title, figures)
    broken = failures(figures)
    for failure in broken:
        click.echo(f"BROKEN: {failure}", err=True)
    sys.exit(EXIT_BROKEN if broken else 0)
