"""Keeps tasks that wait for other jobs, as in `result`, from taking all that those jobs need.

While a wait lasts, the worker asks the leader what the awaited job lacks (`services.task_waits`).
The task then gives up its slot or its place in the limits, and gets them back before its last wait
returns. After the wait's time limit or an error it goes on at once, even beyond a limit. Its
timeouts keep running.
"""

import asyncio
import math
from collections import deque
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial

from timeball.client.api.task_waits import wait_report
from timeball.client.errors import Conflict, TimeballError
from timeball.client.handlers.context import ExecutionCancelled, ExecutionContext, post
from timeball.client.messages import ActivityName, CheckpointResult, WaitTarget
from timeball.client.runtime.running import Watch, result_of, watching
from timeball.client.transport.scopes import clock_of
from timeball.client.worker.idle_leases import is_idle
from timeball.client.worker.lease import Lease
from timeball.client.worker.slots import SlotEnvironment, Slots

MAX_WAITERS = 200
MAX_WAITING_PROCESSES = 32
"""How many tasks of a queue may wait without a slot. Each keeps its memory, thread or process."""
_FIRST_S = 0.1
"""A wait is first reported after this time. The interval then doubles up to `_MAX_S`."""
_MAX_S = 2.0
_RETURN_S = 0.1
_TOO_MANY = (
    "too many tasks of this queue wait for jobs that need their slots. Wait with `run.call` or "
    "`run.wait_for`, which suspend the task, or give the awaited task another queue"
)


@dataclass(eq=False)
class _Wait:
    """One call. Its caller's thread and the worker's loop both use it."""

    target: WaitTarget
    by_s: float
    interrupt: Callable[[], object] = lambda: None
    refusal: str = ""
    is_over: bool = False
    is_watched: bool = False
    """Whether the worker's loop has seen it. If not, the caller may be blocking that loop."""
    may_return: Future[None] = field(default_factory=Future)


@dataclass(eq=False)
class _Waiter:
    """The waits of one lease."""

    lease: Lease
    waits: deque[_Wait] = field(default_factory=deque)
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    has_slot: bool = True
    has_limits: bool = True

    @property
    def occupant(self) -> Lease:
        """What `Slots` knows it as."""
        return self.lease.call or self.lease


class TaskWaits:
    """The waiting tasks of one queue. Only `around` may be called outside the worker's loop."""

    def __init__(self, slots: Slots, environment: SlotEnvironment) -> None:
        target = environment.access.target
        assert target is not None
        assert target.write_checkpoint is not None
        self._write = target.write_checkpoint
        self._slots = slots
        self._leases = environment.keeper.leases
        self._loop = asyncio.get_running_loop()
        self._clock = clock_of(self._loop)
        self._waiters: dict[int, _Waiter] = {}
        self._watchers: set[asyncio.Task[None]] = set()
        self._is_closed = False

    async def around[T](
        self,
        context: ExecutionContext,
        target: WaitTarget,
        wait_ms: int | None,
        call: Callable[[], Awaitable[T]],
        blocking: bool,
    ) -> T:
        """Make a call that waits for `target`. With `blocking`, this never suspends."""
        wait = _Wait(target, math.inf if wait_ms is None else self._clock() + wait_ms / 1_000)
        self._post(self._begin, context.token, wait)
        try:
            if blocking:
                with watching(_RefusalWatch(context, wait)):
                    result = await call()
            else:
                result = await _unless_refused(wait, call)
        except BaseException:
            wait.by_s = -math.inf
            raise
        finally:
            wait.is_over = True
            self._post(self._wake, context.token)
        if wait.is_watched and blocking:
            result_of(wait.may_return)
        elif wait.is_watched:
            try:
                await asyncio.shield(asyncio.wrap_future(wait.may_return))
            finally:
                wait.by_s = -math.inf  # a task that is cancelled here goes on too
        return result

    def close(self) -> None:
        """Stop watching, and let every wait return."""
        self._is_closed = True
        for watcher in self._watchers:
            watcher.cancel()

    def _post(self, callback: Callable[..., object], *args: object) -> None:
        # In the handler's context, the watcher would count as one of its branches.
        Context().run(post, self._loop, callback, *args)

    def _begin(self, token: int, wait: _Wait) -> None:
        lease = self._leases.get(token)
        if lease is None or wait.is_over or self._is_closed:
            return
        if token not in self._waiters:
            self._waiters[token] = _Waiter(lease)
            watcher = self._loop.create_task(self._watch(self._waiters[token]))
            self._watchers.add(watcher)
            watcher.add_done_callback(self._watchers.discard)
        self._waiters[token].waits.append(wait)

    def _wake(self, token: int) -> None:
        if (waiter := self._waiters.get(token)) is not None:
            waiter.changed.set()

    async def _watch(self, waiter: _Waiter) -> None:
        waits = waiter.waits
        pause_s = _FIRST_S
        try:
            while waits and not waiter.lease.finished:
                with suppress(TimeoutError):
                    async with asyncio.timeout(pause_s):
                        await waiter.changed.wait()
                waiter.changed.clear()
                for wait in waits:
                    wait.is_watched = True
                over = [wait for wait in waits if wait.is_over]
                if len(over) == len(waits):
                    await self._take_back(waiter, over)
                for wait in over:
                    waits.remove(wait)
                    wait.may_return.set_result(None)
                pause_s = _FIRST_S if over else min(2 * pause_s, _MAX_S)
                if not over:
                    wait = waits[0]
                    waits.rotate(-1)
                    await self._give_up(waiter, wait)
        finally:
            del self._waiters[waiter.lease.delivery.token]
            for wait in waits:
                wait.may_return.set_result(None)

    async def _give_up(self, waiter: _Waiter, wait: _Wait) -> None:
        """Give up what the job of one wait needs."""
        if is_idle(waiter.lease):  # its durable run has given up everything
            return
        result = await self._ask(waiter, wait, "idle")
        if result is None:
            return
        if result.problem is not None:
            _refuse(wait, result.problem.detail)
        if result.idle:
            waiter.has_limits = False
        slots = self._slots
        waiting = sum(slots.weight(x.occupant) for x in self._waiters.values() if x.has_slot)
        is_deadlocked = waiting + max(slots.next_weight(), 1) > slots.concurrency
        # A job that waits here for enough slots is leased, so the leader does not see that it lacks
        # them. It may be the job that a task of this or another worker waits for.
        blocks_line = is_deadlocked and slots.weights is not None and slots.next_weight() > 0
        if not (blocks_line or (result.needs_slot and slots.busy >= slots.concurrency)):
            return
        handler = waiter.lease.handler
        has_process = handler is not None and handler.run_in == "process"
        without_slot = sum(not other.has_slot for other in self._waiters.values())
        bound = MAX_WAITING_PROCESSES if has_process else MAX_WAITERS
        if not waiter.has_slot or without_slot < bound:
            waiter.has_slot = False
            slots.give_up_slot(waiter.occupant)
        elif is_deadlocked:  # else a slot will be free
            _refuse(wait, _TOO_MANY)

    async def _take_back(self, waiter: _Waiter, over: list[_Wait]) -> None:
        """Return when the task may go on."""

        def is_late() -> bool:
            return any(wait.by_s <= self._clock() for wait in over) or waiter.lease.finished

        # A durable run that has become idle meanwhile returns by itself.
        while not (waiter.has_limits or is_idle(waiter.lease)):
            activity: ActivityName = "active" if is_late() else "returning"
            result = await self._ask(waiter, over[0], activity)
            if result is None or not result.idle or activity == "active":
                break
            await asyncio.sleep(_RETURN_S)
        if not (waiter.has_slot or is_idle(waiter.lease)):
            regained = self._slots.regain_slot(waiter.occupant)
            while not (regained.done() or is_late()):
                await asyncio.wait([regained], timeout=_RETURN_S)
        waiter.has_limits = True
        waiter.has_slot = True

    async def _ask(
        self, waiter: _Waiter, wait: _Wait, activity: ActivityName
    ) -> CheckpointResult | None:
        """Return None if the lease has ended, or the write has failed."""
        delivery = waiter.lease.delivery
        if delivery.token not in self._leases:
            return None
        item = wait_report(delivery, wait.target, activity)
        with suppress(TimeballError, ExecutionCancelled):
            result: CheckpointResult = await self._write(item)
            return result
        return None


class _RefusalWatch(Watch):
    """Ends the wait of a `SyncClient` that the task has created itself."""

    def __init__(self, context: ExecutionContext, wait: _Wait) -> None:
        super().__init__(context, is_wait=True)
        self._wait = wait

    def check(self) -> None:
        super().check()
        if self._wait.refusal:
            raise Conflict(self._wait.refusal)


def _refuse(wait: _Wait, why: str) -> None:
    wait.refusal = why
    wait.interrupt()


async def _unless_refused[T](wait: _Wait, call: Callable[[], Awaitable[T]]) -> T:
    def expire() -> None:
        if not (wait.is_over or scope.expired()):
            scope.reschedule(-math.inf)

    try:
        async with asyncio.timeout(None) as scope:
            wait.interrupt = partial(post, asyncio.get_running_loop(), expire)
            return await call()
    except TimeoutError:
        if scope.expired():
            raise Conflict(wait.refusal) from None
        raise
