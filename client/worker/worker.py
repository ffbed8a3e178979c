"""The public `Worker`: its options, the queues that it serves, and how it is started and stopped.

    Fetcher ──▶ buffer ──▶ HandlerRunner ──▶ Reporter
       └──────── LeaseKeeper: heartbeats until the report is acknowledged ────┘

A worker outlives any outage: it repeats claims and reports, with jitter, until they are answered.
It ends when it is stopped, locally or through the cluster, or when the cluster rejects its claims.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from types import TracebackType
from typing import Any, NoReturn, Self

from timeball.client.api.client import Client
from timeball.client.api.job_keywords import as_tags
from timeball.client.handlers.context import ExecutionContext, post
from timeball.client.handlers.executors import Handler, RunIn, check_importable, handling
from timeball.client.middleware import HandlerMiddleware
from timeball.client.tasks import Task, TaskRoute
from timeball.client.times import Duration, duration_ms
from timeball.client.worker.runner import Route
from timeball.client.worker.session import GRACE_MS, QueueOptions, Session, WorkerOptions
from timeball.client.worker.signals import on_stop_signal

CONCURRENCY = 10
"""Handlers of one queue that run at a time, by default."""


class Worker:
    """Runs handlers for the executions of one or several queues.

    ``Worker(client, "mail", send)`` runs `send` for one queue; ``Worker(client, tasks=[…])``
    runs tasks, each from its own queue; `serve` and `serve_tasks` add queues before the start.

    `concurrency` bounds how many handlers of a queue run at a time: one number for each queue, or
    one by name. An async handler runs in the event loop, a plain function in a thread, or with
    ``run_in="process"`` in a process of its own. `middleware` is called around each handler, the
    first outermost.

    `prefetch` is how many executions the worker claims beyond its free slots. By default it adapts:
    enough to keep short handlers busy, none for long ones, and an execution that has not started
    after 30 ms is released. A number fixes it, and 0 turns it off.

    Each delivery gets a lease of `lease_ms`, extended while its handler runs. `wait_ms` bounds a
    long poll, and is limited to half the lease. Reports are batched for `gather_ms`, by default 2.
    `tags` are what the worker offers: executions of jobs that require more go to other workers.

    Use as ``await Worker(…).run()``, which ends on SIGTERM, SIGINT and when the cluster is asked
    to terminate it by its `name` (by default unique), or as an asynchronous context manager, or
    with `start` and `stop`. `counts` holds how many executions were claimed, completed, failed,
    released, lost and refused.

    Raises ValueError and TypeError for options and handlers that cannot work.
    """

    def __init__(
        self,
        client: Client,
        queue: str | None = None,
        handler: Handler | None = None,
        *,
        tasks: Sequence[Task[..., Any]] = (),
        concurrency: int | Mapping[str, int] = CONCURRENCY,
        prefetch: int | None = None,
        run_in: RunIn | None = None,
        middleware: Sequence[HandlerMiddleware] = (),
        lease_ms: Duration = 10_000,
        wait_ms: Duration = 5_000,
        gather_ms: Duration | None = None,
        name: str | None = None,
        tags: Sequence[str] = (),
        wall_clock_ms: Callable[[], int] | None = None,
    ) -> None:
        if not isinstance(client, Client):
            raise TypeError(
                f"Worker needs the asynchronous Client, got {type(client).__name__}: use "
                "asyncio.run(Worker(Client(urls), ...).run()). Handlers can be plain functions "
                "and use a SyncClient themselves"
            )
        if (queue is None) != (handler is None):
            raise TypeError("a queue and its handler are given together")
        self.client = client
        self.name = name or f"{socket.gethostname()}-{os.getpid()}-{client.new_request_id()[:8]}"
        defaults, lease_ms = client.surroundings, duration_ms(lease_ms, "lease_ms")
        self._options = WorkerOptions(
            self.name,
            lease_ms,
            min(duration_ms(wait_ms, "wait_ms"), lease_ms // 2),
            defaults.gather_ms if gather_ms is None else duration_ms(gather_ms, "gather_ms"),
            as_tags("tags", tags),
            middleware,
            wall_clock_ms or defaults.wall_clock_ms,
        )
        self._queues: dict[str, QueueOptions] = {}
        self._counts: Counter[str] = Counter()
        self._session: Session | None = None
        self._early_stop_ms: int | None = None
        """The grace period of a `stop` that came before the start, as from another thread."""
        if queue is not None and handler is not None:
            self.serve(queue, handler, concurrency=concurrency, prefetch=prefetch, run_in=run_in)
        if tasks:
            self.serve_tasks(tasks, concurrency=concurrency, prefetch=prefetch)

    def serve(
        self,
        queue: str,
        handler: Handler,
        *,
        concurrency: int | Mapping[str, int] = CONCURRENCY,
        prefetch: int | None = None,
        run_in: RunIn | None = None,
    ) -> Self:
        """Run a handler for the executions of one more queue."""
        if isinstance(handler, Task):
            raise TypeError(f"{handler.name} is a task: pass it as tasks=[{handler.name}]")
        chosen = check_importable(handling(handler, run_in))
        name = f"handler {getattr(handler, '__name__', type(handler).__name__)!r}"
        self._add(queue, lambda _: chosen, lambda _: name, concurrency, prefetch)
        return self

    def serve_tasks(
        self,
        tasks: Sequence[Task[..., Any]],
        *,
        concurrency: int | Mapping[str, int] = CONCURRENCY,
        prefetch: int | None = None,
    ) -> Self:
        """Run tasks, each for the executions of its queue that carry its name."""
        for queue, route in TaskRoute.by_queue(tasks).items():
            self._add(queue, route, _task_name, concurrency, prefetch)
        return self

    def _add(
        self,
        queue: str,
        route: Route,
        handler_name: Callable[[ExecutionContext], str],
        concurrency: int | Mapping[str, int],
        prefetch: int | None,
    ) -> None:
        if self._session is not None:
            raise RuntimeError("queues are added before a worker starts")
        if queue in self._queues:
            raise ValueError(f"the queue {queue!r} has a handler already")
        slots = concurrency if isinstance(concurrency, int) else concurrency.get(queue, CONCURRENCY)
        if not 1 <= slots <= 100_000:
            raise ValueError(f"concurrency is 1 to 100000, got {slots}")
        if prefetch is not None and not 0 <= prefetch <= 100_000:
            raise ValueError(f"prefetch is 0 to 100000, or None to adapt, got {prefetch}")
        self._queues[queue] = QueueOptions(route, handler_name, slots, prefetch)

    @property
    def counts(self) -> Counter[str]:
        """Executions claimed, completed, failed, released, lost and refused so far."""
        return self._counts

    async def __aenter__(self) -> Self:
        self.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.stop()

    def __enter__(self) -> NoReturn:
        raise TypeError("a Worker is asynchronous: use `async with`, or asyncio.run(worker.run())")

    def __exit__(self, *_: object) -> None:
        """Never called; `with` needs it before it calls `__enter__`."""

    def start(self) -> None:
        """Begin to claim, in the running event loop."""
        self._start()

    async def run(self, *, grace_ms: Duration = GRACE_MS) -> None:
        """Work until SIGTERM, SIGINT, `stop` or an instruction to terminate.

        A second signal ends the grace period at once. Outside the main thread no signals arrive:
        call `stop`. Raises `NotFound` if the cluster does not serve the queue and `InvalidRequest`
        if it rejects the claims, after a graceful stop.
        """
        grace_ms = duration_ms(grace_ms, "grace_ms")
        session = self._start()
        session.grace_ms = grace_ms
        with on_stop_signal(session.signalled):
            await session.task

    async def stop(self, grace_ms: Duration = GRACE_MS) -> None:
        """Stop claiming, let handlers finish for `grace_ms`, release the rest, and report all.

        It can be awaited in any event loop: ``asyncio.run(worker.stop())`` stops a worker that
        runs in another thread.
        """
        grace_ms, session = duration_ms(grace_ms, "grace_ms"), self._session
        if session is None:
            self._early_stop_ms = grace_ms
        elif session.task.done():
            if not session.task.cancelled():
                session.task.result()
        elif session.loop is asyncio.get_running_loop():
            session.request_stop(grace_ms)
            await asyncio.shield(session.task)
        elif session.loop.is_running():
            post(session.loop, session.request_stop, grace_ms)
            await session.ended.wait()
        else:
            raise RuntimeError(
                f"the event loop that started worker {self.name} is not running: start and stop "
                "a worker within one asyncio.run(), for example with `async with`"
            )

    def _start(self) -> Session:
        if self._session is not None:
            raise RuntimeError("a worker starts once")
        if not self._queues:
            raise RuntimeError("a worker serves at least one queue: give it a handler or tasks")
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError(
                "Worker.start() needs a running event loop: call it in an async function, or use "
                "asyncio.run(worker.run())"
            ) from None
        self._session = session = Session(self.client, self._options, self._queues, self._counts)
        if self._early_stop_ms is not None:
            session.request_stop(self._early_stop_ms)
        return session


def _task_name(context: ExecutionContext) -> str:
    payload = context.payload
    name = payload.get("task") if isinstance(payload, dict) else None
    return f"task {name[:200]!r}" if isinstance(name, str) else "a job without a task name"
