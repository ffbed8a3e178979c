"""`SyncVirtualCluster`: the virtual cluster for tests that do not use asyncio.

It has its own event loop, which runs in the test's thread and only during calls. Between two calls
workers pause. A plain task that has started continues in its thread until it needs the loop.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from datetime import datetime, timedelta
from functools import partial
from random import Random
from threading import get_ident
from types import TracebackType
from typing import Any, Self

from timeball.client.api.client import Client
from timeball.client.api.sync_client import SyncClient
from timeball.client.definitions.times import Duration
from timeball.client.handlers.context import CURRENT
from timeball.client.runtime.running import calling_execution
from timeball.client.testing.catalog import Tasks, listed_tasks, tasks_for_worker, worker_for
from timeball.client.testing.cluster import DAY, Instant, VirtualCluster, total_duration
from timeball.client.testing.loops import SteppedLoop, responds
from timeball.client.testing.redirect import Redirect
from timeball.client.testing.transport import DirectTransport, blocking_transport
from timeball.client.transport.scopes import current_loop, pausing
from timeball.client.worker import Worker
from timeball.client.worker.hosting.hooks import Hook
from timeball.cluster.dev.embedded import URL


class SyncVirtualCluster:
    """A `VirtualCluster` for plain test functions: ``with SyncVirtualCluster() as cluster:``.

    It has the arguments, methods and exceptions of `VirtualCluster`. It cannot be used inside a
    running event loop.
    """

    def __init__(
        self,
        *,
        tasks: Tasks = (),
        start: Instant | None = None,
        queues: Sequence[str] | None = None,
        seed: int = 0,
        patience: timedelta | None = None,
        patience_s: float | None = None,
        temporary_store: bool = True,
        check_replays: bool | None = None,
        on_startup: Sequence[Hook] = (),
        on_shutdown: Sequence[Hook] = (),
    ) -> None:
        self._cluster = VirtualCluster(
            start=start,
            queues=queues,
            seed=seed,
            patience=patience,
            patience_s=patience_s,
            temporary_store=temporary_store,
            check_replays=check_replays,
            on_startup=on_startup,
            on_shutdown=on_shutdown,
        )
        # The inner cluster gets no tasks.
        # Its worker starts later, once this cluster's redirect applies.
        self._tasks = listed_tasks(tasks)
        self._rng = Random(seed + 1)
        self._loop = SteppedLoop()
        self._stack = ExitStack()

    def __enter__(self) -> Self:
        if current_loop() is not None:
            raise RuntimeError(
                "SyncVirtualCluster cannot be called from a running event loop; use VirtualCluster"
            )
        with ExitStack() as stack:
            stack.callback(self._loop.close)
            guards = stack.enter_context(ExitStack())  # they outlast the cluster
            self._run(self._cluster.__aenter__())
            stack.callback(lambda: self._run(self._cluster.__aexit__(None, None, None)))
            # The loop stops between calls. Without this, another thread would not wait for it.
            stack.enter_context(pausing(self._loop.loop, partial(self._may_wait, get_ident())))
            # The inner cluster's redirect needs a running loop.
            # This one runs the loop for each call.
            self._redirect = Redirect(
                blocking_transport(self._cluster.way, self._run),
                DirectTransport(self._cluster.way, self._await),
                self._cluster._environment,
                spares_named=True,
            )
            self._redirect.stage = self._cluster._stage._replace(run=self._run, arun=self._await)
            guards.enter_context(self._redirect.applied())
            if tasks := tasks_for_worker(self._tasks):
                stack.enter_context(self.working(partial(worker_for, tasks)))
            self._stack = stack.pop_all()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._stack.close()

    def client(
        self,
        *,
        timeout_ms: Duration = 30_000,
        attempt_timeout_ms: Duration = 5_000,
        read_your_writes: bool = True,
    ) -> SyncClient:
        """Return a new `SyncClient` for this cluster, for the test or for handlers in threads."""
        loop = self._loop.loop
        return SyncClient(
            URL,
            timeout_ms=timeout_ms,
            attempt_timeout_ms=attempt_timeout_ms,
            read_your_writes=read_your_writes,
            rng=Random(self._rng.getrandbits(64)),
            monotonic_ms=lambda: int(loop.time() * 1_000),
            transport=blocking_transport(self._cluster.way, self._run),
        )

    @contextmanager
    def working(self, make: Callable[[Client], Worker]) -> Iterator[Worker]:
        """Run the worker that `make` builds from a client, until the block ends.

        Example: ``with cluster.working(lambda client: Worker(client, tasks=[send])):``.
        """

        async def begin() -> Worker:
            return await self._cluster._started(make(self._cluster.client()))

        worker = self._run(begin())
        try:
            yield worker
        finally:
            self._run(worker.stop())

    @contextmanager
    def unreachable(self) -> Iterator[None]:
        """Disconnect all clients and workers from the cluster until the block ends."""
        cut = self._cluster.unreachable()

        async def begin() -> None:
            cut.__enter__()

        # Cutting the network reschedules timers, which needs the running loop. Mending it does not.
        self._run(begin())
        with self._redirect.postponing():
            try:
                yield
            finally:
                cut.__exit__(None, None, None)

    @property
    def now(self) -> datetime:
        """The current virtual time, in UTC."""
        return self._cluster.now

    @property
    def now_ms(self) -> int:
        """The current virtual time, in epoch milliseconds."""
        return self._cluster.now_ms

    def advance(
        self,
        by: timedelta | None = None,
        *,
        days: float = 0,
        hours: float = 0,
        minutes: float = 0,
        seconds: float = 0,
        milliseconds: float = 0,
    ) -> None:
        """Advance time by the sum of the arguments, running everything that becomes due."""
        length = total_duration(
            by, days=days, hours=hours, minutes=minutes, seconds=seconds, milliseconds=milliseconds
        )
        self._pass_time(partial(self._cluster.advance, length))

    def advance_to(self, instant: Instant) -> None:
        """Like `advance`, up to a timestamp. Raises ValueError if it is in the past."""
        self._pass_time(partial(self._cluster.advance_to, instant))

    def run_due(self, *, within: timedelta = DAY) -> timedelta:
        """Run all executions that are due; see `VirtualCluster.run_due`."""
        return self._run_and_relay(self._cluster.run_due, within)

    def run_until_idle(self, *, within: timedelta = DAY) -> timedelta:
        """Run all executions, including retries; see `VirtualCluster.run_until_idle`."""
        return self._run_and_relay(self._cluster.run_until_idle, within)

    def _pass_time(self, advance: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._relay()
        self._run(advance())
        while self._relay():
            self._run(self._cluster.advance())

    def _run_and_relay(
        self, run: Callable[..., Coroutine[Any, Any, timedelta]], within: timedelta
    ) -> timedelta:
        self._relay()
        passed = self._run(run(within=within))
        while self._relay():
            passed += self._run(run(within=within - passed))
        return passed

    def _relay(self) -> bool:
        """Like the inner cluster's, in the test's thread, which a database in memory may need."""
        return not self._cluster.way.is_cut and self._redirect.relay()

    def _may_wait(self, test_thread: int) -> bool:
        """A task waits for the test's next call. A thread of unknown origin has a time limit."""
        if get_ident() == test_thread or not self._cluster._parts()[0].has_outside_work:
            return False
        return bool(calling_execution()) or responds(self._loop.loop, self._cluster._max_freeze_s)

    async def _await[T](self, work: Coroutine[Any, Any, T]) -> T:
        if current_loop() is self._loop.loop:
            return await work
        # `_run` blocks, which would stop the caller's own event loop.
        return await asyncio.to_thread(self._run, work)

    def _run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run in the cluster's loop, from any thread."""
        # A handler waits for the test's next call, so that nothing runs between two calls.
        is_test = CURRENT.get(None) is None
        result = self._loop.run(work, may_drive=is_test)
        if is_test:
            self._cluster._refresh_rows()  # the loop does not have the caller's Flask context
        return result
