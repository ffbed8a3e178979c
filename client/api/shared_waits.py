"""Lets many waits for results share requests, so that they need few connections.

The first few waits each have a long poll, which is fastest. Further ones join `SharedWaits`. One of
those callers checks for all of them, so no task or thread runs in the background. If a check fails,
as behind a proxy that lacks the route, each wait polls by itself for a while, and so gets its own
error.
"""

import math
import threading
from collections.abc import Awaitable, Callable

from msgspec import Struct

from timeball.client.api import call_deadline
from timeball.client.errors import TimeballError
from timeball.client.messages import MAX_BATCH, ExecutionView, ReadyWaits, WaitTarget
from timeball.client.transport.call_state import Quota
from timeball.client.transport.freezes import frozen_ms
from timeball.client.transport.injected import raise_if_injected
from timeball.client.transport.signals import Signal

OWN_POLLS = 8
_MIN_PAUSE_MS = 10
_MAX_PAUSE_MS = 200
_AGE_FRACTION = 5
"""The pause between checks is this fraction of the newest wait's age, within those bounds."""
_WAITS_PER_MS = 20
"""The highest rate at which a node checks waits. With many waits, the pause is longer."""
_UNSHARED_MS = 10_000

Check = Callable[[list[WaitTarget]], Awaitable[ReadyWaits]]


class Wait(Struct, eq=False):
    """One caller's wait. Once it `is_released`, the caller has its `execution` or must read."""

    target: WaitTarget
    signal: Signal
    is_released: bool = False
    execution: ExecutionView | None = None


class SharedWaits:
    """The waits of the tasks of one event loop, or of the threads of one process.

    While there are any, exactly one is the `_checker`. When it leaves, it wakes its successor.
    """

    def __init__(self, signal: Callable[[], Signal], now_ms: Callable[[], int]) -> None:
        self.own_polls = Quota(OWN_POLLS)
        self.diagnoses = Quota(OWN_POLLS)
        """The waits that are asking what holds them up."""
        self._signal = signal
        self._now_ms = now_ms
        self._lock = threading.RLock()
        self._waits: dict[Wait, None] = {}
        self._checker: Wait | None = None
        self._joined_ms = self._checked_ms = self._unfinished = 0
        self._unshared_until_ms = -math.inf

    async def wait(self, target: WaitTarget, until_ms: int, check: Check) -> Wait:
        """Return when the wait is released, at `until_ms`, or after a freeze."""
        wait = Wait(target, self._signal(), self._now_ms() < self._unshared_until_ms)
        # After a failed check, a wait is released at once, so that its caller polls by itself.
        if wait.is_released:
            return wait
        try:
            self._join(wait)
            while not wait.is_released and (left_ms := until_ms - self._now_ms()) > 0:
                pause_ms = self._pause_ms() if wait is self._checker else left_ms
                began_ms = self._now_ms()
                sleep_ms = max(0, min(pause_ms, left_ms))
                is_woken = sleep_ms > 0 and await wait.signal.wait(sleep_ms / 1_000)
                # A time in which this process did not run must not count toward the caller's
                # timeout.
                if excused_ms := frozen_ms(self._now_ms() - began_ms, sleep_ms):
                    call_deadline.on_freeze()(excused_ms)
                    break
                if not is_woken and pause_ms < left_ms:
                    await self._check_all(check)
        finally:
            self._leave(wait)
        return wait

    def _join(self, wait: Wait) -> None:
        with self._lock:
            self._waits[wait] = None
            self._joined_ms = self._now_ms()
            if self._checker is None:
                self._checker = wait
                self._checked_ms = self._joined_ms
                self._unfinished = 0
            self._checker.signal.set()  # its pause is now shorter

    def _leave(self, wait: Wait) -> None:
        with self._lock:
            self._waits.pop(wait, None)
            if self._checker is wait:
                self._checker = next(reversed(self._waits), None)
                if self._checker is not None:
                    self._checker.signal.set()

    def _release(self, wait: Wait, execution: ExecutionView | None) -> None:
        with self._lock:
            self._waits.pop(wait, None)
        wait.execution = execution
        wait.is_released = True
        wait.signal.set()

    def _pause_ms(self) -> int:
        """Return the time until the next check."""
        # The pause grows with age, so a short job is noticed soon and a long one costs few
        # requests.
        by_age_ms = min((self._checked_ms - self._joined_ms) // _AGE_FRACTION, _MAX_PAUSE_MS)
        pause_ms = max(_MIN_PAUSE_MS, by_age_ms, self._unfinished // _WAITS_PER_MS)
        return self._checked_ms + pause_ms - self._now_ms()

    async def _check_all(self, check: Check) -> None:
        # The check serves all waits, so it must not be cut short by the checker's own deadline.
        call_deadline.renew()
        waits = list(self._waits.copy())
        try:
            for start in range(0, len(waits), MAX_BATCH):
                batch = waits[start : start + MAX_BATCH]
                for ready in (await check([wait.target for wait in batch])).ready:
                    self._release(batch[ready.index], ready.execution)
        except TimeballError as error:
            # An error that a signal handler or gevent raised here ends only the checker's wait.
            raise_if_injected(error)
            self._unshared_until_ms = self._now_ms() + _UNSHARED_MS
            for wait in self._waits.copy():
                self._release(wait, None)
        self._checked_ms = self._now_ms()
        self._unfinished = len(self._waits)
