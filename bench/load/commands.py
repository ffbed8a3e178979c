"""The load benchmarks of `timeball bench`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Coroutine
from functools import partial
from pathlib import Path
from typing import Any

import click
import msgspec
from rich import box
from rich.console import Console
from rich.table import Table
from rich.text import Text

from timeball.bench.harness.console import (
    EXIT_BROKEN,
    Decorator,
    Show,
    progress_printer,
    run_in_directory,
)
from timeball.bench.load import peak as peaks
from timeball.bench.load import scenarios
from timeball.bench.load.driver import Observed
from timeball.bench.load.plot import PlotUnavailable, plot, plot_overload
from timeball.bench.load.results import MUST_BE_ZERO, Figures, violations
from timeball.bench.load.scale import scale as measure_scale
from timeball.bench.load.wheel_benchmark import compare_wheels

Command = Callable[..., None]
Measure = Callable[
    [Path, scenarios.Options, Show], Coroutine[Any, Any, Figures | tuple[Figures, Observed]]
]

_JSON_ONLY = ("settings", "versions", "machine", "account", "fire_lag_hdr")


@click.group(context_settings={"show_default": True})
def bench() -> None:
    """Run benchmarks and fault tests on a local three-node cluster, with fsync enabled.

    Commands that have --urls can use an existing cluster instead.
    """


def _options(*names: str) -> Decorator:
    """Combine shared options into those of one benchmark."""

    def add(command: Command) -> Command:
        for name in reversed((*names, "json")):
            command = _SHARED[name](command)
        return command

    return add


_SHARED: dict[str, Decorator] = {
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
def fire_lag(**given: Any) -> None:
    """Measure fire lag at a fixed rate: the time from a job's due time until a worker has it.

    With --client library, the lag ends when the task's function starts.
    """
    _run("Fire lag", scenarios.fire_lag, **given)


@bench.command()
@_options(*_SEARCH, *_CLIENT, "urls", "plot")
def peak(**given: Any) -> None:
    """Find the highest sustainable rate. Each rate is tried on a new cluster."""
    _run("Peak", peaks.peak, **given)


@bench.command()
@click.option(
    "--held",
    type=click.FloatRange(min=2, max=250_000),
    help="The highest held rate, if it is known.  [default: search for it, as `peak` does]",
)
@_options(*_SEARCH, *_CLIENT, "plot")
def overload(held: float | None, **given: Any) -> None:
    """Measure the delivered rate at half, once, twice and four times the highest held rate."""
    _run("Overload", partial(peaks.overload, held=held), **given)


@bench.command()
@_options("executions", "submitters", "batch", "urls")
def submit(**given: Any) -> None:
    """Measure how many jobs per second can be created."""
    _run("Submit", scenarios.submit, **given)


@bench.command()
@_options("executions", "workers", "batch", "claim", "urls")
def claim(**given: Any) -> None:
    """Measure how many executions per second can be claimed from a backlog."""
    _run("Claim", scenarios.claim, **given)


@bench.command()
@_options("executions", "workers", "batch", "claim", "urls")
def burst(**given: Any) -> None:
    """Make all executions due at the same time, and measure how long delivering them takes."""
    _run("Burst", scenarios.burst, **given)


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
def scale(**given: Any) -> None:
    """Measure memory, fire lag, snapshots and restarts with many pending executions."""
    _run("Scale", measure_scale, **given)


@bench.command()
@_options(*_LOAD, *_CLIENT, "kill", "plot")
def failover(**given: Any) -> None:
    """Kill the leader repeatedly (by default every 10 s), and measure the gaps in delivery."""
    given["kill_leader_every_s"] = given["kill_leader_every_s"] or 10.0
    _run("Fail-over", scenarios.failover, **given)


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
    with progress_printer() as show:
        figures = compare_wheels(entries, show)
    _finish("Wheel", figures, json_path)


def _run(
    title: str,
    measure: Measure,
    json_path: Path | None,
    plot_path: Path | None = None,
    urls: str = "",
    **given: Any,
) -> None:
    """Check the options, measure, and report. A plot shows a run's lags, or else overload."""
    options = scenarios.Options(urls=urls.replace(",", " ").split(), **given)
    if options.lowest > options.highest:
        raise click.BadParameter("--from is higher than --to")
    if options.secure and options.urls:
        raise click.UsageError("--secure starts its own cluster, so it cannot be used with --urls")
    if not options.archive and options.urls:
        raise click.UsageError(
            "--no-archive starts its own cluster, so it cannot be used with --urls"
        )
    if options.client == "library" and options.claim is not None:
        raise click.UsageError("--claim requires --client raw: a Worker sizes its own claims")
    if options.client == "raw" and options.concurrency is not None:
        raise click.UsageError("--concurrency requires --client library")
    result = run_in_directory("bench", lambda directory, show: measure(directory, options, show))
    figures, observed = result if isinstance(result, tuple) else (result, None)
    try:
        if plot_path is not None and observed is not None:
            plot(figures, observed, plot_path)
        elif plot_path is not None:
            plot_overload(figures, plot_path)
    except PlotUnavailable as error:
        click.echo(f"No plot: {error}", err=True)
    _finish(title, figures, json_path)


def _finish(title: str, figures: Figures, json_path: Path | None) -> None:
    """Print the results, and exit with 1 if an execution was early, lost or accepted twice."""
    report = msgspec.json.format(msgspec.json.encode(figures), indent=2)
    if json_path is not None and str(json_path) == "-":
        click.echo(report)
    else:
        if json_path is not None:
            json_path.write_bytes(report + b"\n")
        _render(title, figures)
    broken = violations(figures)
    for name in broken:
        click.echo(f"BROKEN: {name} = {figures[name]}", err=True)
    sys.exit(EXIT_BROKEN if broken else 0)


def _render(title: str, figures: Figures) -> None:
    """Print the main figures as a table. The JSON output has all of them."""
    console = Console(width=None if sys.stdout.isatty() else 110)
    machine, versions = figures["machine"], figures["versions"]
    place = (
        f"{machine['cores']} CPUs, load {machine['load_before']} → {machine['load_after']},"
        f" loop {machine['loop_ns']:g} ns, fdatasync {machine['fdatasync_ms']['p50']:g} ms"
    )
    table = Table(
        title=f"[bold]{title}[/] · {versions['core']} core · Python {versions['python']} · {place}",
        title_justify="left",
        box=box.ROUNDED,
        show_header=False,
    )
    table.add_column()
    table.add_column(ratio=1)
    for name, value in figures.items():
        if name not in _JSON_ONLY:
            broken = name in MUST_BE_ZERO and value
            text = Text(_text(value), "bold red" if broken else "")
            table.add_row(name.replace("_", " "), text)
    console.print(table)


def _text(value: Any) -> str:
    if isinstance(value, dict):
        return " · ".join(f"{name} {_text(inner)}" for name, inner in value.items())
    if isinstance(value, list):
        several_lines = any(isinstance(inner, dict) for inner in value)
        return ("\n" if several_lines else ", ").join(_text(inner) for inner in value)
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    return "–" if value is None else str(value)
