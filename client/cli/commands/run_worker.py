"""`timeball worker`: run a command or call a URL for each execution, without writing a program."""

from __future__ import annotations

import asyncio
import logging
import ssl
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import click

from timeball.client.api.client import Client
from timeball.client.cli.context import format_error, parse_node_urls, require_utf8, url_option
from timeball.client.cli.options.documents import read_text
from timeball.client.cli.options.duration import DURATION
from timeball.client.errors import TimeballError
from timeball.client.handlers import Handler
from timeball.client.runners import CommandRunner, WebhookRunner
from timeball.client.runners.webhook import parse_url
from timeball.client.worker import Worker

LEASE_MS = (500, 3_600_000)
"""What the cluster grants."""


class WorkerOptions(NamedTuple):
    """How a worker is to work."""

    urls: list[str]
    queue: str
    concurrency: int
    lease_ms: int
    drain_ms: int
    name: str | None
    tags: tuple[str, ...]


@click.command()
@click.option("--queue", default="default", show_default=True)
@click.option("--exec", "command", metavar="COMMAND", help="Run this in a shell.")
@click.option("--http", "target", metavar="URL", help="Send this a POST.")
@click.option(
    "--concurrency",
    type=click.IntRange(1, 10_000),
    default=4,
    show_default=True,
    help="How many executions at a time.",
)
@click.option(
    "--timeout",
    "timeout_ms",
    type=DURATION,
    help="Longest time for one attempt, beside the job's own. [--http: 30s]",
)
@click.option(
    "--retry-after",
    "retry_after_ms",
    type=DURATION,
    default="30s",
    show_default=True,
    help="Until the next attempt after exit code 75, or a 429 or 503 that names no time.",
)
@click.option(
    "--fatal",
    "fatal",
    type=int,
    multiple=True,
    metavar="CODE",
    help="An exit code, or a status, after which there is no further attempt; repeat it. "
    "[--exec: 65; --http: what speaks of the request]",
)
@click.option(
    "--kill-grace",
    "grace_ms",
    type=DURATION,
    help="With --exec: from SIGTERM to SIGKILL, when a command is to end. [5s]",
)
@click.option("--header", "headers", multiple=True, help="With --http: 'Name: value'; repeat it.")
@click.option(
    "--headers-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="With --http: a file of headers, one a line, with # comments; keeps secrets out of ps.",
)
@click.option(
    "--ca",
    type=click.Path(dir_okay=False),
    help="With --http: verify the server by these authorities, in PEM.",
)
@click.option(
    "--lease",
    "lease_ms",
    type=DURATION,
    default="10s",
    show_default=True,
    help="How long after the end of this machine others may take its executions.",
)
@click.option(
    "--drain",
    "drain_ms",
    type=DURATION,
    default="30s",
    show_default=True,
    help="At SIGTERM: how long what runs may go on. A second one ends it.",
)
@click.option("--name", help="What attempts call this worker. [host, process and chance]")
@click.option(
    "--tag",
    "tags",
    multiple=True,
    help="What it offers to jobs that require something; repeat it.",
)
@click.option("--quiet", is_flag=True, help="Log no line for each execution.")
@url_option
def worker(
    urls: Sequence[str],
    command: str | None,
    target: str | None,
    quiet: bool,
    queue: str,
    concurrency: int,
    lease_ms: int,
    drain_ms: int,
    name: str | None,
    tags: tuple[str, ...],
    **options: Any,
) -> None:
    """Run a command, or call a URL, for each execution of a queue.

    The payload comes as JSON, on the standard input or as the body. The environment variables
    TIMEBALL_EXECUTION_ID, _JOB_ID, _QUEUE, _TOKEN, _ATTEMPT, _MAX_ATTEMPTS, _NOMINAL_MS, _DUE_MS,
    _TIMEOUT_MS and _IDEMPOTENCY_KEY, or headers of such names, tell the rest. Exit code 0, or a
    status of 2xx, is success, and the output its result. It ends in good order at SIGTERM.
    """
    require_utf8({"queue": queue, "exec": command, "http": target, "name": name, "tag": tags})
    if not LEASE_MS[0] <= lease_ms <= LEASE_MS[1]:
        raise click.BadParameter("a lease is 500ms to 1h long", param_hint="--lease")
    if (command is None) == (target is None):
        raise click.UsageError("give --exec COMMAND or --http URL, and not both")
    settings = WorkerOptions(
        parse_node_urls(urls), queue, concurrency, lease_ms, drain_ms, name, tags
    )
    _log(quiet)
    if command is not None:
        runner: CommandRunner | WebhookRunner = _command_runner(command, **options)
    else:
        assert target is not None
        runner = _webhook_runner(target, concurrency, **options)
    try:
        asyncio.run(_work(settings, runner))
    except TimeballError as error:
        raise click.ClickException(format_error(error)) from error


async def _work(settings: WorkerOptions, runner: CommandRunner | WebhookRunner) -> None:
    entered: AbstractAsyncContextManager[Handler] = (
        runner if isinstance(runner, WebhookRunner) else nullcontext(runner)
    )
    async with Client(settings.urls) as client, entered as handler:
        told = f"working on queue {settings.queue!r}, {settings.concurrency} at a time"
        click.echo(told, err=True)
        await Worker(
            client,
            settings.queue,
            handler,
            concurrency=settings.concurrency,
            lease_ms=settings.lease_ms,
            name=settings.name,
            tags=settings.tags,
        ).run(grace_ms=settings.drain_ms)


def _command_runner(
    command: str, *, grace_ms: int | None, fatal: tuple[int, ...], **options: Any
) -> CommandRunner:
    _refuse(options, "goes with --http", "headers", "headers_file", "ca")
    chosen = {key: options[key] for key in ("timeout_ms", "retry_after_ms")}
    if grace_ms is not None:
        chosen["grace_ms"] = grace_ms
    if fatal:
        chosen["fatal"] = fatal
    try:
        return CommandRunner(command, **chosen)
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def _webhook_runner(
    url: str,
    most: int,
    *,
    timeout_ms: int | None,
    retry_after_ms: int,
    fatal: tuple[int, ...],
    headers: tuple[str, ...],
    headers_file: Path | None,
    ca: str | None,
    **options: Any,
) -> WebhookRunner:
    _refuse(options, "goes with --exec", "grace_ms")
    try:
        parse_url(url)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--http") from error
    chosen: dict[str, Any] = {"retry_after_ms": retry_after_ms, "ca_file": ca}
    if timeout_ms is not None:
        chosen["timeout_ms"] = timeout_ms
    if fatal:
        chosen["fatal"] = fatal
    try:
        return WebhookRunner(
            url, most=most, extra_headers=read_headers(headers, headers_file), **chosen
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    except OSError as error:
        why = "it holds no PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        raise click.BadParameter(f"cannot read {ca!r}: {why}", param_hint="--ca") from error


def read_headers(given: Sequence[str], file: Path | None) -> dict[str, str]:
    """Parse --header and --headers-file. Raises ValueError, which never quotes a value."""
    lines = [("--header", line) for line in given]
    if file is not None:
        numbered = enumerate(read_text(str(file), "--headers-file").split("\n"), start=1)
        lines += [
            (f"{file}, line {number}", line)
            for number, line in numbered
            if not line.lstrip().startswith("#")
        ]
    headers: dict[str, str] = {}
    for place, line in lines:
        if not line.strip():
            continue
        name, colon, value = line.partition(":")
        if not colon:
            raise ValueError(f"{place}: a header is written 'Name: value'")
        if name.strip().lower() in map(str.lower, headers):
            raise ValueError(f"{place}: the header {name.strip()} is given twice")
        headers[name.strip()] = value.strip()
    return headers


def _refuse(options: dict[str, Any], why: str, *names: str) -> None:
    shown = {"grace_ms": "--kill-grace", "headers": "--header", "headers_file": "--headers-file"}
    for name in names:
        if options.get(name) not in (None, ()):
            raise click.UsageError(f"{shown.get(name, '--' + name)} {why}")


def _log(quiet: bool) -> None:
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", level=logging.WARNING)
    logging.getLogger("timeball.runners").setLevel(logging.WARNING if quiet else logging.INFO)
    logging.getLogger("timeball.worker").addFilter(_without_runner_traceback)


def _without_runner_traceback(record: logging.LogRecord) -> bool:
    """Log a failed command or request in one line: the traceback would show only our own code."""
    error = record.exc_info[1] if record.exc_info else None
    if type(error).__module__.startswith("timeball.client.runners"):
        record.exc_info = None
    return True
