"""A timer with microsecond precision: a Linux timerfd, watched by the event loop.

Python has `os.timerfd_create` from 3.13 on. Until that is the minimum, this calls the C library.
"""

from __future__ import annotations

import asyncio
import ctypes
import os
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from timeball._system import c_library
from timeball.cluster.runtime.timers import AlignedTimers, LoopTimers, Timers

_libc = c_library.load()
AVAILABLE = hasattr(_libc, "timerfd_create")
"""Whether this system has timerfd."""

_MONOTONIC = 1
"""CLOCK_MONOTONIC of timerfd_create(2)."""
_CLOSE_ON_EXEC = 0o2_000_000
"""TFD_CLOEXEC of timerfd_create(2)."""
_ABSOLUTE = 1
"""TFD_TIMER_ABSTIME of timerfd_settime(2)."""
_itimerspec = struct.Struct("4l").pack
"""Seconds and nanoseconds of the interval, then of the first expiry."""


@contextmanager
def best_timers() -> Iterator[Timers]:
    """Yield the most precise timers that this system has for the running loop."""
    if not AVAILABLE:
        yield LoopTimers()
        return
    call_soon = asyncio.get_running_loop().call_soon
    # A loop's own timers wait whole milliseconds, which delays deliveries (decision 0024).
    with closing(AlignedTimers(TimerFd, call_soon, time.monotonic_ns, time.time_ns)) as timers:
        yield timers


class TimerFd:
    """Calls back in the running loop, from its time on, until it is set again. Raises OSError."""

    def __init__(self, callback: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._fd = _checked(_libc.timerfd_create(_MONOTONIC, _CLOSE_ON_EXEC))
        # The descriptor is never read, which saves a system call. It stays readable until the next
        # `set`, so `AlignedTimers` sets it after every callback.
        self._loop.add_reader(self._fd, callback)
        self._closed = False

    def set(self, at_ns: int) -> None:
        """Fire at a time of `time.monotonic_ns`, replacing the previous time. 0 disarms."""
        when = _itimerspec(0, 0, *divmod(at_ns, 1_000_000_000))
        if not self._closed:  # otherwise the descriptor may have been reused
            # The time is absolute, so a delay before this call does not make the timer late.
            _checked(_libc.timerfd_settime(self._fd, _ABSOLUTE, when, None))

    def close(self) -> None:
        """Close the file descriptor. The timer never fires again."""
        if not self._closed:
            self._closed = True
            self._loop.remove_reader(self._fd)
            os.close(self._fd)


def _checked(result: int) -> int:
    if result < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return result
