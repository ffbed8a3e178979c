"""`run_worker`: the main function of a program that runs tasks, such as `timeball worker`."""

import asyncio
import logging
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from typing import Any

from timeball._allocator import is_malloc_configured, return_large_blocks
from timeball._system import WINDOWS
from timeball.client.api.connection import ConnectionSettings, FilePath, Urls, resolve
from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.errors import TimeballError
from timeball.client.handlers.attempt_output import KeepLogs
from timeball.client.handlers.process_tree import reap_orphans
from timeball.client.middleware import HandlerMiddleware
from timeball.client.runtime.logs import LogFormat
from timeball.client.runtime.running import calling_execution
from timeball.client.tasks import App
from timeball.client.worker.hosting.console import configure_logging, log_banner, settle_logging
from timeball.client.worker.hosting.discovery import Source, WorkerStartError
from timeball.client.worker.hosting.health.probe import HEALTH_VARIABLE, Probe
from timeball.client.worker.hosting.hooks import Hook
from timeball.client.worker.hosting.link import Status, SupervisorLink
from timeball.client.worker.hosting.locations import source_directories
from timeball.client.worker.hosting.plan import WorkerPlan, WorkerSettings
from timeball.client.worker.hosting.process import StopTimeouts, WorkerProcess
from timeball.client.worker.hosting.recycler import Recycler
from timeball.client.worker.hosting.start_mistakes import refuse_handler_process
from timeball.client.worker.hosting.supervisor import Supervisor
from timeball.client.worker.stopping_handlers import KILL_GRACE_MS
from timeball.client.worker.worker import CONCURRENCY

log = logging.getLogger("timeball.worker")

RECYCLE_DRAINS = 20
"""The default of `recycle_drain_ms`, in multiples of `drain_ms`."""
MIN_RECYCLE_DRAIN_MS = 10_000
"""The least value of that default."""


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
    schedules: bool | None = None,
    prune: bool = False,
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
        schedules: If False, declare no schedules, as for staging. Those that the cluster has go
            on. Default: True, unless `TIMEBALL_NO_SCHEDULES` is 1.
        prune: At the start, remove the schedules that this code no longer declares.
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
    if calling_execution() is None:  # a task itself may run a worker
        refuse_handler_process("run_worker()")
    settings = WorkerSettings(
        tasks=tasks,
        queues=queues,
        concurrency=concurrency,
        prefetch=prefetch,
        on_startup=on_startup,
        on_shutdown=on_shutdown,
        middleware=middleware,
        name=name,
        tags=tags,
        lease_ms=lease_ms,
        hold_timeouts=hold_timeouts,
        isolate_crashes=isolate_crashes,
        keep_logs=keep_logs,
        until_empty=until_empty,
        schedules=schedules,
        prune=prune,
    )
    timeouts = _stop_timeouts(drain_ms, recycle_drain_ms, kill_grace_ms)
    health = os.environ.get(HEALTH_VARIABLE, "") if health is None else health
    hosting = _Hosting(
        processes=processes,
        max_jobs=max_jobs,
        max_memory_bytes=max_memory_bytes,
        reload=reload,
        timeouts=timeouts,
        health=health,
        tracebacks=tracebacks,
    )
    connection = resolve(urls, api_key, api_key_file, ca_file, urls_later=True)
    configure_logging(log_format, log_level, tracebacks)
    # As a container's first process, it must collect orphans. That forks, so no thread may run yet.
    reap_orphans()
    if (link := SupervisorLink.inherited(timeouts.drain_ms)) is not None:
        _work_supervised(settings, connection, hosting, link)
        sys.exit(0)  # what follows this call in the program is for the supervisor
    supervisor = Supervisor(processes, timeouts.drain_ms, duration_ms(lease_ms, "lease_ms"), reload)
    with ExitStack() as stack:
        if health:
            stack.enter_context(closing(supervisor.serve_health(health)))
        # `resumes` means that this process had a stuck task, and has run `exec` to become a
        # supervisor.
        if processes > 1 or hosting.recycles or reload or supervisor.resumes:
            settle_logging()
            asyncio.run(supervisor.run())
        else:
            _work_alone(settings, connection, hosting, supervisor)


def run_in_program(settings: WorkerSettings, connection: ConnectionSettings, drain_ms: int) -> None:
    """Work for `App.run`. A stuck task gets no new process, which would repeat the whole script."""
    reap_orphans()
    hosting = _Hosting(_stop_timeouts(drain_ms, None, kill_grace_ms=None))
    supervisor = Supervisor(1, drain_ms, duration_ms(settings.lease_ms, "lease"), reload=False)
    _work_alone(settings, connection, hosting, supervisor)


@dataclass(frozen=True)
class _Hosting:
    """The arguments of `run_worker` that describe its processes."""

    timeouts: StopTimeouts
    processes: int = 1
    max_jobs: int | None = None
    max_memory_bytes: int | None = None
    reload: bool = False
    health: str = ""
    tracebacks: bool = False

    def __post_init__(self) -> None:
        for what in ("processes", "max_jobs", "max_memory_bytes"):
            if (count := getattr(self, what)) is not None and count < 1:
                raise ValueError(f"{what} must be at least 1, got {count}")
        if WINDOWS and self.max_memory_bytes is not None:
            raise WorkerStartError(
                "a worker cannot limit its memory on Windows: limit its number of jobs instead "
                "(--max-jobs)"
            )
        if not isinstance(self.health, str):
            raise TypeError(f"health takes an address such as ':9400', got {self.health!r}")

    @property
    def recycles(self) -> bool:
        return self.max_jobs is not None or self.max_memory_bytes is not None


def _stop_timeouts(
    drain_ms: Duration, recycle_drain_ms: Duration | None, kill_grace_ms: Duration | None
) -> StopTimeouts:
    drain_ms = duration_ms(drain_ms, "drain_ms")
    if recycle_drain_ms is None:
        recycle_drain_ms = max(RECYCLE_DRAINS * drain_ms, MIN_RECYCLE_DRAIN_MS)
    return StopTimeouts(
        drain_ms,
        duration_ms(recycle_drain_ms, "recycle_drain_ms"),
        None if kill_grace_ms is None else duration_ms(kill_grace_ms, "kill_grace_ms"),
    )


def _work_alone(
    settings: WorkerSettings,
    connection: ConnectionSettings,
    hosting: _Hosting,
    supervisor: Supervisor,
) -> None:
    """Work in the program's only process. `supervisor` starts only if a task gets stuck."""

    async def work(plan: WorkerPlan) -> None:
        async with plan.open_worker() as worker:
            worker.says_that_it_waits = settings.is_embedded
            await process.run(worker, plan.startup, plan.shutdown, settle_logging)

    probe = None
    if supervisor.health is not None:
        probe = supervisor.health.probe = Probe()
    with _worker_process(supervisor, hosting, probe) as process:
        plan = WorkerPlan(settings, connection)
        log_banner(plan.connection.urls, plan.tasks, plan.slots)
        asyncio.run(work(plan))


def _work_supervised(
    settings: WorkerSettings,
    connection: ConnectionSettings,
    hosting: _Hosting,
    link: SupervisorLink,
) -> None:
    """Work in a process that a supervisor has started, and keep that informed."""
    reload = hosting.reload
    is_first = link.generation == 0

    def started() -> None:
        settle_logging()
        link.send(Status("ready", directories=source_directories() if reload else []))

    async def work(plan: WorkerPlan) -> None:
        # With `reload`, code that the cluster knows as superseded is an undone edit, and not an old
        # worker, so it applies at once.
        async with plan.open_worker(force_declarations=reload and is_first) as worker:
            worker.declarer.prunes &= is_first  # a replacement may have older code than others
            # One relay is enough. The supervisor passes it on if the first slot ends for good.
            if link.slot > 1:
                worker.leave_outboxes()
            await process.run(worker, plan.startup, plan.shutdown, started)

    if settings.name is not None and hosting.processes > 1:
        settings = replace(settings, name=f"{settings.name}-{link.slot}")
    try:
        with _worker_process(link, hosting, Probe() if hosting.health else None) as process:
            plan = WorkerPlan(settings, connection)
            if hosting.recycles:
                recycler = Recycler(hosting.max_jobs, hosting.max_memory_bytes, process.recycle)
                # It is outermost, so that a job which it releases reaches no other middleware.
                plan.middleware.insert(0, recycler)
            if reload:  # a start-up hook may hang
                link.send(Status("starting", directories=source_directories()))
            if is_first:
                log_banner(plan.connection.urls, plan.tasks, plan.slots)
            asyncio.run(work(plan))
    except (WorkerStartError, TimeballError) as error:
        state: Any = "failed" if isinstance(error, WorkerStartError) else "refused"
        link.send(Status(state, str(error), source_directories(error.__cause__)))
        sys.exit(1)  # the supervisor reports it, once


@contextmanager
def _worker_process(
    parent: SupervisorLink | Supervisor, hosting: _Hosting, probe: Probe | None
) -> Iterator[WorkerProcess]:
    """Prepare this process for a worker, and log the cause of an error that ends it."""
    # By default glibc keeps large freed blocks, so each thread would hold copies of large values.
    if not is_malloc_configured():
        return_large_blocks(min_bytes=8 * 1024 * 1024)
    with closing(WorkerProcess(parent, hosting.timeouts, probe)) as process:
        process.reloads = hosting.reload
        try:
            yield process
        except (WorkerStartError, TimeballError) as error:
            settle_logging()
            if hosting.tracebacks and error.__cause__ is not None:
                log.error("the worker cannot continue", exc_info=error.__cause__)
            raise
