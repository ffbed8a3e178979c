"""What the commands share: options, a work directory, output and orderly shutdown."""

import asyncio
import random
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, Protocol

import click
import msgspec
from rich import box
from rich.console import Console, RenderableType
from rich.progress import Progress, SpinnerColumn, TimeElapsedColumn
from rich.table import Table

from timeball.client.cli.options import Decorator, flag, option
from timeball.client.errors import TimeballError
from timeball.cluster.dev.local_cluster import ChangeRefused, NodeFailed

EXIT_BROKEN = 1
EXIT_INTERRUPTED = 130
WIDTH = 140
"""Of a report that does not go to a terminal."""
_BENCH = str(Path(__file__).parent.parent)

json_option = flag("--json", "Print the report as one JSON object.", to="as_json")


class Show(Protocol):
    """Reports the current step, and the completed share of one that is reported repeatedly."""

    def __call__(self, step: str, share: float | None = None, /) -> None: ...


class WorkloadFailed(Exception):
    """The cluster, a command or a load generator did not do what a benchmark requested."""


_EXPECTED_ERRORS = (
    ChangeRefused,
    NodeFailed,
    ProcessLookupError,
    TimeballError,
    TimeoutError,
    WorkloadFailed,
)
"""Errors that are reported in one line, because they are not bugs in a benchmark."""


def keep_option(what: str) -> Decorator:
    """Return the option `--keep`, an empty directory that exists. Its help says `what` is kept."""

    def prepare(_context: click.Context, _option: click.Parameter, keep: Path | None) -> object:
        if keep is None:
            return None
        keep.mkdir(parents=True, exist_ok=True)
        # Nodes would load an earlier run's data, and the checkers would read its histories.
        if any(keep.iterdir()):
            raise click.BadParameter(f"{keep} is not empty")
        return keep.absolute()

    return option(
        "--keep",
        f"Keep {what} in this new or empty directory.",
        click.Path(file_okay=False, path_type=Path),
        callback=prepare,
    )


def choose_seed(seed: int | None) -> int:
    """Return the given seed or a random one, and print it so that a run can be repeated."""
    chosen = random.SystemRandom().randrange(10**6) if seed is None else seed
    click.echo(f"seed {chosen}", err=True)
    return chosen


@contextmanager
def progress_printer() -> Iterator[Show]:
    """Yield a function that prints each step on stderr, with a progress bar on a terminal.

    Of a repeated step, only the bar shows what follows in parentheses.
    """
    # Standard output is left to the report, which programs read as JSON.
    console = Console(stderr=True)
    last = ""
    columns = (SpinnerColumn(), *Progress.get_default_columns()[:3], TimeElapsedColumn())
    progress = Progress(*columns, console=console, transient=True, refresh_per_second=4)
    task = progress.add_task("Starting", total=None)

    def show(step: str, share: float | None = None, /) -> None:
        nonlocal last
        progress.tasks[0].total = None if share is None else 1.0  # without one, the bar pulses
        progress.update(task, description=step, completed=share)
        line = step if share is None else step.partition(" (")[0]
        if share is None or line != last:
            last = line
            console.print(line, style="dim", markup=False, highlight=False, soft_wrap=True)

    with progress if console.is_terminal else nullcontext():
        yield show


async def _until_signalled[T](running: Coroutine[Any, Any, T]) -> T:
    """Await `running`. SIGINT, SIGTERM or SIGHUP cancels it; a second signal cuts cleanup short."""
    main = asyncio.current_task()
    assert main is not None
    # Nodes and workers have sessions of their own, and would outlive a closed terminal.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, main.cancel)
    return await running


def run_or_exit[T](run: Callable[[Show], Coroutine[Any, Any, T]]) -> T:
    """Run to the end, with a progress printer. Exit on an interrupt or an expected error."""
    try:
        with progress_printer() as show:
            return asyncio.run(_until_signalled(run(show)))
    except asyncio.CancelledError, KeyboardInterrupt:
        click.echo("Interrupted; all processes have been stopped.", err=True)
        sys.exit(EXIT_INTERRUPTED)
    except Exception as error:
        # Task groups wrap the errors of their tasks, and several tasks may raise the same one.
        errors = list(_leaf_exceptions(error))
        if not all(isinstance(leaf, _EXPECTED_ERRORS) for leaf in errors):
            raise
        for line in dict.fromkeys(f"FAILED: {_describe(leaf)}" for leaf in errors):
            click.echo(line, err=True)
        sys.exit(EXIT_BROKEN)


def run_in_directory[T](
    name: str, run: Callable[[Path, Show], Coroutine[Any, Any, T]], keep: Path | None = None
) -> T:
    """Like `run_or_exit`, also passing `run` either `keep` or a temporary directory."""
    with tempfile.TemporaryDirectory(prefix=f"timeball-{name}-") as temporary:
        return run_or_exit(partial(run, keep or Path(temporary)))


def report_and_exit(
    report: object, is_broken: object, render: Callable[[Console], None] | None = None
) -> NoReturn:
    """Print a report with `render`, or else as JSON. Exit with 1 if `is_broken` is true."""
    if render is None:
        click.echo(msgspec.json.encode(report))
    else:
        render(Console(width=None if sys.stdout.isatty() else WIDTH))
    sys.exit(EXIT_BROKEN if is_broken else 0)


def print_figures(
    name: str, measure: Callable[[Path, Show], Coroutine[Any, Any, dict[str, Any]]]
) -> NoReturn:
    """Measure in a temporary directory, and print JSON. Exit with 1 if it lists violations."""
    figures = run_in_directory(name, measure)
    report_and_exit(figures, figures.get("violations"))


def figures_table(
    title: str, columns: Sequence[str], rows: Iterable[Sequence[RenderableType]], note: str = ""
) -> Table:
    """Tabulate rows of a name and figures. With the heading `note`, each ends with a text."""
    table = Table(columns[0], title=title, box=box.SIMPLE, title_justify="left")
    for column in columns[1:]:
        table.add_column(column, justify="right")
    if note:
        table.add_column(note, style="dim")
    for row in rows:
        table.add_row(*row)
    return table


def _describe(error: BaseException) -> str:
    """Some libraries raise errors without a message. Those are described by where they arose."""
    if text := str(error):
        return f"{type(error).__name__}: {text}"
    frames = traceback.extract_tb(error.__traceback__)
    # The innermost frame is usually a library's. The benchmark's own says which step failed.
    last = ([frame for frame in frames if frame.filename.startswith(_BENCH)] or frames)[-1]
    return f"{type(error).__name__} in {last.name}, at {last.filename}:{last.lineno}: {last.line}"


def _leaf_exceptions(error: BaseException) -> Iterator[BaseException]:
    """Yield the exceptions in a group, recursively, or the error itself if it is not a group."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaf_exceptions(inner)
    else:
        yield error
