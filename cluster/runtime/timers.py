"""The timer interface, and the timers and wall clock of a real node."""

# Compiled with mypyc.

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from typing import Protocol


class Handle(Protocol):
    """A scheduled call."""

    def cancel(self) -> None: ...


class Timers(Protocol):
    """The monotonic clock and the timers of one event loop."""

    def monotonic_ms(self) -> int:
        """Return milliseconds since an arbitrary start. Never decreases."""

    def call_soon(self, callback: Callable[[], None]) -> Handle:
        """Call in the next loop iteration."""

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Handle:
        """Call once `delay_ms` milliseconds have passed on the monotonic clock."""


class LoopTimers:
    """The timers of the asyncio loop that runs when they are first used."""

    def __init__(self) -> None:
        self._running: asyncio.AbstractEventLoop | None = None
        """Cached, because looking up the running loop costs a system call."""

    def _loop(self) -> asyncio.AbstractEventLoop:
        if self._running is None:
            self._running = asyncio.get_running_loop()
        return self._running

    def monotonic_ms(self) -> int:
        return int(self._loop().time() * 1000)

    def call_soon(self, callback: Callable[[], None]) -> Handle:
        return self._loop().call_soon(callback)

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Handle:
        return self._loop().call_later(delay_ms / 1000, callback)


def wall_clock_ms() -> int:
    """Return the current time in epoch milliseconds."""
    return time.time_ns() // 1_000_000
