"""How exact this system's monotonic clock and its timers are."""

import os
import sys
import time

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


def open_timerfd() -> int:
    """Return the descriptor of a timer on the monotonic clock. Needs `HAS_TIMERFD`."""
    if sys.platform != "linux":
        raise NotImplementedError
    return os.timerfd_create(time.CLOCK_MONOTONIC)


def set_timerfd(descriptor: int, at_ns: int) -> None:
    """Make it readable from a time of `time.monotonic_ns` on. 0 disarms it."""
    if sys.platform == "linux":
        os.timerfd_settime_ns(descriptor, flags=os.TFD_TIMER_ABSTIME, initial=at_ns)
