"""`run_worker`: the main function of a program that runs tasks, such as `timeball worker`."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing, nullcontext
from typing import Any

from timeball._allocator import is_malloc_configured, return_large_blocks
from timeball.client.api.client import Client
from timeball.client.api.connection import FilePath, Urls, resolve
from timeball.client.api.current import configured_middleware, working_with
from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.errors import TimeballError
from timeball.client.handlers.attempt_output import KeepLogs
from timeball.client.handlers.process_tree import reap_orphans
from timeball.client.middleware import HandlerMiddleware
from timeball.client.runtime.logs import LogFormat
from timeball.client.tasks import App, Task
from timeball.client.worker.hosting.console import configure_logging, log_banner, settle_logging
from timeball.client.worker.hosting.discovery import (
    Source,
    WorkerStartError,
    check_schedules,
    discover,
    import_object,
    periodic_tasks,
)
from timeball.client.worker.hosting.health.probe import HEALTH_VARIABLE, Probe
from timeball.client.worker.hosting.hooks import Hook
from timeball.client.worker.hosting.link import Status, SupervisorLink
from timeball.client.worker.hosting.locations import source_directories
from timeball.client.worker.hosting.process import (
    HostedWorker,
    Recycler,
    StopTimeouts,
    WorkerProcess,
)
from timeball.client.worker.hosting.supervisor import Supervisor
from timeball.client.worker.stopping_handlers import KILL_GRACE_MS
from timeball.client.worker.worker import CONCURRENCY

log = logging.getLogger("timeball.worker")

RECYCLE_DRAINS, MIN_RECYCLE_DRAIN_MS = 20, 10_000
"""The default of `recycle_drain_ms`, in multiples of `drain_ms`, and its least value."""


def run_worker(
    tasks: Sequence[Source] | App,
    *,
    queues: Sequence[str] = (),
    concurrency: int | Mapping[str, int] = CONCURRENCY,
    prefetch: int | None = None,
    processes: int = 1,
    max_jobs: int | None = None,
    max_memory_bytes: int | None = None,
    reload: bool = False,
    on_startup: Sequence[Hook] = (),
    on_shutdown: Sequence[Hook] = (),
    middleware: Sequence[HandlerMiddleware | str] = (),
    name: str | None = None,
    tags: Sequence[str] = (),
    lease_ms: Duration = 10_000,
    drain_ms: Duration = 30_000,
    recycle_drain_ms: Duration | None = None,
    kill_grace_ms: Duration | None = KILL_GRACE_MS,
    hold_timeouts: bool = True,
    isolate_crashes: bool = True,
    log_format: LogFormat = "text",
    log_level: str = "info",
    tracebacks: bool = False,
    keep_logs: KeepLogs = "failed",
    urls: Urls = None,
    api_key: str | None = None,
    api_key_file: FilePath | None = None,
    ca_file: FilePath | None = None,
    health: str | None = None,
    until_empty: bool = False,
) -> None:
    """Run tasks until SIGTERM or SIGINT, as `timeball worker` does. Call it in the main thread.

    With `processes`, `max_jobs`, `max_memory_bytes` or `reload`, this process becomes a supervisor.
    So does a process with a stuck task. Each worker process runs the program's command line again,
    and must reach this same call.

    Args:
        tasks: Tasks, apps, and names of modules whose tasks and hooks are used.
        queues: Serve only these queues. One that no task names gets all tasks. Default: theirs.
        concurrency: Jobs at a time per queue and process: one number, or one per queue name. The
            name "*" stands for the other queues.
        processes: The number of worker processes.
        max_jobs: Replace a process after this many jobs.
        max_memory_bytes: Replace a process whose resident memory exceeds this after a job.
        reload: Replace the processes when a source file changes. For development.
        until_empty: Also return once no job of the queues runs, and none that is due can start
            here. It waits for rate limits, but not for pauses or for jobs that are due later.
        on_startup: Plain or async functions that each process calls before it claims jobs.
            A generator continues from its `yield` when the process stops.
        on_shutdown: Functions that each process calls after its last job, in reverse order.
        middleware: As for `Worker`. An item may also be a reference such as "myapp.tasks:timed".
        name: The worker's name. With several processes, each appends its number.
        drain_ms: How long running jobs may continue after a signal.
        recycle_drain_ms: The timeout that jobs without one get when their process has reached a
            limit. Default: 20 times `drain_ms`, at least 10 s.
        kill_grace_ms: How long a task may run on after its timeout, its cancellation or the loss
            of its lease. Then it is stuck, and its process is replaced. None: never.
        hold_timeouts, isolate_crashes: As for `Worker`.
        health: Serve `/healthz`, `/readyz` and `/metrics` for all processes at this `HOST:PORT`.
            Default: `TIMEBALL_WORKER_HEALTH`. "" turns it off.
        log_format, log_level: Used unless the program has configured logging itself.
        tracebacks: Log the traceback of each failure in text logs, not only one line.
        prefetch, tags, lease_ms, keep_logs, urls, api_key, api_key_file, ca_file: As for `Worker`.

    Raises:
        WorkerStartError: A module, task or start-up hook is broken, the health address cannot be
            used, or the cluster refused a supervised process.
        TimeballError: As for `Worker.run`, without a supervisor.
    """
    _check(tasks, queues, processes=processes, max_jobs=max_jobs, max_memory_bytes=max_memory_bytes)
    drain_ms = duration_ms(drain_ms, "drain_ms")
    if recycle_drain_ms is None:
        recycle_drain_ms = max(RECYCLE_DRAINS * drain_ms, MIN_RECYCLE_DRAIN_MS)
    timeouts = StopTimeouts(
        drain_ms,
        duration_ms(recycle_drain_ms, "recycle_drain_ms"),
        None if kill_grace_ms is None else duration_ms(kill_grace_ms, "kill_grace_ms"),
    )
    if not isinstance(health, str | None):
        raise TypeError(f"health takes an address such as ':9400', got {health!r}")
    connection = resolve(urls, api_key, api_key_file, ca_file, urls_later=True)
    configure_logging(log_format, log_level, tracebacks)
    recycles = max_jobs is not None or max_memory_bytes is not None
    reap_orphans()
    link = SupervisorLink.inherited(drain_ms)
    parent = link or Supervisor(processes, drain_ms, duration_ms(lease_ms, "lease_ms"), reload)
    health = os.environ.get(HEALTH_VARIABLE) if health is None else health
    server = parent.serve_health(health) if health and isinstance(parent, Supervisor) else None
    if isinstance(parent, Supervisor) and (processes > 1 or recycles or reload or parent.resumes):
        if os.name != "posix":
            raise WorkerStartError("several processes, recycling and reloading need Linux or macOS")
        settle_logging()
        with closing(server) if server else nullcontext():
            asyncio.run(parent.run())
        return
    if link is not None and name is not None and processes > 1:
        name = f"{name}-{link.slot}"
    first = link is None or link.generation == 0
    probe = Probe() if health else None
    if server is not None:
        server.probe = probe
    if not is_malloc_configured():
        return_large_blocks(min_bytes=8 * 1024 * 1024)
    process = WorkerProcess(parent, timeouts, probe)
    process.reloads = reload

    async def work() -> None:
        async with Client(connection, middleware=configured_middleware()) as client:
            try:
                worker = HostedWorker(
                    client,
                    middleware=chain,
                    lease_ms=lease_ms,
                    name=name,
                    tags=tags,
                    keep_logs=keep_logs,
                    hold_timeouts=hold_timeouts,
                    isolate_crashes=isolate_crashes,
                ).among(application.tasks)
                worker.serve_tasks(served, concurrency=slots, prefetch=prefetch)
            except (TypeError, ValueError) as error:
                raise WorkerStartError(str(error)) from error
            worker.until_empty = until_empty
            worker.declare_for(application.modules, force=reload and first)
            if link is not None and link.slot > 1:
                worker.leave_outboxes()
            await check_schedules(connection, periodic)

            def started() -> None:
                settle_logging()
                if link is not None:
                    link.send(Status("ready", directories=source_directories() if reload else []))

            startup = [*on_startup, *application.startup]
            with working_with(client, owns_process=True):
                await process.run(worker, startup, [*on_shutdown, *application.shutdown], started)

    try:
        application = discover([tasks] if isinstance(tasks, App) else tasks, queues=queues)
        connection = application.choose_cluster(connection)
        served = application.tasks_of(queues)
        periodic = periodic_tasks(served, application.modules)
        slots = _slots_by_queue(concurrency, {task.queue for task in served})
        chain = [import_object(each) if isinstance(each, str) else each for each in middleware]
        chain = application.with_django(chain)
        if recycles:
            chain.insert(0, Recycler(max_jobs, max_memory_bytes, process.recycle))
        if link is not None and reload:  # a start-up hook may hang
            link.send(Status("starting", directories=source_directories()))
        if first:
            log_banner(connection.urls, served, slots)
        asyncio.run(work())
    except (WorkerStartError, TimeballError) as error:
        settle_logging()
        if tracebacks and error.__cause__ is not None:
            log.error("the worker cannot continue", exc_info=error.__cause__)
        if link is None:
            raise
        state: Any = "failed" if isinstance(error, WorkerStartError) else "refused"
        link.send(Status(state, str(error), source_directories(error.__cause__)))
        sys.exit(1)  # the supervisor reports it, once
    finally:
        process.close()
        if server is not None:
            server.close()
    if link is not None:
        sys.exit(0)  # what follows this call in the program is for the supervisor


def _check(tasks: object, queues: object, **counts: int | None) -> None:
    for what, given in (("tasks", tasks), ("queues", queues)):
        if isinstance(given, str | Task):
            raise TypeError(f"{what} takes a list, such as [{given!r}]")
    for what, count in counts.items():
        if count is not None and count < 1:
            raise ValueError(f"{what} must be at least 1, got {count}")


def _slots_by_queue(concurrency: int | Mapping[str, int], queues: set[str]) -> dict[str, int]:
    if isinstance(concurrency, int):
        return dict.fromkeys(queues, concurrency)
    for queue in concurrency.keys() - queues - {"*"}:
        raise WorkerStartError(
            f"a concurrency is given for queue {queue!r}, but this worker serves only: "
            + ", ".join(sorted(queues))
        )
    return {queue: concurrency.get(queue, concurrency.get("*", CONCURRENCY)) for queue in queues}
