"""What a run does while it waits in its worker: it is not known to be at rest, or it *stays*.

It *watches* its waits, with one request about every second for all of them. If no durable call has
done any work since the last request, the run becomes *idle*: it gives up its slot and its place in
the queue's limits, and its timeout stops. It gets them back before it sees the outcome of a wait or
runs the function of a checkpoint. Work outside checkpoints simply goes on.

A loop that suspended for each child or message would replay all earlier rounds each time. So a run
with many checkpoints stays for a wait, the longer the more it has. It becomes idle at once, and
watches with long polls. It suspends after all if the wait takes longer, if the cluster or its
worker would not resume it now, or if it cannot get its slot and its limits back soon.
"""

import asyncio
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import islice

from timeball.client.api.durable import HeldWatch, PauseHeedingWatch, StayingWatch
from timeball.client.durable.record.run_parts import RunCore, RunPart
from timeball.client.errors import TimeballError
from timeball.client.handlers.context import ExecutionCancelled, post
from timeball.client.handlers.outcomes import is_last_attempt
from timeball.client.handlers.soft_timeout.delivery import IDLE_UNTIL_NOTE
from timeball.client.messages import (
    MAX_WATCHED,
    WATCH_CHECKPOINT,
    ActivityName,
    CheckpointResult,
    CheckpointWrite,
    WaitWatch,
)
from timeball.client.messages.internal_records import DEADLINE_MESSAGE
from timeball.client.transport.scopes import current_loop

_FIRST_S = 0.1
"""The first interval between requests. It doubles up to `_MAX_S`."""
_MAX_S = 1.0
_RETURN_S = 0.25
"""How often a run asks to return while its queue is at a limit."""
MIN_CHECKPOINTS = 16
"""A run with fewer is replayed so quickly that it never stays."""
STAY_PER_CHECKPOINT_MS = 10
MAX_STAY_MS = 3_000
"""The longest wait for which a run stays, and the longest sleep that may keep its slot."""
_MAX_STAYING_WAITS = 8
"""The waits of a wide fan-out share their replays, and would each be polled in the worker."""


class Idleness(RunPart):
    """The waits of one lease that have not led to a suspension. Any thread may use it.

    `is_busy` says whether a durable call is working. `on_ended` is called when `ended` has grown.
    """

    def __init__(
        self, core: RunCore, is_busy: Callable[[], bool], on_ended: Callable[[], None]
    ) -> None:
        super().__init__(core)
        self.is_idle = False
        self.is_evicted = False
        """Whether its worker has too many idle runs, so that it must suspend."""
        self.has_worked = False
        """Whether a durable call has begun any work since the last request."""
        self.ended: set[str] = set()
        """The watched waits that the cluster has reported as ended."""
        self._stay_until_s: float | None = None
        """From the start of a stay until the run has returned, when it must suspend."""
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
            self._interval_s = min(2 * self._interval_s, _MAX_S)
            self.has_worked = False
            await self._ask(activity, blocking)
        finally:
            self._due_s = time.monotonic() + self._interval_s
            self._end_request()

    def may_stay(self, names: Sequence[str]) -> bool:
        """Whether a run that is at rest in these waits should stay, instead of suspending."""
        stored = self._table.stored
        if not self._writer.can_hold or len(stored) < MIN_CHECKPOINTS or self.is_evicted:
            return False
        if self._stay_until_s is not None and self._clock() >= self._stay_until_s:
            return False
        # A crash during a stay uses an attempt, which one during a suspension does not.
        if is_last_attempt(self._context):
            return False
        if not self._names or len(names) > _MAX_STAYING_WAITS:
            return False
        waits = [stored[name] for name in names if name in stored]
        # A child for which there was no room has no checkpoint.
        return len(waits) == len(names) and any(
            x.kind in ("call", "receive") and x.message != DEADLINE_MESSAGE for x in waits
        )

    async def stay(self, blocking: bool) -> None:
        """Become idle, and send one long poll. If the run must suspend, `may_stay` then says so."""
        if not blocking:
            await self._until_request_ends(_FIRST_S)
        if not self._names or self._is_busy():  # a branch has gone on meanwhile
            return
        if self._stay_until_s is None:
            self._stay_until_s = self._clock() + self._stay_s()
        with suppress(TimeballError, ExecutionCancelled):  # the handler is interrupted
            if not self.is_idle and self._asking.acquire(blocking=False):
                try:
                    await self._ask("idle", blocking, StayingWatch)
                finally:
                    self._end_request()
            stored = self._table.stored
            pending = {name: stored.get(name) for name in self._watched()}
            result = await self._send(HeldWatch(tuple(pending)), blocking)
            if result.may_stay:
                outcome = result.checkpoint
                # Meanwhile the wait may have been cancelled, and even made again.
                is_watched = outcome is not None and outcome.name in self._names
                if outcome and is_watched and stored.get(outcome.name) is pending[outcome.name]:
                    stored[outcome.name] = outcome
                self._note_ended(result)
                return
        if self._stay_until_s is not None:  # else the run has returned meanwhile
            self._stay_until_s = -math.inf

    def _stay_s(self) -> float:
        return min(STAY_PER_CHECKPOINT_MS * len(self._table.stored), MAX_STAY_MS) / 1_000

    async def end(self, blocking: bool, within_s: float, *, for_outcome: bool) -> bool:
        """Return once the run has a slot and a place in its queue's limits, or else in time.

        Return False if a run that has stayed should suspend instead, so that any worker may get it.

        A paused cluster keeps the run idle. It still sees the outcome of a wait in time, so that
        a message is not lost to a time limit, but its next call waits here until the pause ends.
        """
        # The run stops waiting a little early, to leave time for the request and the outcome.
        by_s = self._clock() + within_s - 2 * _MAX_S
        leave_s = math.inf
        if for_outcome and self._stay_until_s is not None:
            leave_s = self._clock() + self._stay_s()
        self._returning.append(None)
        try:
            while self.is_idle:
                self._decision.raise_if_stopped(blocking)
                if self._clock() > leave_s:
                    return False
                pause_s = _FIRST_S / 2
                if self._asking.acquire(blocking=False):
                    try:
                        pause_s = _RETURN_S
                        is_late = self._clock() >= by_s
                        # "returning" waits for the concurrency limits. "active" exceeds them, so
                        # that the wait for a slot does not make a time limit expire.
                        await self._ask("active" if is_late else "returning", blocking)
                    finally:
                        self._end_request()
                    if is_late and for_outcome:
                        break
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
        return True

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

    def _watched(self) -> tuple[str, ...]:
        return tuple(islice(self._names.copy(), MAX_WATCHED))

    async def _send(self, watch: WaitWatch, blocking: bool) -> CheckpointResult:
        context = self._context
        item = CheckpointWrite(context.execution_id, context.token, WATCH_CHECKPOINT, watch=watch)
        return self._writer.blocking(item) if blocking else await self._writer.awaited(item)

    async def _ask(
        self,
        activity: ActivityName | None,
        blocking: bool,
        form: type[WaitWatch] = PauseHeedingWatch,
    ) -> None:
        context = self._context
        if activity == "idle":
            self.is_idle = True
            # This stops the soft timeout, which starts again when the run returns.
            context.notes[IDLE_UNTIL_NOTE] = math.inf
        # A watch that heeds pauses tells the cluster that this worker can wait,
        # and may be kept idle.
        result = await self._send(form(self._watched(), activity), blocking)
        self.is_evicted = activity == "idle" and result.suspend
        # With `result.idle`, the lease still has no place in the concurrency limits.
        if activity in ("returning", "active") and not result.idle:
            if self.is_idle:
                context.notes[IDLE_UNTIL_NOTE] = time.monotonic()
            self.is_idle = False
            self._stay_until_s = None
            self._start_over()
        self._note_ended(result)

    def _note_ended(self, result: CheckpointResult) -> None:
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
