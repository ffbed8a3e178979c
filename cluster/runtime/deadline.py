"""A deadline that is moved often and rarely reached, on one lazily rescheduled timer."""

# Compiled with mypyc.

import asyncio
import math
from collections.abc import Callable


class Deadline:
    """Calls back unless it is moved or lifted before it is reached.

    Moving it later creates no timer: the timer wakes, sees the new time and sleeps again. It sleeps
    at most `max_sleep_s`, so that an earlier deadline rarely has to reschedule it.
    """

    __slots__ = ("_expire", "_expires_at", "_loop", "_max_sleep_s", "_timer", "_wakes_at")

    def __init__(self, loop: asyncio.AbstractEventLoop, max_sleep_s: float) -> None:
        self._loop = loop
        self._max_sleep_s = max_sleep_s
        self._expires_at = math.inf
        self._expire: Callable[[], None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._wakes_at = math.inf

    def set(self, seconds: float, expire: Callable[[], None]) -> None:
        """Call `expire` once, `seconds` from now. Replaces the previous deadline."""
        now = self._loop.time()
        self._expires_at = now + seconds
        self._expire = expire
        # Each HTTP connection moves its deadline with every request, so a new timer must be rare.
        if self._timer is None or self._expires_at < self._wakes_at:
            self._sleep(now)

    def lift(self) -> None:
        """Clear the deadline, but leave the timer running."""
        # The next `set` usually follows soon and reuses the timer, which otherwise ends when it
        # wakes.
        self._expires_at = math.inf
        self._expire = None

    def end(self) -> None:
        """Clear the deadline and cancel the timer."""
        # A pending timer would keep this object in memory after its connection has closed.
        self.lift()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _sleep(self, now: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._wakes_at = min(self._expires_at, now + self._max_sleep_s)
        self._timer = self._loop.call_at(self._wakes_at, self._wake)

    def _wake(self) -> None:
        self._timer = None
        now = self._loop.time()
        expire = self._expire
        if expire is None:
            return
        if now < self._expires_at:
            self._sleep(now)
            return
        # This comes first, because the callback may set the next deadline.
        self.lift()
        expire()
