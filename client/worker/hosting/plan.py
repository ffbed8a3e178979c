"""Sets up the worker of a program: imports and checks its tasks, and builds the `HostedWorker`.

Signals, logging, supervision and whatever else belongs to the whole process are left to the caller.
"""

import os
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Any

from timeball.client.api.client import Client
from timeball.client.api.connection import ConnectionSettings
from timeball.client.api.current import configured_middleware, release_directory
from timeball.client.definitions.times import Duration
from timeball.client.errors import Unavailable
from timeball.client.handlers.attempt_output import KeepLogs
from timeball.client.hooks.registry import is_generator
from timeball.client.middleware import HandlerMiddleware
from timeball.client.outbox.outbox import deferring_databases
from timeball.client.runtime.directory_layout import is_directory
from timeball.client.runtime.script_names import SCRIPTS
from timeball.client.tasks import App, Task
from timeball.client.tasks.script import imported_name
from timeball.client.tasks.stops import TICKS
from timeball.client.worker.hosting.discovery import (
    Source,
    WorkerStartError,
    check_schedules,
    discover,
    import_object,
    periodic_tasks,
)
from timeball.client.worker.hosting.hooks import Hook, hooks_for
from timeball.client.worker.hosting.hosted_worker import HostedWorker
from timeball.client.worker.hosting.newer_workers import WorkerKey, announcing
from timeball.client.worker.worker import CONCURRENCY

NO_SCHEDULES_VARIABLE = "TIMEBALL_NO_SCHEDULES"


@dataclass(frozen=True, kw_only=True)
class WorkerSettings:
    """The arguments of `run_worker` that describe the worker, and not its process."""

    tasks: Sequence[Source] | App
    queues: Sequence[str]
    concurrency: int | Mapping[str, int]
    prefetch: int | None = None
    on_startup: Sequence[Hook] = ()
    on_shutdown: Sequence[Hook] = ()
    middleware: Sequence[HandlerMiddleware | str] = ()
    name: str | None
    tags: Sequence[str]
    lease_ms: Duration
    hold_timeouts: bool = True
    isolate_crashes: bool = True
    keep_logs: KeepLogs = "failed"
    until_empty: bool = False
    schedules: bool | None
    prune: bool
    is_embedded: bool = False
    """Whether it shares its process with the application; see `App.running`."""
    began_tick: int | None = None
    """When its start began, if that was before its plan was made; see `TICKS`."""

    def __post_init__(self) -> None:
        for what, given in (("tasks", self.tasks), ("queues", self.queues)):
            if isinstance(given, str | Task):
                raise TypeError(f"{what} takes a list, such as [{given!r}]")


class WorkerPlan:
    """What a worker will run, and where. Creating it imports the tasks.

    The caller runs the worker of `open_worker` between the hooks `startup` and `shutdown`. Both
    steps raise `WorkerStartError`.
    """

    def __init__(self, settings: WorkerSettings, connection: ConnectionSettings) -> None:
        # It is taken before the imports, so that an `app.stop()` during them is not lost.
        self.created_tick = settings.began_tick or next(TICKS)
        sources = [settings.tasks] if isinstance(settings.tasks, App) else settings.tasks
        self._settings = settings
        self._program = program = discover(
            sources,
            queues=settings.queues,
            owns_process=not settings.is_embedded,
            prunes=settings.prune,
        )
        is_by_name = all(isinstance(each, str) for each in sources)
        self._imports_script = is_by_name and any(imported_name(x) != x for x in SCRIPTS)
        # The imports come first, because a module may call `configure` or set the environment.
        self.connection = program.choose_cluster(connection)
        self.tasks = program.tasks_of(settings.queues)
        self.functions = {task.name: task.function for task in self.tasks}
        """As they were defined. A test's cluster replaces `tasks` by copies."""
        _refuse_frozen_processes(self.tasks)
        self._periodic = periodic_tasks(self.tasks, program.modules)
        # Only now, because an import may load `.env`.
        self.declares_schedules = _declares_schedules(settings.schedules)
        # This checks the argument only. If the variable turns schedules off, pruning is skipped.
        if settings.prune and settings.schedules is False:
            raise WorkerStartError("a worker that declares no schedules cannot prune them")
        served = {task.queue for task in self.tasks}
        self.slots = _slots_by_queue(settings.concurrency, served)
        self.middleware = program.with_django(
            [import_object(x) if isinstance(x, str) else x for x in settings.middleware]
        )
        self.startup = hooks_for(served, [*settings.on_startup, *program.startup], "startup")
        self.shutdown = hooks_for(served, [*settings.on_shutdown, *program.shutdown], "shutdown")
        # The rest of a generator, after its `yield`, is a shutdown hook too.
        self.has_shutdown = bool(self.shutdown) or any(map(is_generator, self.startup))

    def open_worker(
        self, force_declarations: bool = False
    ) -> AbstractAsyncContextManager[HostedWorker]:
        """Build a worker with a client of its own. Any thread may enter the block that has it."""
        client = Client(self.connection, middleware=configured_middleware())
        return self._connected(self.build_worker(client, force_declarations))

    @asynccontextmanager
    async def _connected(self, worker: HostedWorker) -> AsyncIterator[HostedWorker]:
        async with worker.client as client:
            if aliases := deferring_databases(self.connection.urls):
                raise WorkerStartError(
                    f"the outbox writes to the SQLite database {aliases[0]!r} every second, so "
                    'your own transactions would fail with "database is locked": add '
                    '"transaction_mode": "IMMEDIATE" to its OPTIONS, or "DEFERRED" to accept that'
                )
            await start_directory_node(client)
            if self.declares_schedules:
                await check_schedules(self.connection, self._periodic)
            with ExitStack() as stack:
                if self._settings.is_embedded:  # the program may go on, and replace the directory
                    stack.callback(release_directory, self.connection.urls)
                for app in self._program.apps:
                    stack.enter_context(announcing(self.key_of(app)))
                yield worker

    def key_of(self, app: App) -> WorkerKey:
        """Identify this worker's work for one of its apps."""
        return WorkerKey.of(app.name, self._settings.queues, self.connection.urls)

    def build_worker(self, client: Client, force_declarations: bool = False) -> HostedWorker:
        """Return a worker that uses this client; see also `Declarer.force`."""
        settings = self._settings
        try:
            worker = HostedWorker(
                client,
                middleware=self.middleware,
                lease_ms=settings.lease_ms,
                name=settings.name,
                tags=settings.tags,
                keep_logs=settings.keep_logs,
                hold_timeouts=settings.hold_timeouts,
                isolate_crashes=settings.isolate_crashes,
            ).among(self._program.tasks)
            worker.serve_tasks(self.tasks, concurrency=self.slots, prefetch=settings.prefetch)
        except (TypeError, ValueError) as error:
            raise WorkerStartError(str(error)) from error
        worker.set_host(is_embedded=settings.is_embedded, created_tick=self.created_tick)
        worker.until_empty = settings.until_empty
        declarer = worker.declarer
        declarer.modules = self._program.modules
        declarer.force = force_declarations
        declarer.declares_schedules = self.declares_schedules
        declarer.prunes = settings.prune and self.declares_schedules
        # Other scripts go on declaring as `__main__`, which is part of their stored fingerprints.
        declarer.names_script = settings.prune or settings.is_embedded or self._imports_script
        return worker


async def start_directory_node(client: Client) -> None:
    """Raise `WorkerStartError` for an unusable directory. Unlike an outage, that will not pass."""
    if any(map(is_directory, client.direct_urls)):
        try:
            await client.cluster()
        except Unavailable as error:
            raise WorkerStartError(error.detail) from error


def _refuse_frozen_processes(tasks: Sequence[Task[..., Any]]) -> None:
    """A task's process would run the whole program again, since that is `sys.executable`."""
    for task in tasks:
        if task.handling.run_in == "process" and getattr(sys, "frozen", False):
            raise WorkerStartError(
                f'a frozen program has no Python for task {task.name!r}; use run_in="thread"'
            )


def _declares_schedules(given: bool | None) -> bool:
    if given is not None:
        return given
    value = os.environ.get(NO_SCHEDULES_VARIABLE, "").strip().lower()
    if value in ("1", "true", "yes", "on"):
        return False
    if value in ("", "0", "false", "no", "off"):
        return True
    raise WorkerStartError(f"{NO_SCHEDULES_VARIABLE} must be 1 or 0, got {value!r}")


def _slots_by_queue(concurrency: int | Mapping[str, int], queues: set[str]) -> dict[str, int]:
    if isinstance(concurrency, int):
        return dict.fromkeys(queues, concurrency)
    unserved = concurrency.keys() - queues - {"*"}
    if unserved:
        queue = next(iter(unserved))
        raise WorkerStartError(
            f"a concurrency is given for queue {queue!r}, but this worker serves only: "
            + ", ".join(sorted(queues))
        )
    return {queue: concurrency.get(queue, concurrency.get("*", CONCURRENCY)) for queue in queues}
