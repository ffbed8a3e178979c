"""A timer with microsecond precision: a Linux timerfd, watched by the event loop."""

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

from timeball._system.clocks import HAS_TIMERFD, open_timerfd, set_timerfd
from timeball.cluster.runtime.timers import AlignedTimers, LoopTimers, Timers


@contextmanager
def best_timers() -> Iterator[Timers]:
    """Yield the most precise timers that this system has for the running loop."""
    if not HAS_TIMERFD:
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
        self._fd = open_timerfd()
        # The descriptor is never read, which saves a system call. It stays readable until the next
        # `set`, so `AlignedTimers` sets it after every callback.
        self._loop.add_reader(self._fd, callback)
        self._closed = False

    def set(self, at_ns: int) -> None:
        """Fire at a time of `time.monotonic_ns`, replacing the previous time. 0 disarms."""
        if not self._closed:  # otherwise the descriptor may have been reused
            # The time is absolute, so a delay before this call does not make the timer late.
            set_timerfd(self._fd, at_ns)

    def close(self) -> None:
        """Close the file descriptor. The timer never fires again."""
        if not self._closed:
            self._closed = True
            self._loop.remove_reader(self._fd)
            os.close(self._fd)
