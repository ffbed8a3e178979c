"""How exact this system's monotonic clock and its timers are."""

import asyncio
import os
import sys
import time
from collections.abc import Callable

HAS_TIMERFD = hasattr(os, "timerfd_create")
_MILLISECOND_S = 0.001


def monotonic_lag_s() -> float:
    """Return how old a reading of `time.monotonic` may be; 0 if that is below a millisecond.

    A wait that is counted from such a reading must be longer by this much, or it may end early.
    """
    tick_s = time.get_clock_info("monotonic").resolution
    if tick_s < _MILLISECOND_S:
        return 0.0
    return tick_s + _MILLISECOND_S  # Windows also rounds each tick down to a whole millisecond


class TimerFd:
    """Calls back in the running loop, from its time on, until it is set again.

    It needs `HAS_TIMERFD`, and raises OSError.
    """

    def __init__(self, callback: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._fd = _open_timerfd()
        # The descriptor is never read, which saves a system call. It stays readable until it is
        # set again, so its owner sets it after every callback.
        self._loop.add_reader(self._fd, callback)
        self._closed = False

    def set(self, at_ns: int) -> None:
        """Fire at a time of `time.monotonic_ns`, replacing the previous time. 0 disarms."""
        # The time is absolute, so a delay before this call does not make the timer late.
        if sys.platform == "linux" and not self._closed:  # a closed descriptor may be reused
            os.timerfd_settime_ns(self._fd, flags=os.TFD_TIMER_ABSTIME, initial=at_ns)

    def set_after(self, wait_ns: int) -> None:
        """Like `set`, for a caller whose clock may not be the kernel's, as under freezegun."""
        if sys.platform == "linux" and not self._closed:
            os.timerfd_settime_ns(self._fd, initial=wait_ns)

    def close(self) -> None:
        """Close the file descriptor. The timer never fires again."""
        if not self._closed:
            self._closed = True
            self._loop.remove_reader(self._fd)
            os.close(self._fd)


def _open_timerfd() -> int:
    if sys.platform != "linux":
        raise NotImplementedError
    return os.timerfd_create(time.CLOCK_MONOTONIC)
