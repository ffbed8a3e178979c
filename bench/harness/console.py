"""What the commands share: options, a work directory, output and orderly shutdown."""

from __future__ import annotations

import asyncio
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import click
from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

from timeball.client.errors import TimeballError
from timeball.cluster.dev.local_cluster import ChangeRefused, NodeFailed

T = TypeVar("T")
Show = Callable[[str], None]
"""Reports progress."""

EXIT_BROKEN = 1
EXIT_INTERRUPTED = 130
_BENCH = str(Path(__file__).parent.parent)

json_option = click.option(
    "--json", "as_json", is_flag=True, help="Print the report as one JSON object."
)


class WorkloadFailed(Exception):
    """The cluster or a command did not do what a benchmark requested."""


_EXPECTED_ERRORS = (
    ChangeRefused,
    NodeFailed,
    ProcessLookupError,
    TimeballError,
    TimeoutError,
    WorkloadFailed,
)
"""Errors that are reported in one line, because they are not bugs in a benchmark."""


def keep_option(what: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return the option `--keep`. Its help says `what` is kept."""
    return click.option(
        "--keep",
        type=click.Path(file_okay=False, path_type=Path),
        help=f"Keep {what} in this new or empty directory.",
    )


def prepare_keep(keep: Path | None) -> Path | None:
    """Create the directory given as `--keep`, which must be empty, and return its absolute path."""
    if keep is None:
        return None
    keep.mkdir(parents=True, exist_ok=True)
    if any(keep.iterdir()):
        raise click.BadParameter(f"{keep} is not empty", param_hint="--keep")
    return keep.absolute()


@contextmanager
def progress_printer() -> Iterator[Show]:
    """Yield a function that reports progress on stderr: live on a terminal, else line by line."""
    console = Console(stderr=True)
    if not console.is_terminal:
        yield lambda text: click.echo(text, err=True)
        return
    columns = (SpinnerColumn(), TextColumn("{task.description}"), TimeElapsedColumn())
    with Progress(*columns, console=console, transient=True) as progress:
        task = progress.add_task("Starting")

        def show(text: str) -> None:
            progress.update(task, description=text)
            progress.console.print(f"[dim]{text}[/]")

        yield show


async def _until_signalled(running: Coroutine[Any, Any, T]) -> T:
    """Await `running`. SIGINT, SIGTERM or SIGHUP cancels it; a second signal cuts cleanup short."""
    main = asyncio.current_task()
    assert main is not None
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, main.cancel)
    return await running


def run_or_exit(running: Coroutine[Any, Any, T], expected: tuple[type[Exception], ...] = ()) -> T:
    """Run to the end. Report an interrupt, or a usual or `expected` error, and exit."""
    try:
        return asyncio.run(_until_signalled(running))
    except (asyncio.CancelledError, KeyboardInterrupt):
        click.echo("Interrupted; all processes have been stopped.", err=True)
        sys.exit(EXIT_INTERRUPTED)
    except Exception as error:
        errors = list(_leaf_exceptions(error))
        if not all(isinstance(leaf, _EXPECTED_ERRORS + expected) for leaf in errors):
            raise
        for line in dict.fromkeys(f"FAILED: {_describe(leaf)}" for leaf in errors):
            click.echo(line, err=True)
        sys.exit(EXIT_BROKEN)


def run_in_directory(
    name: str,
    run: Callable[[Path, Show], Coroutine[Any, Any, T]],
    keep: Path | None = None,
    expected: tuple[type[Exception], ...] = (),
) -> T:
    """Like `run_or_exit`, passing `run` a progress printer and `keep` or a temporary directory."""
    keep = prepare_keep(keep)
    with (
        tempfile.TemporaryDirectory(prefix=f"timeball-{name}-") as temporary,
        progress_printer() as show,
    ):
        return run_or_exit(run(keep or Path(temporary), show), expected)


def report_console(width: int) -> Console:
    """Return a console for stdout. `width` applies if that is not a terminal."""
    return Console(width=None if sys.stdout.isatty() else width)


def _describe(error: BaseException) -> str:
    """Some libraries raise errors without a message. Those are described by where they arose."""
    if text := str(error):
        return f"{type(error).__name__}: {text}"
    frames = traceback.extract_tb(error.__traceback__)
    last = ([frame for frame in frames if frame.filename.startswith(_BENCH)] or frames)[-1]
    return f"{type(error).__name__} in {last.name}, at {last.filename}:{last.lineno}: {last.line}"


def _leaf_exceptions(error: BaseException) -> Iterator[BaseException]:
    """Yield the exceptions in a group, recursively, or the error itself if it is not a group."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaf_exceptions(inner)
    else:
        yield error
