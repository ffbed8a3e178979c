"""Chooses the node's timers: on Linux, those of a timerfd, which is exact to microseconds."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

from timeball._system.clocks import HAS_TIMERFD, TimerFd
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
