"""Runs the handlers of one queue in a fixed number of slots, fed from a buffer.

    buffer ──▶ slot ──▶ (last attempt: commit its start) ──▶ handler ──▶ slot free, report
                                                               ├ returned      complete
                                                               ├ raised        fail
                                                               ├ suspended     suspend
                                                               ├ interrupted   release
                                                               └ lease lost    see `interruptions`

An async handler, or any handler under middleware, gets a task. Otherwise a thread takes the slot
and runs buffered executions one after another, without waiting for the event loop in between.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import NamedTuple

import msgspec

from timeball.client.handlers.context import (
    CURRENT,
    ExecutionCancelled,
    ExecutionContext,
    WorkerAccess,
)
from timeball.client.handlers.durable.suspension import Snooze, Suspended
from timeball.client.handlers.executors import HandlerSpec, call_plain
from timeball.client.handlers.exits import HandlerExited, mark_as_root
from timeball.client.handlers.outcomes import Prepared, encode_result
from timeball.client.handlers.process_pool import ProcessPool
from timeball.client.handlers.run_hooks import has_called_failure_hooks
from timeball.client.handlers.thread_pool import Mailbox, ThreadPool
from timeball.client.middleware import HandlerMiddleware, chain
from timeball.client.tasks.durable.run import run_over
from timeball.client.worker.heartbeats import LeaseKeeper
from timeball.client.worker.lease import Lease, clock_of
from timeball.client.worker.prefetch import PrefetchEstimator
from timeball.client.worker.reporter import Reporter
from timeball.client.worker.signals import is_caused_by_signal

Route = Callable[[ExecutionContext], HandlerSpec]
"""Chooses the handler of a delivery; raises if there is none."""

_Outcome = msgspec.Raw | BaseException | None
"""An encoded result, an error, or None for no result."""

_ANNOUNCE_MS = 25
"""The cluster counts `timeout_ms` of a reserved lease from its first heartbeat. If handlers are
short, that heartbeat waits for the next multiple of this time, so that most need none."""


class RunnerEnvironment(NamedTuple):
    """What the runners of a worker share."""

    keeper: LeaseKeeper
    reporter: Reporter
    middleware: Sequence[HandlerMiddleware]
    wall_clock_ms: Callable[[], int]
    outside_loop: Callable[[], AbstractContextManager[None]]
    """Entered around work in threads and processes; see `Environment`."""
    access: WorkerAccess
    lost: Callable[[Lease], None]
    """Gets a lease that was lost or has timed out, when its handler has ended."""


class HandlerRunner:
    """The slots and the buffer of one queue.

    Threads take leases from `buffer` too. The thread that removes a lease owns it.
    """

    def __init__(
        self, queue: str, route: Route, concurrency: int, environment: RunnerEnvironment
    ) -> None:
        self.concurrency = concurrency
        self.busy = 0
        """Occupied slots."""
        self.buffer: deque[Lease] = deque()
        self.running: set[Lease] = set()
        """The leases that occupy slots."""
        self.estimator = PrefetchEstimator(concurrency)
        self.finished = 0
        """Handlers that have ended so far."""
        self.on_capacity: Callable[[], None] = lambda: None
        """Called when a lease has left a slot or the buffer."""
        self._route = route
        self._keeper, self._reporter, middleware, self._wall_clock_ms, outside = environment[:5]
        self._access = access = environment.access
        self._lost = environment.lost
        self._outside_loop = outside
        self._loop = asyncio.get_running_loop()
        self._clock = clock_of(self._loop)
        self._variables = contextvars.copy_context()
        self._middleware = tuple(middleware)
        self._threads_pull = outside is nullcontext
        self._threads = ThreadPool(f"{queue}-handler")
        self._processes = ProcessPool(f"{queue}-handler", self._loop, access, run_over)
        self._mailbox = Mailbox(self._loop)
        self._awaiting_start: set[Lease] = set()
        self._closed = False

    # --- called by the fetcher and the worker ------------------------------------------------

    def add(self, leases: list[Lease]) -> None:
        """Run these leases in order, as slots become free."""
        self.buffer.extend(leases)
        self._fill_slots()

    def take_buffer(self) -> list[Lease]:
        """Empty the buffer; from any thread."""
        return list(iter(self._pop, None))

    def interrupt(self, lease: Lease) -> None:
        """End the handler of a lease whose context is interrupted, or keep it from starting."""
        if lease.finished:
            return
        if lease.task is not None and lease.cancellable:
            lease.task.cancel("the execution was interrupted")
        elif lease in self._awaiting_start:
            self._awaiting_start.remove(lease)
            self._reporter.release(lease)  # its start may still be committed
            self._free_slot(lease)
        elif lease not in self.running:
            try:
                self.buffer.remove(lease)
            except ValueError:
                return  # a thread has just taken it, and sees the interrupt
            self._report(lease, ExecutionCancelled())
            self.on_capacity()

    def start_settled(self, lease: Lease, committed: bool) -> None:
        """Run the handler of a last attempt if the cluster has committed its start."""
        if lease in self._awaiting_start:
            self._awaiting_start.remove(lease)
            if not committed:
                lease.context.lose("the cluster did not accept its start")
            self._launch(lease)

    def close(self) -> None:
        """Cancel the tasks, kill the processes and end the idle threads."""
        self._closed = True
        self.buffer.clear()
        for lease in list(self.running):
            lease.context.stop()
            if lease.task is not None:
                lease.task.cancel()
        self._threads.close()
        self._processes.close()

    # --- slots -------------------------------------------------------------------------------

    def _pop(self) -> Lease | None:
        try:
            return self.buffer.popleft()
        except IndexError:
            return None

    def _fill_slots(self) -> None:
        while self.busy < self.concurrency and self.buffer and (lease := self._pop()):
            self.busy += 1
            self._take_slot(lease)
            self._dispatch(lease)

    def _take_slot(self, lease: Lease) -> None:
        lease.slot_taken_s = self._clock()
        self.running.add(lease)

    def _free_slot(self, lease: Lease) -> None:
        self.running.discard(lease)
        self.busy -= 1
        self._fill_slots()
        self.on_capacity()

    def _dispatch(self, lease: Lease) -> None:
        if _needs_committed_start(lease) and not lease.context.is_interrupted:
            self._awaiting_start.add(lease)
            self._reporter.start(lease)
        else:
            self._launch(lease)

    def _launch(self, lease: Lease) -> None:
        chosen = self._choose(lease)
        if chosen is not None and chosen.run_in != "loop" and self._threads_pull:
            try:
                self._threads.submit(partial(self._run_in_thread, lease, chosen))
            except RuntimeError as error:
                self._loop.call_soon(self._finish, lease, error)
        elif not self._closed:
            # Not `create_task`: an eager task factory would run the handler right here.
            run = self._run_in_task(lease, chosen)
            lease.task = asyncio.Task(run, loop=self._loop, context=self._variables.copy())

    def _choose(self, lease: Lease) -> HandlerSpec | None:
        """Route a lease now, unless middleware must see it, or the routing error, first."""
        if self._middleware:
            return None
        try:
            return self._route(lease.context)
        except Exception:  # noqa: BLE001 (`_call` routes again and raises it)
            return None

    def _begin(self, lease: Lease) -> None:
        """Mark the handler as started; from any thread. Raises if it must not start."""
        now_ms = int(self._clock() * 1_000)
        if lease.deadline_ms <= now_ms:
            lease.expire()
        if lease.context.is_interrupted:
            raise ExecutionCancelled
        lease.started = True
        lease.context.worker_access = self._access
        lease.started_wall_ms = self._wall_clock_ms()
        if lease.reserved and lease.delivery.timeout_ms:
            lease.start_timeout(now_ms)
            if self.estimator.handlers_are_short:
                now_ms += _ANNOUNCE_MS - now_ms % _ANNOUNCE_MS
            self._keeper.beat_by(lease, now_ms)

    def _end(self, lease: Lease) -> None:
        """Record that the handler has ended; from any thread."""
        now_s = self._clock()
        self.estimator.record(now_s - lease.slot_taken_s)
        if lease.limit_ms <= now_s * 1_000:  # it blocked the timer that would have said so
            lease.timed_out = True
            lease.expire()

    def _finish(self, lease: Lease, outcome: _Outcome) -> None:
        self._report(lease, outcome)
        self._free_slot(lease)

    def _report(self, lease: Lease, outcome: _Outcome) -> None:
        lease.finished, lease.task = True, None
        self.finished += 1
        context = lease.context
        if context.error is not None:
            self._lost(lease)
        elif not isinstance(outcome, BaseException):
            self._reporter.complete(lease, outcome)
        elif context.suspending:
            self._reporter.suspend(lease)
        elif is_released(outcome, context) and not has_called_failure_hooks(context):
            self._reporter.release(lease)
        else:
            self._reporter.fail(lease, outcome)

    # --- handlers in tasks -------------------------------------------------------------------

    async def _run_in_task(self, lease: Lease, chosen: HandlerSpec | None) -> None:
        context = lease.context
        outcome: _Outcome
        try:
            self._begin(lease)
            CURRENT.set(context)
            lease.cancellable = True
            if chosen is not None and chosen.run_in == "loop":
                result = await chosen.function(context)
            else:
                result = await self._call_through_middleware(lease)
            if context.durable is not None:
                context.durable.check()
            if context.follow_ups is not None:
                await context.follow_ups.finish()
            outcome = None if result is None else encode_result(result)
        except BaseException as error:  # noqa: BLE001 (even SystemExit fails only this attempt)
            outcome = _caught(error, context)
        if context.durable is not None and not isinstance(outcome, GeneratorExit):
            with suppress(asyncio.CancelledError):  # the lease was interrupted
                await context.durable.drain()
            outcome = context.durable.end(outcome)
        if not self._closed and not self._loop.is_closed():
            self._end(lease)
            self._finish(lease, outcome)

    async def _call_through_middleware(self, lease: Lease) -> object:
        prepared: Prepared | None = None

        async def innermost(context: ExecutionContext) -> object:
            nonlocal prepared
            earlier = context.follow_ups and context.follow_ups.copy()
            try:
                result = await self._call(lease, context)
            except BaseException:
                context.follow_ups = earlier  # middleware may call the handler again
                raise
            prepared = result if type(result) is Prepared else None
            return result if prepared is None else prepared.original

        result = await chain(self._middleware, innermost)(lease.context)
        if lease.context.notes:
            self._reporter.notifier.warn_if_recovered(lease)
        return result if prepared is None else prepared.prepare(result)

    async def _call(self, lease: Lease, context: ExecutionContext) -> object:
        """Route and run a handler: the innermost step of the middleware chain."""
        chosen = self._route(context)
        CURRENT.set(context)
        if context.durable is not None:
            context.durable.rewind()
        if chosen.run_in == "loop":
            mark_as_root()
            try:
                return await chosen.function(context)
            except asyncio.CancelledError:
                context.raise_if_lost()
                raise
        ended: asyncio.Future[object] = self._loop.create_future()
        variables = contextvars.copy_context()
        self._threads.submit(partial(variables.run, self._call_for_task, chosen, context, ended))
        lease.cancellable = False  # the slot is occupied for as long as the thread is
        try:
            with self._outside_loop():
                return await ended
        finally:
            lease.cancellable = True

    def _call_for_task(
        self, chosen: HandlerSpec, context: ExecutionContext, ended: asyncio.Future[object]
    ) -> None:
        try:
            settle = partial(ended.set_result, self._call_blocking(chosen, context))
        except BaseException as error:  # noqa: BLE001 (the task that waits gets it)
            ordinary = isinstance(error, Exception | Suspended) and not isinstance(
                error, StopIteration
            )
            settle = partial(ended.set_exception, error if ordinary else HandlerExited(error))
        self._mailbox.put(self._resume_task, ended, settle)

    def _resume_task(self, ended: asyncio.Future[object], settle: Callable[[], None]) -> None:
        self._threads.finished()
        if not ended.done():
            settle()

    # --- handlers in threads and processes ---------------------------------------------------

    def _call_blocking(self, chosen: HandlerSpec, context: ExecutionContext) -> object:
        if chosen.run_in == "process":
            return self._processes.run(chosen.function, context)
        return call_plain(chosen.function, context)

    def _run_in_thread(self, lease: Lease, chosen: HandlerSpec) -> None:
        """Run a lease, then buffered ones in the same slot until one needs the event loop."""
        while True:
            outcome: _Outcome
            try:
                self._begin(lease)
                result = self._variables.copy().run(self._call_blocking, chosen, lease.context)
                outcome = None if result is None else encode_result(result)
            except BaseException as error:  # noqa: BLE001 (it is the attempt's outcome)
                outcome = _caught(error, lease.context)
            if lease.context.durable is not None:
                outcome = lease.context.durable.end(outcome)
            self._end(lease)
            if (successor := self._pop()) is None:
                break
            self._take_slot(successor)
            following = None if _needs_committed_start(successor) else self._choose(successor)
            if following is None or following.run_in == "loop":
                break
            self._mailbox.put(self._report_from_thread, lease, outcome)
            lease, chosen = successor, following
        self._mailbox.put(self._return_slot, lease, outcome, successor)

    def _report_from_thread(self, lease: Lease, outcome: _Outcome) -> None:
        self.running.discard(lease)
        self._report(lease, outcome)
        self.on_capacity()

    def _return_slot(self, lease: Lease, outcome: _Outcome, successor: Lease | None) -> None:
        self._threads.finished()
        if self._closed:
            return
        if successor is None:
            self._finish(lease, outcome)
        else:
            self._report_from_thread(lease, outcome)
            self._dispatch(successor)


def _caught(error: BaseException, context: ExecutionContext) -> BaseException:
    if isinstance(error, Snooze):  # it may have been created outside the handler
        context.start_durable()
    return error


def is_released(error: BaseException, context: ExecutionContext) -> bool:
    """Whether a handler that raised this was only interrupted, so its attempt does not count."""
    return is_caused_by_signal(error) or (
        context.is_interrupted and isinstance(error, ExecutionCancelled | asyncio.CancelledError)
    )


def _needs_committed_start(lease: Lease) -> bool:
    """Whether this is a reserved last attempt. The cluster does not count one that it never saw
    start, so running it before that could exceed `max_attempts`."""
    return lease.reserved and lease.delivery.attempt >= lease.delivery.max_attempts
