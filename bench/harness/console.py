"""Progress output and orderly shutdown for commands that start processes."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

import click
from rich.console import Console
from rich.progress import Progress, SpinnerColumn, TextColumn, TimeElapsedColumn

T = TypeVar("T")

EXIT_BROKEN = 1
EXIT_INTERRUPTED = 130


def prepare_keep(keep: Path | None) -> Path | None:
    """Create the directory given as `--keep`, which must be empty, and return its absolute path."""
    if keep is None:
        return None
    keep.mkdir(parents=True, exist_ok=True)
    if any(keep.iterdir()):
        raise click.BadParameter(f"{keep} is not empty", param_hint="--keep")
    return keep.absolute()


@contextmanager
def progress_printer() -> Iterator[Callable[[str], None]]:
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


def run_or_exit(running: Coroutine[Any, Any, T], expected: tuple[type[Exception], ...]) -> T:
    """Run to the end; on an interrupt or an `expected` error, report it and exit the process."""
    try:
        return asyncio.run(_until_signalled(running))
    except (asyncio.CancelledError, KeyboardInterrupt):
        click.echo("Interrupted; all processes have been stopped.", err=True)
        sys.exit(EXIT_INTERRUPTED)
    except Exception as error:
        errors = list(_leaf_exceptions(error))
        if not all(isinstance(leaf, expected) for leaf in errors):
            raise
        for line in dict.fromkeys(f"FAILED: {type(leaf).__name__}: {leaf}" for leaf in errors):
            click.echo(line, err=True)
        sys.exit(EXIT_BROKEN)


def _leaf_exceptions(error: BaseException) -> Iterator[BaseException]:
    """Yield the exceptions in a group, recursively, or the error itself if it is not a group."""
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaf_exceptions(inner)
    else:
        yield error
