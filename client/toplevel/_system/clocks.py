"""How exact this system's monotonic clock and its timers are."""

import os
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
