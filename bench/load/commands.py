"""The load benchmarks of `timeball bench`."""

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

from timeball.bench.harness.compiler import compiler_problem
from timeball.bench.harness.console import EXIT_BROKEN, Show, progress_printer, run_in_directory
from timeball.bench.load import headline as headlines
from timeball.bench.load import peak as peaks
from timeball.bench.load import scenarios
from timeball.bench.load.backlogs import Backlog
from timeball.bench.load.driver import Observed
from timeball.bench.load.plan import ClientKind, Fleet, Mode
from timeball.bench.load.plot import PlotUnavailable, plot, plot_overload
from timeball.bench.load.results import MUST_BE_ZERO, Figures, violations
from timeball.bench.load.verdict import Result, judge
from timeball.bench.load.wheel_benchmark import compare_wheels
from timeball.client.cli.options import combined, flag, option
from timeball.cluster.health.bottlenecks import INSTALL_COMPILED

type Measure[T] = Callable[[Path, scenarios.Options, Show], Coroutine[Any, Any, T]]

_JSON_ONLY = ("settings", "versions", "machine", "account", "fire_lag_hdr")


@click.group(context_settings={"show_default": True})
def bench() -> None:
    """Run benchmarks and fault tests on a local three-node cluster, with fsync enabled.

    Commands that have --urls can use an existing cluster instead.
    """


_RATES = click.FloatRange(1, 1_000_000)
_rate = option("--rate", "Executions due per second.", _RATES, default=1_000.0)
_seconds = option(
    "--seconds", "Duration of the measurement.", click.FloatRange(0.5, 86_400), default=10.0
)
_warmup = option(
    "--warmup",
    "Seconds of load before the measurement. Checked for correctness, but not measured.",
    click.FloatRange(0.5, 600),
    to="warmup_s",
    default=3.0,
)
_mode = option(
    "--mode",
    "steady: submit jobs during the run. preloaded: submit all before the first is due.",
    Mode,
    default="steady",
)
_client = option(
    "--client",
    "raw: minimal load generators, which show the server's own limit. library: the public"
    " Client, @task and Worker, which show what an application gets.",
    ClientKind,
    default="raw",
)
_concurrency = option(
    "--concurrency",
    "With --client library: the concurrency of each Worker.  [default: the Worker's own]",
    click.IntRange(1, 100_000),
)
_workers = option("--workers", "Number of worker processes.", click.IntRange(1, 64), default=2)
_submitters = option(
    "--submitters", "Number of submitter processes.", click.IntRange(1, 64), default=1
)
_batch = option(
    "--batch",
    "Jobs per create request. 1 disables batching, also for claims.  [default: 10 ms "
    "worth of jobs, at least 100]",
    click.IntRange(1, 1_000),
)
_claim_size = option(
    "--claim",
    f"Maximum executions per claim.  [default: {scenarios.CLAIM}, or 1 with --batch 1]",
    click.IntRange(1, 1_000),
)
_executions = option(
    "--executions", "Number of executions.", click.IntRange(1, 20_000_000), default=10_000
)
_pending = option(
    "--pending",
    "Number of additional jobs that stay pending throughout, due far in the future.",
    click.IntRange(0, 20_000_000),
    default=0,
)
_batch_task = option(
    "--batch-task",
    "With --client library: use a batch task with this size.",
    click.IntRange(0, 1_000),
    default=0,
)
_limit_keys = option(
    "--limit-keys",
    "Give the jobs a named limit with this many keys, which they use in turn and never exhaust.",
    click.IntRange(0, 10_000_000),
    default=0,
)
_limit_backlog = option(
    "--limit-backlog",
    "Number of additional due jobs in the same queue, which wait for one more key of that limit.",
    click.IntRange(0, 10_000_000),
    default=0,
)
_kill = option(
    "--kill-leader-every",
    "Kill the leader (SIGKILL) and restart it at this interval, in seconds.",
    click.FloatRange(0, 86_400),
    to="kill_leader_every_s",
    default=0.0,
    show_default=False,
)
_snapshot = flag(
    "--snapshot-meanwhile",
    "Make each node take a snapshot during the measurement; fail if none was taken.",
)
_secure = flag("--secure", "Run the cluster with TLS and API keys.")
_archive = option(
    "--archive/--no-archive",
    "Whether the nodes keep an archive. Its processes count towards their CPU time.",
    default=True,
)
_urls = option(
    "--urls",
    "Use an existing cluster: node URLs, separated by commas.",
    default="",
    show_default=False,
)
_plot_file = option(
    "--plot",
    "Plot the results to this PNG file.",
    click.Path(dir_okay=False, writable=True, path_type=Path),
    to="plot_path",
)
_p99 = option(
    "--p99-ms",
    "A rate counts as sustained if its p99 fire lag is at most this many milliseconds.",
    click.FloatRange(0.1),
    default=25.0,
)
_from = option(
    "--from",
    "First rate to try, in executions per second.",
    _RATES,
    to="lowest",
    default=10_000.0,
)
_to = option(
    "--to",
    "Highest rate to try, in executions per second.",
    _RATES,
    to="highest",
    default=60_000.0,
)
_json_file = option(
    "--json",
    "Write the results as JSON to this file, or with `-` to stdout instead of the table.",
    click.Path(dir_okay=False, writable=True, allow_dash=True, path_type=Path),
    to="json_path",
)

_generators = combined(_workers, _submitters, _batch, _claim_size)
_open_loop = combined(_rate, _seconds, _warmup, _mode, _generators)
_client_options = combined(_client, _concurrency)
_search = combined(_p99, _from, _to, _seconds, _warmup, _generators, _client_options)


@bench.command()
@option("--rate", "Executions due per second.", _RATES, default=headlines.RATE)
@combined(_seconds, _warmup, _client, _plot_file, _json_file)
def headline(**given: Any) -> None:
    """Check that this machine holds 10,000 jobs a second, with a p99 fire lag of at most 100 ms.

    If it does not, say why, and lower the rate until it is held. `make bench` compiles the core
    and runs this.
    """
    _run("Headline", headlines.headline, rows=headlines.summary, **given)


_FLEET = Fleet()


@bench.command()
@option("--rate", "Jobs enqueued per second.", _RATES, default=headlines.RATE)
@option("--workers", "How many are imitated.", click.IntRange(1, 1_000), default=_FLEET.workers)
@option("--slots", "The concurrency of each.", click.IntRange(1, 1_000), default=_FLEET.slots)
@option("--tasks", "How many the app has.", click.IntRange(1, 1_000), default=_FLEET.tasks)
@option("--job-ms", "A job's mean duration.", click.IntRange(0, 2_000), default=_FLEET.job_ms)
@option("--nodes", "How many nodes the cluster has.", click.IntRange(1, 3), default=3)
@combined(_seconds, _warmup, _secure, _urls, _plot_file, _json_file)
def fleet(workers: int, slots: int, tasks: int, job_ms: int, **given: Any) -> None:
    """Like `headline`, for many workers whose jobs take time and are enqueued one by one.

    One process imitates the workers, and another enqueues. The lag counts from the enqueue.
    """
    if given["rate"] * job_ms > 1_000 * workers * slots:
        most = 1_000 * workers * slots // job_ms
        raise click.UsageError(f"these slots finish at most {most:,} jobs a second: lower --rate")
    load = Fleet(workers=workers, slots=slots, tasks=tasks, job_ms=job_ms)
    # `--workers` counts imitations here. In `Options` it counts processes, and one runs them all.
    given |= {"fleet": load, "workers": 1, "batch": 1}
    _run("Fleet", headlines.headline, rows=headlines.fleet_summary, **given)


@bench.command("fire-lag")
@combined(_open_loop, _pending, _client_options, _kill, _snapshot, _secure, _archive)
@combined(_batch_task, _limit_keys, _limit_backlog, _urls, _plot_file, _json_file)
def fire_lag(**given: Any) -> None:
    """Measure fire lag at a fixed rate: the time from a job's due time until a worker has it.

    With --client library, the lag ends when the task's function starts.
    """
    _run("Fire lag", _at_rate(scenarios.fire_lag), **given)


@bench.command()
@combined(_search, _batch_task, _limit_keys, _urls, _plot_file, _json_file)
def peak(**given: Any) -> None:
    """Find the highest sustainable rate. Each rate is tried on a new cluster."""
    _run("Peak", peaks.peak, **given)


@bench.command()
@option(
    "--held",
    "The highest held rate, if it is known.  [default: search for it, as `peak` does]",
    click.FloatRange(2, 250_000),
)
@combined(_search, _plot_file, _json_file)
def overload(held: float | None, **given: Any) -> None:
    """Measure the delivered rate at half, once, twice and four times the highest held rate."""
    _run("Overload", partial(peaks.overload, held=held), **given)


@bench.command()
@combined(_executions, _submitters, _batch, _urls, _json_file)
def submit(**given: Any) -> None:
    """Measure how many jobs per second can be created."""
    verdict = "Created {jobs_per_s} jobs a second, and refused {refused} jobs."
    _run("Submit", _stating(verdict, scenarios.submit), **given)


@bench.command()
@combined(_executions, _workers, _batch, _claim_size, _urls, _json_file)
def claim(**given: Any) -> None:
    """Measure how many executions per second can be claimed from a backlog."""
    verdict = "Leased {leases_per_s} jobs a second from a backlog."
    _run("Claim", _stating(verdict, scenarios.claim), **given)


@bench.command()
@combined(_executions, _workers, _batch, _claim_size, _urls, _json_file)
@flag("--recurring", "Make each job a daily schedule, and measure its first run.")
def burst(**given: Any) -> None:
    """Make all executions due at the same time, and measure how long delivering them takes."""
    verdict = "Delivered {executions} jobs that were due at once within {all_in_hands_ms} ms."
    _run("Burst", _stating(verdict, scenarios.burst), **given)


@bench.command()
@option(
    "--executions, --pending",
    "Number of pending one-shot jobs, due far in the future.",
    click.IntRange(0, 20_000_000),
    to="pending",
    default=100_000,
)
@flag("--keyed", "Also measure jobs with idempotency keys.")
@option(
    "--backlog",
    "Enqueue them as a task's calls. reminders: with keys, over 30 days. campaign: all due in one"
    " second. due: due at once, without a worker.",
    Backlog,
)
@option(
    "--memory-mib",
    "The memory that each node plans for. 0: its share of this machine's.",
    click.IntRange(0),
    default=0,
)
@combined(_open_loop, _plot_file, _json_file)
def scale(**given: Any) -> None:
    """Measure memory, fire lag, snapshots and restarts with many pending executions."""
    if given["keyed"] and given["backlog"]:
        raise click.UsageError("--keyed cannot be used with --backlog, whose reminders have keys")
    _run("Scale", _at_rate(scenarios.scale), **given)


@bench.command()
@combined(_open_loop, _pending, _client_options, _kill, _plot_file, _json_file)
def failover(**given: Any) -> None:
    """Kill the leader repeatedly (by default every 10 s), and measure the gaps in delivery."""
    given["kill_leader_every_s"] = given["kill_leader_every_s"] or 10.0
    _run("Fail-over", _at_rate(scenarios.failover), **given)


@bench.command()
@option(
    "--entries",
    "Number of timers. Repeatable.",
    click.IntRange(1_000, 10_000_000),
    multiple=True,
    default=(10_000, 100_000, 1_000_000),
)
@_json_file
def wheel(json_path: Path | None, entries: tuple[int, ...]) -> None:
    """Compare the timing wheel with a heap and a sorted list. Starts no cluster."""
    with progress_printer() as show:
        figures = compare_wheels(entries, show)
    _finish("Wheel", figures, figures, json_path)


def _at_rate(measure: Measure[tuple[Figures, Observed]]) -> Measure[Result]:
    """Give a scenario the verdict on whether it held its rate."""

    async def judged(directory: Path, options: scenarios.Options, show: Show) -> Result:
        return judge(*await measure(directory, options, show))

    return judged


def _stating(verdict: str, measure: Measure[Figures]) -> Measure[Result]:
    """Give a scenario that has no target rate a verdict, which is a template of its figures."""

    async def stated(directory: Path, options: scenarios.Options, show: Show) -> Result:
        figures = await measure(directory, options, show)
        return Result(verdict.format_map({x: _text(figures[x]) for x in figures}), figures)

    return stated


def _run(
    title: str,
    measure: Measure[Result],
    json_path: Path | None,
    plot_path: Path | None = None,
    urls: str = "",
    rows: Callable[[Figures], Figures] = dict,
    **given: Any,
) -> None:
    """Check the options, measure, and report. A plot shows a run's lags, or else overload."""
    options = scenarios.Options(urls=urls.replace(",", " ").split(), **given)
    if options.lowest > options.highest:
        raise click.BadParameter("--from is higher than --to")
    if options.urls and (options.secure or not options.archive):
        own = "--secure" if options.secure else "--no-archive"
        raise click.UsageError(f"{own} starts its own cluster, so it cannot be used with --urls")
    # An option that a client would ignore is refused, so that no report seems to include it.
    if options.client == "library" and options.claim is not None:
        raise click.UsageError("--claim requires --client raw: a Worker sizes its own claims")
    if options.client == "raw" and options.concurrency is not None:
        raise click.UsageError("--concurrency requires --client library")
    if options.client == "raw" and options.batch_task:
        raise click.UsageError("--batch-task requires --client library")
    result = run_in_directory("bench", lambda directory, show: measure(directory, options, show))
    figures = result.figures
    shown = rows(result.figures)
    if plot_path is not None:
        try:
            if result.observed is None:
                plot_overload(figures, plot_path)
            else:
                plot(figures, result.observed, plot_path)
            shown["plot"] = str(plot_path)
        except (PlotUnavailable, OSError) as error:
            # The plotting library is optional, and its lack must not cost the measured figures.
            click.echo(f"No plot: {error}", err=True)
    # With `--json -`, standard output must hold nothing but the JSON.
    _print_verdict(result, is_local=not options.urls, to_stderr=str(json_path) == "-")
    _finish(title, figures, shown, json_path)


def _print_verdict(result: Result, *, is_local: bool, to_stderr: bool) -> None:
    """A broken guarantee takes the place of any verdict on speed."""
    figures = result.figures
    say = partial(click.secho, err=to_stderr)
    if broken := violations(figures):
        counts = ", ".join(f"{figures[name]:,} {name.replace('_', ' ')}" for name in broken)
        say(f"Broke a guarantee: {counts}.", fg="red", bold=True)
        return
    say(result.verdict, fg="yellow" if result.missed else "green", bold=True)
    if figures["versions"]["core"] != "interpreted":
        return
    # This machine's compiler says nothing about the nodes at `--urls`.
    if is_local and (problem := compiler_problem()):
        say(f"The faster, compiled core cannot be built here, because {problem}.")
    elif is_local and result.missed:
        say("The compiled core needs much less CPU time: `make bench` builds and measures it.")
    elif result.missed:
        say(f"The leader is interpreted: {INSTALL_COMPILED}.")


def _finish(title: str, figures: Figures, rows: Figures, json_path: Path | None) -> None:
    """Print the results, and exit with 1 if an execution was early, lost or accepted twice."""
    report = msgspec.json.format(msgspec.json.encode(figures), indent=2)
    if json_path is not None and str(json_path) == "-":
        click.echo(report)
    else:
        if json_path is not None:
            json_path.write_bytes(report + b"\n")
        _render(title, figures, rows)
    broken = violations(figures)
    for name in broken:
        click.echo(f"BROKEN: {name} = {figures[name]}", err=True)
    # A missed rate depends on the machine, and does not change the exit code.
    sys.exit(EXIT_BROKEN if broken else 0)


def _render(title: str, figures: Figures, rows: Figures) -> None:
    """Print the main figures as a table. The JSON output has all of them."""
    console = Console(width=None if sys.stdout.isatty() else 110)
    machine = figures["machine"]
    versions = figures["versions"]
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
    table.add_column(ratio=1, overflow="fold")
    for name, value in rows.items():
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
