"""What a run does while it waits in its worker, because it is not known to be at rest.

It *watches* its waits, with one request about every second for all of them. If no durable call has
done any work since the last request, the run becomes *idle*: it gives up its slot and its place in
the queue's limits, and its timeout stops. It gets them back before it sees the outcome of a wait or
runs the function of a checkpoint. Work outside checkpoints simply goes on.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice

from timeball.client.api.durable import PauseHeedingWatch
from timeball.client.durable.record.decision import Decision
from timeball.client.durable.record.writers import RunWriter
from timeball.client.errors import TimeballError
from timeball.client.handlers.context import ExecutionCancelled, ExecutionContext, post
from timeball.client.handlers.soft_timeout.delivery import IDLE_UNTIL_NOTE
from timeball.client.messages import MAX_WATCHED, WATCH_CHECKPOINT, ActivityName, CheckpointWrite
from timeball.client.transport.scopes import current_loop

_FIRST_S = 0.1
"""The first interval between requests. It doubles up to `_MAX_S`."""
_MAX_S = 1.0
_RETURN_S = 0.25
"""How often a run asks to return while its queue is at a limit."""


class Idleness:
    """The waits of one lease that have not led to a suspension. Any thread may use it.

    `is_busy` says whether a durable call is working. `on_ended` is called when `ended` has grown.
    """

    def __init__(
        self,
        writer: RunWriter,
        context: ExecutionContext,
        decision: Decision,
        is_busy: Callable[[], bool],
        on_ended: Callable[[], None],
    ) -> None:
        self.is_idle = False
        self.is_evicted = False
        """Whether its worker has too many idle runs, so that it must suspend."""
        self.has_worked = False
        """Whether a durable call has begun any work since the last request."""
        self.ended: set[str] = set()
        """The watched waits that the cluster has reported as ended."""
        self._writer = writer
        self._context = context
        self._decision = decision
        self._is_busy = is_busy
        self._on_ended = on_ended
        self._names: dict[str, None] = {}
        self._returning: list[None] = []
        """An item for each call that waits to return."""
        self._asking = threading.Lock()
        """Held for a request, and never waited for."""
        self._behind_request: set[asyncio.Future[None]] = set()
        """The async calls that wait for that request to end."""
        self._interval_s = _FIRST_S
        self._due_s = 0.0
        self._timer: asyncio.TimerHandle | asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None

    @contextmanager
    def watching(self, names: Sequence[str], blocking: bool) -> Iterator[None]:
        """Watch these waits. A thread must call `check` regularly."""
        if not (self._names or self.is_idle):
            self._start_over()
        self._names.update(dict.fromkeys(names))
        if not blocking and self._writer.can_watch:
            loop = asyncio.get_running_loop()
            if self._timer is None or loop is not self._loop:
                self._loop = loop
                self._timer = loop.call_later(_FIRST_S, self._check_soon, loop)
        try:
            yield
        finally:
            for name in names:
                self._names.pop(name, None)
                self.ended.discard(name)
            timer = self._timer
            is_unused = not (self._names or self.is_idle)
            if is_unused and timer and not asyncio.isfuture(timer) and current_loop() is self._loop:
                timer.cancel()  # it would keep the values of a run that has suspended
                self._timer = None

    async def check(self, blocking: bool) -> None:
        """Send the next request, if it is due."""
        if not self._writer.can_watch or (blocking and time.monotonic() < self._due_s):
            return
        # A watch must not make the run idle again while a call is asking for its slot back.
        if self._returning or not self._asking.acquire(blocking=False):
            return
        try:
            activity: ActivityName | None = None
            if not self._names:  # the last wait was cancelled, and the task has gone on
                activity = "active"
            elif self.is_idle or not (self.has_worked or self._is_busy()):
                activity = "idle"
                self.is_idle = True
                # This stops the soft timeout, which starts again when the run returns.
                self._context.notes[IDLE_UNTIL_NOTE] = math.inf
            self._interval_s = min(2 * self._interval_s, _MAX_S)
            self.has_worked = False
            await self._ask(activity, blocking)
        finally:
            self._due_s = time.monotonic() + self._interval_s
            self._end_request()

    async def end(self, blocking: bool, within_s: float, *, for_outcome: bool) -> None:
        """Return once the run has a slot and a place in its queue's limits, or else in time.

        A paused cluster keeps the run idle. It still sees the outcome of a wait in time, so that
        a message is not lost to a time limit, but its next call waits here until the pause ends.
        """
        # The run stops waiting a little early, to leave time for the request and the outcome.
        by_s = self._writer.clock() + within_s - 2 * _MAX_S
        self._returning.append(None)
        try:
            while self.is_idle:
                self._decision.raise_if_stopped(blocking)
                pause_s = _FIRST_S / 2
                if self._asking.acquire(blocking=False):
                    try:
                        pause_s = _RETURN_S
                        is_late = self._writer.clock() >= by_s
                        # "returning" waits for the concurrency limits. "active" exceeds them, so
                        # that the wait for a slot does not make a time limit expire.
                        await self._ask("active" if is_late else "returning", blocking)
                    finally:
                        self._end_request()
                    if is_late and for_outcome:
                        return
                elif not blocking:
                    await self._until_request_ends(pause_s)
                    continue
                if self.is_idle:
                    if blocking:
                        time.sleep(pause_s)  # noqa: ASYNC251
                    else:
                        await asyncio.sleep(pause_s)
        finally:
            self._returning.pop()

    async def _until_request_ends(self, within_s: float) -> None:
        """A timer is not enough: in a test, the thread that makes the request freezes time."""
        loop = asyncio.get_running_loop()
        self._behind_request.add(ended := loop.create_future())
        timer = loop.call_later(within_s, wake, ended)
        try:
            # The request may have ended before this future was added, and would then never wake it.
            if self._asking.locked():
                await ended
        finally:
            timer.cancel()
            self._behind_request.discard(ended)

    def _end_request(self) -> None:
        self._asking.release()
        for ended in self._behind_request.copy():
            post(ended.get_loop(), wake, ended)

    async def _ask(self, activity: ActivityName | None, blocking: bool) -> None:
        context = self._context
        # A watch that heeds pauses tells the cluster that this worker can wait,
        # and may be kept idle.
        watch = PauseHeedingWatch(tuple(islice(self._names.copy(), MAX_WATCHED)), activity)
        item = CheckpointWrite(context.execution_id, context.token, WATCH_CHECKPOINT, watch=watch)
        result = self._writer.blocking(item) if blocking else await self._writer.awaited(item)
        self.is_evicted = activity == "idle" and result.suspend
        # With `result.idle`, the lease still has no place in the concurrency limits.
        if activity in ("returning", "active") and not result.idle:
            if self.is_idle:
                context.notes[IDLE_UNTIL_NOTE] = time.monotonic()
            self.is_idle = False
            self._start_over()
        if ended := [name for name in result.ended if name in self._names]:
            self.ended.update(ended)
            self._on_ended()

    def _start_over(self) -> None:
        self._interval_s = _FIRST_S
        self._due_s = time.monotonic() + _FIRST_S
        self.has_worked = False

    def _check_soon(self, loop: asyncio.AbstractEventLoop) -> None:
        decision = self._decision
        self._timer = None
        is_over = decision.has_ended or decision.is_made or self._context.must_stop
        if (self._names or self.is_idle) and not is_over:
            # `create_task` would make it one of the handler's branches.
            self._timer = asyncio.Task(self._check_and_repeat(loop), loop=loop)

    async def _check_and_repeat(self, loop: asyncio.AbstractEventLoop) -> None:
        with suppress(TimeballError, ExecutionCancelled):  # the handler is interrupted
            await self.check(False)
        self._timer = loop.call_later(self._interval_s, self._check_soon, loop)


def wake(future: asyncio.Future[None]) -> None:
    """End the wait for a future, unless it has ended."""
    if not future.done():
        future.set_result(None)
