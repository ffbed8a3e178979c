"""Counts the durable calls of one lease that have begun, and have not returned yet.

Such a call is in one of three states. `head_start` is notified, as it times the work between calls.

    in flight   It runs its function, or sends a write. A suspension now would lose its result.
    parked      It is async, and waits for a future. (A parked *run* is something else: one that
                differs from its checkpoints.)
    blocked     It is a call of `run.sync`, and its thread waits.

`waits` moves the calls between these states, and `suspender` reads them.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from timeball.client.durable.base.interface import Scope
from timeball.client.durable.observed.branches import Task
from timeball.client.durable.observed.threads import Threads
from timeball.client.durable.replay.cleanup import CleanupPoint
from timeball.client.durable.replay.head_start import HeadStart
from timeball.client.durable.replay.idleness import wake
from timeball.client.handlers.context import ExecutionContext, post


class Parked(NamedTuple):
    """An async call that waits. It `is_held` in `Waits.until_released` and `until_interrupted`."""

    names: Sequence[str]
    task: Task
    scope: Scope | None
    thread: threading.Thread
    is_held: bool = False


class OpenCalls:
    """The open calls of one lease. Any thread may use it.

    These hold between the steps of the handler:

    - `in_flight` includes `_polls` and the writes in `_recording`.
    - Each call that `interrupted`, `sleeping` or `to_cancel` counts has an entry in `parked`.
    - A call that waits for a handover counts in `leaving` instead of `in_flight`.
    """

    def __init__(self, context: ExecutionContext, head_start: HeadStart) -> None:
        self.on_rest: Callable[[asyncio.AbstractEventLoop], None] = lambda _: None
        """Called in the loop of the parked calls, once none is in flight any more."""
        self.lock = threading.Condition()
        """Guards the counts that threads change, and is notified when `in_flight` is 0."""
        self.in_flight = 0
        self.parked: dict[asyncio.Future[None], Parked] = {}
        """By the future that wakes each."""
        self.threads = Threads(context)
        """Has the blocked calls."""
        self.callers: set[Task] = set()
        """The tasks that have made a call which did not return a stored outcome at once."""
        self.interrupted = 0
        """How many calls are in `Waits.until_interrupted`."""
        self.sleeping = 0
        """How many are in `Waits.sleep_in_worker`."""
        self.leaving = 0
        """How many are in `Waits.hand_over`: they have asked the run to suspend."""
        self.to_cancel: dict[Task, CleanupPoint] = {}
        """The tasks in `Waits.until_cancelled`."""
        self._context = context
        self._head_start = head_start
        self._polls = 0
        self._recording: set[asyncio.Task[None]] = set()
        self._drained: asyncio.Future[None] | None = None

    @property
    def has_waiting(self) -> bool:
        """Whether a call is parked or blocked."""
        return bool(self.parked or self.threads.blocked)

    @property
    def has_unfinished(self) -> bool:
        """Whether the handler has a call without an outcome. The writes of `record` are not its."""
        return self.in_flight > len(self._recording) or self.has_waiting

    def is_busy(self) -> bool:
        """Whether a call needs the run's slot. One that only polls for a wait does not."""
        return self.in_flight > self._polls or self.sleeping > 0

    def parked_tasks(self) -> list[Task]:
        return [each.task for each in self.parked.copy().values()]

    def forget_ended_callers(self) -> None:
        self.callers = {task for task in self.callers.copy() if not task.done()}

    def wake_parked(self) -> None:
        """Let all parked calls check whether they must go on waiting."""
        for future in list(self.parked):
            if not future.done():
                post(future.get_loop(), wake, future)

    @contextmanager
    def flying(self, *, is_poll: bool = False) -> Iterator[None]:
        """Count the caller as in flight during a block."""
        self._add_in_flight(1, is_poll)
        try:
            yield
        finally:
            self._add_in_flight(-1, is_poll)

    @contextmanager
    def handing_over(self) -> Iterator[None]:
        """Count a call that is in flight as `leaving` instead, so that the run can suspend."""
        with self.lock:
            self.leaving += 1
        self._add_in_flight(-1)
        try:
            yield
        finally:
            self._add_in_flight(1)
            with self.lock:
                self.leaving -= 1

    def add_sleeping(self, change: int) -> None:
        with self.lock:
            self.sleeping += change
            self._head_start.add_call(change)

    def record(self, writing: Coroutine[Any, Any, None]) -> None:
        """Run a write that no call waits for. It is in flight, so a suspension does wait."""
        self._add_in_flight(1)
        task = asyncio.Task(writing)  # `create_task` would make it one of the handler's branches
        self._recording.add(task)
        task.add_done_callback(self._recorded)

    async def drain(self) -> None:
        """Wait until no call is in flight, unless the attempt must stop at once."""
        while self.in_flight and (not self._context.must_stop or self._context.may_finish):
            self._drained = asyncio.get_running_loop().create_future()
            await self._drained

    def _recorded(self, task: asyncio.Task[None]) -> None:
        self._recording.discard(task)
        self._add_in_flight(-1)

    def _add_in_flight(self, change: int, is_poll: bool = False) -> None:
        with self.lock:
            self.in_flight += change
            self._head_start.add_call(change)
            if is_poll:
                self._polls += change
            if self.in_flight:
                return
            self.lock.notify_all()
        if (drained := self._drained) is not None:
            post(drained.get_loop(), wake, drained)
        elif (parked := next(iter(self.parked), None)) is not None:
            post(parked.get_loop(), self.on_rest, parked.get_loop())
