"""`timeball worker`: run Python tasks, or a command or a URL for each execution."""

from __future__ import annotations

import asyncio
import logging
import re
import ssl
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, nullcontext
from pathlib import Path
from typing import Any, NamedTuple

import click

from timeball.client.api.client import Client
from timeball.client.api.connection import ConnectionSettings
from timeball.client.cli.context import format_error, require_utf8
from timeball.client.cli.options.connection import connection_options
from timeball.client.cli.options.documents import read_text
from timeball.client.cli.options.duration import DURATION
from timeball.client.cli.options.task_worker import (
    ALL_QUEUES,
    TASK_OPTIONS,
    Concurrency,
    task_worker_options,
)
from timeball.client.errors import TimeballError
from timeball.client.handlers import Handler
from timeball.client.logs import LogFormat, log_format_option, log_to_stderr
from timeball.client.runners import CommandRunner, WebhookRunner
from timeball.client.runners.job_command import JobCommandRunner
from timeball.client.runners.webhook import parse_url
from timeball.client.worker import WorkerStartError, run_worker
from timeball.client.worker.hosting.discovery import Source
from timeball.client.worker.hosting.health.probe import HEALTH_VARIABLE, Probe
from timeball.client.worker.hosting.init import reap_orphans
from timeball.client.worker.hosting.process import HostedWorker

_log = logging.getLogger("timeball.cli")

LEASE_MS = (500, 3_600_000)
"""The shortest and longest lease that the cluster grants."""
RUNNER_CONCURRENCY = 4
RETRY_AFTER_MS = 30_000


class WorkerOptions(NamedTuple):
    """The settings passed to `Worker`."""

    connection: ConnectionSettings
    queue: str
    concurrency: int
    lease_ms: int
    drain_ms: int
    name: str | None
    tags: tuple[str, ...]


@click.command()
@click.argument("modules", nargs=-1, metavar="[MODULE]...")
@click.option(
    "--queue",
    "queues",
    multiple=True,
    help="Queue to claim jobs from. Repeatable with modules. [default: the queues of all tasks; "
    "'default' with --exec and --http]",
)
@click.option(
    "--exec", "command", metavar="COMMAND", help="Shell command to run for each execution."
)
@click.option(
    "--http", "target", metavar="URL", help="URL to send a POST request to for each execution."
)
@click.option(
    "--allow-commands",
    is_flag=True,
    help="Run the shell commands that jobs carry, such as those of an imported crontab. Anyone "
    "who can submit to the --queue can then run anything as this worker's user.",
)
@click.option(
    "--run-as",
    "users",
    multiple=True,
    metavar="USER",
    help="With --allow-commands, as root: also run the commands of this user. Repeatable.",
)
@click.option(
    "--concurrency",
    type=Concurrency(),
    multiple=True,
    help="Maximum number of executions running at once, per queue and process. Repeat as QUEUE=N "
    "for single queues. [default: 10; 4 with --exec and --http]",
)
@task_worker_options
@click.option(
    "--timeout",
    "timeout_ms",
    type=DURATION,
    help="Time limit for each attempt. The job's own limit also applies. [default: 30s with "
    "--http, none with --exec]",
)
@click.option(
    "--retry-after",
    "retry_after_ms",
    type=DURATION,
    help="With --exec or --http: retry delay after exit code 75, or after a 429 or 503 response "
    "without Retry-After. [default: 30s]",
)
@click.option(
    "--fatal",
    type=int,
    multiple=True,
    metavar="CODE",
    help="With --exec or --http: exit code or HTTP status that fails the job permanently, without "
    "retries. Repeatable. [default: 65 with --exec; 400, 405, 410, 411, 413, 414, 415, 422 and 431 "
    "with --http]",
)
@click.option(
    "--kill-grace",
    "grace_ms",
    type=DURATION,
    help="With --exec: time between SIGTERM and SIGKILL when a command is stopped. With modules: "
    "how long a task may run on after its timeout or cancellation, before its process is "
    "replaced. [default: 5s]",
)
@click.option(
    "--pass-api-key",
    is_flag=True,
    help="With --exec: give the command this worker's API key, URLs and CA file as environment "
    "variables. By default the key is removed from its environment.",
)
@click.option(
    "--header",
    "headers",
    multiple=True,
    help="With --http: extra request header, as 'Name: value'. Repeatable.",
)
@click.option(
    "--headers-file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="With --http: file of extra headers, one per line, with # comments. Keeps secrets out "
    "of the process list.",
)
@click.option(
    "--ca",
    type=click.Path(dir_okay=False),
    help="With --http: PEM file of the webhook server's CA. For the nodes' CA, use --ca-file.",
)
@click.option(
    "--lease",
    "lease_ms",
    type=DURATION,
    default="10s",
    show_default=True,
    help="Lease duration. If this worker dies, its jobs are redelivered after this long.",
)
@click.option(
    "--drain",
    "drain_ms",
    type=DURATION,
    default="30s",
    show_default=True,
    help="How long running jobs may continue after SIGTERM. A second SIGTERM stops them.",
)
@click.option("--name", help="Worker name, recorded with each attempt. [default: host-pid-random]")
@click.option(
    "--tag",
    "tags",
    multiple=True,
    help="Capability of this worker, matched against a job's --requires. Repeatable.",
)
@click.option(
    "--health",
    metavar="HOST:PORT",
    envvar=HEALTH_VARIABLE,
    show_envvar=True,
    help="Serve /healthz (liveness), /readyz (readiness) and /metrics (Prometheus) here, for all "
    "processes. Use :PORT for all interfaces.",
)
@click.option("--quiet", is_flag=True, help="Log only warnings and failures.")
@log_format_option
@connection_options
def worker(**options: Any) -> None:
    """Run Python tasks, or a command or a URL for each execution.

    Each MODULE, such as myapp.tasks, is imported from the current directory. The worker runs the
    functions that it decorates with @task and the tasks of its apps, and creates or updates the
    jobs of periodic ones. MODULE:APP selects one app.

    With --exec or --http, the job's payload is passed as JSON, on standard input or as the request
    body. Details of the execution are passed in the environment variables TIMEBALL_EXECUTION_ID,
    _JOB_ID, _QUEUE, _TOKEN, _ATTEMPT, _MAX_ATTEMPTS, _NOMINAL_MS, _DUE_MS, _TIMEOUT_MS and
    _IDEMPOTENCY_KEY, or in the HTTP headers Timeball-Execution-Id, Timeball-Job-Id and so on, and
    Idempotency-Key. Exit code 0 or a 2xx status means success, and the output is the job's result.

    On SIGTERM the worker finishes its running jobs and exits.
    """
    start_worker(**options)


def start_worker(
    connection: ConnectionSettings,
    modules: tuple[Source, ...],
    command: str | None,
    target: str | None,
    allow_commands: bool,
    users: tuple[str, ...],
    quiet: bool,
    log_format: LogFormat,
    queues: tuple[str, ...],
    concurrency: tuple[tuple[str, int], ...],
    lease_ms: int,
    drain_ms: int,
    name: str | None,
    tags: tuple[str, ...],
    health: str | None,
    **options: Any,
) -> None:
    """Do what `worker` does with its options. `manage.py timeball_worker` calls this too."""
    require_utf8({"queue": queues, "exec": command, "http": target, "name": name, "tag": tags})
    if not LEASE_MS[0] <= lease_ms <= LEASE_MS[1]:
        raise click.BadParameter("the lease must be between 500ms and 1h", param_hint="--lease")
    if users and not allow_commands:
        raise click.UsageError("--run-as requires --allow-commands")
    if bool(modules or allow_commands) + (command is not None) + (target is not None) != 1:
        raise click.UsageError(
            "specify modules with tasks or --allow-commands, or exactly one of --exec COMMAND and"
            " --http URL"
        )
    slots = dict(concurrency)
    tasks: list[Source] = [*modules]
    if allow_commands:
        commands = _job_command_runner(queues, users, options.pop("timeout_ms"))
        tasks += [commands.task(queue) for queue in dict.fromkeys(queues)]
        tags = (*tags, *commands.tags)
    if tasks:
        shared: dict[str, Any] = {"lease_ms": lease_ms, "drain_ms": drain_ms, "tags": tags}
        shared |= {"urls": connection, "name": name, "queues": queues, "concurrency": slots}
        _run_tasks(tasks, quiet, options, log_format=log_format, health=health, **shared)
        return
    _reject_options(options, "requires a module with tasks", *TASK_OPTIONS)
    if options["retry_after_ms"] is None:
        options["retry_after_ms"] = RETRY_AFTER_MS
    queue = queues[-1] if queues else "default"
    if slots.keys() - {queue, ALL_QUEUES}:
        raise click.BadParameter(f"this worker serves only {queue!r}", param_hint="--concurrency")
    most = slots.get(queue, slots.get(ALL_QUEUES, RUNNER_CONCURRENCY))
    settings = WorkerOptions(connection, queue, most, lease_ms, drain_ms, name, tags)
    _configure_logging(log_format, quiet)
    if command is not None:
        runner: CommandRunner | WebhookRunner = _command_runner(command, connection, **options)
    else:
        assert target is not None
        runner = _webhook_runner(target, most, **options)
    reap_orphans()
    try:
        with ExitStack() as stack:
            probe = _serve_health(health, stack) if health else None
            asyncio.run(_work(settings, runner, probe))
    except WorkerStartError as error:
        raise click.ClickException(str(error)) from error
    except TimeballError as error:
        raise click.ClickException(format_error(error)) from error


def _serve_health(address: str, stack: ExitStack) -> Probe:
    from timeball.client.worker.hosting.health.server import HealthServer

    server = HealthServer(address)
    stack.callback(server.close)
    server.probe = Probe()
    return server.probe


def _job_command_runner(
    queues: Sequence[str], users: Sequence[str], timeout_ms: int | None
) -> JobCommandRunner:
    if not queues:
        raise click.UsageError("--allow-commands requires --queue: name the queues that you trust")
    try:
        return JobCommandRunner(users, timeout_ms=timeout_ms)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--run-as") from error


def _run_tasks(
    tasks: Sequence[Source], quiet: bool, options: dict[str, Any], **shared: Any
) -> None:
    if (grace_ms := options.pop("grace_ms")) is not None:
        shared["kill_grace_ms"] = grace_ms
    _reject_options(options, "requires --exec or --http", *sorted(options.keys() - TASK_OPTIONS))
    try:
        run_worker(
            tasks,
            prefetch=options["prefetch"],
            processes=options["processes"] or 1,
            max_jobs=options["max_jobs"],
            max_memory_bytes=options["max_memory_bytes"],
            recycle_drain_ms=options["recycle_drain_ms"],
            hold_timeouts=not options["no_hold_timeouts"],
            isolate_crashes=not options["no_isolate_crashes"],
            reload=bool(options["reload"]),
            middleware=options["middleware"],
            log_level=options["log_level"] or ("warning" if quiet else "info"),
            tracebacks=bool(options["tracebacks"]),
            keep_logs=options["keep_logs"] or "failed",
            **shared,
        )
    except WorkerStartError as error:
        raise click.ClickException(str(error)) from error
    except TimeballError as error:
        raise click.ClickException(format_error(error)) from error


async def _work(
    settings: WorkerOptions, runner: CommandRunner | WebhookRunner, probe: Probe | None
) -> None:
    entered: AbstractAsyncContextManager[Handler] = (
        runner if isinstance(runner, WebhookRunner) else nullcontext(runner)
    )
    async with Client(settings.connection) as client, entered as handler:
        _log.info("working on queue %r, %d at a time", settings.queue, settings.concurrency)
        worker = HostedWorker(
            client,
            settings.queue,
            handler,
            concurrency=settings.concurrency,
            lease_ms=settings.lease_ms,
            name=settings.name,
            tags=settings.tags,
            isolate_crashes=False,  # a command or a request cannot crash the worker
        )
        worker.observe(probe)
        await worker.run(grace_ms=settings.drain_ms)


def _command_runner(
    command: str,
    connection: ConnectionSettings,
    *,
    grace_ms: int | None,
    fatal: tuple[int, ...],
    pass_api_key: bool,
    **options: Any,
) -> CommandRunner:
    _reject_options(options, "requires --http", "headers", "headers_file", "ca")
    keywords = {key: options[key] for key in ("timeout_ms", "retry_after_ms")}
    if grace_ms is not None:
        keywords["grace_ms"] = grace_ms
    if fatal:
        keywords["fatal"] = fatal
    if pass_api_key:
        if connection.api_key is None:
            raise click.UsageError("--pass-api-key requires an API key, but none is configured")
        keywords["extra_env"] = connection.as_environment()
    try:
        return CommandRunner(command, **keywords)
    except ValueError as error:
        raise click.UsageError(str(error)) from error


def _webhook_runner(
    url: str,
    concurrency: int,
    *,
    timeout_ms: int | None,
    retry_after_ms: int,
    fatal: tuple[int, ...],
    headers: tuple[str, ...],
    headers_file: Path | None,
    ca: str | None,
    **options: Any,
) -> WebhookRunner:
    _reject_options(options, "requires --exec", "grace_ms", "pass_api_key")
    try:
        parse_url(url)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--http") from error
    keywords: dict[str, Any] = {"retry_after_ms": retry_after_ms, "ca_file": ca}
    if timeout_ms is not None:
        keywords["timeout_ms"] = timeout_ms
    if fatal:
        keywords["fatal"] = fatal
    try:
        return WebhookRunner(
            url, most=concurrency, extra_headers=read_headers(headers, headers_file), **keywords
        )
    except ValueError as error:
        raise click.UsageError(str(error)) from error
    except OSError as error:
        why = (
            "it contains no PEM certificate" if isinstance(error, ssl.SSLError) else error.strerror
        )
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
            raise ValueError(f"{place}: expected a header in the form 'Name: value'")
        if name.strip().lower() in map(str.lower, headers):
            raise ValueError(f"{place}: the header {name.strip()} is given twice")
        headers[name.strip()] = value.strip()
    return headers


def _reject_options(options: dict[str, Any], why: str, *names: str) -> None:
    shown = {"grace_ms": "--kill-grace", "headers": "--header", "headers_file": "--headers-file"}
    for name in names:
        flag = shown.get(name, "--" + re.sub("_ms$|_bytes$", "", name).replace("_", "-"))
        if options.get(name) not in (None, ()) and options[name] is not False:
            raise click.UsageError(f"{flag} {why}")


def _configure_logging(log_format: LogFormat, quiet: bool) -> None:
    log_to_stderr(log_format, "warning")
    _log.setLevel(logging.INFO)
    logging.getLogger("timeball.runners").setLevel(logging.WARNING if quiet else logging.INFO)
    logging.getLogger("timeball.worker").addFilter(_without_runner_traceback)


def _without_runner_traceback(record: logging.LogRecord) -> bool:
    """Log a failed command or request in one line: the traceback would show only our own code."""
    error = record.exc_info[1] if record.exc_info else None
    if type(error).__module__.startswith("timeball.client.runners"):
        record.exc_info = None
    return True
