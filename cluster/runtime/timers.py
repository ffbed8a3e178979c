"""The timer interface, and the timers and wall clock of a real node.

`AlignedTimers` fire as a wall-clock millisecond begins, which is when executions come due. An event
loop's timers wait whole milliseconds from when the loop went to sleep, on a clock whose
milliseconds are offset from the wall clock's. Each of the two effects adds up to 1 ms of delay.
"""

# Compiled with mypyc.

import asyncio
import time
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Final, Protocol

_MS: Final = 1_000_000
"""In nanoseconds."""
_MARGIN_NS: Final = 10_000
"""Milliseconds begin this long after the wall clock's, give or take as much. A callback that ran
just before the boundary would find nothing due and sleep for another millisecond.
"""
_COMPARE_EVERY_MS: Final = 1_000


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


def wall_clock_us() -> int:
    """Return the current time in epoch microseconds."""
    return time.time_ns() // 1_000


class Alarm(Protocol):
    """A one-shot kernel timer. From its time on, it calls back until it is set again."""

    def set(self, at_ns: int) -> None:
        """Fire at a time of the monotonic clock, replacing the previous time. 0 disarms."""

    def close(self) -> None: ...


class _Call:
    """A scheduled call. Its callback is None once it is cancelled."""

    __slots__ = ("callback",)

    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        # The call stays in its list, because removing it from the heap would take a search.
        self.callback = None


class AlignedTimers:
    """`Timers` on one alarm, with monotonic milliseconds aligned to the wall clock's."""

    def __init__(
        self,
        alarm: Callable[[Callable[[], None]], Alarm],
        call_soon: Callable[[Callable[[], None]], Handle],
        monotonic_ns: Callable[[], int],
        wall_clock_ns: Callable[[], int],
    ) -> None:
        """`alarm` creates an alarm with the given callback."""
        self._call_soon: Final = call_soon
        self._monotonic_ns: Final = monotonic_ns
        self._wall_clock_ns: Final = wall_clock_ns
        self._shift_ns = 0
        """Added to the monotonic clock; it only grows."""
        self._compare_at_ms = 0
        self._calls: dict[int, list[_Call]] = {}
        self._due_times: list[int] = []
        """A heap of the keys of `_calls`."""
        self._firing = False
        self._alarm: Final = alarm(self._fire)
        self._realign()

    def monotonic_ms(self) -> int:
        """Return milliseconds since an arbitrary start. Never decreases."""
        return (self._monotonic_ns() + self._shift_ns) // _MS

    def call_soon(self, callback: Callable[[], None]) -> Handle:
        """Call in the next loop iteration."""
        return self._call_soon(callback)

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Handle:
        """Schedule a call for when `monotonic_ms` has advanced by `delay_ms`."""
        at_ms = self.monotonic_ms() + delay_ms
        call = _Call(callback)
        if at_ms in self._calls:
            self._calls[at_ms].append(call)
        else:
            self._calls[at_ms] = [call]
            heappush(self._due_times, at_ms)
            # Setting the alarm is a system call, and `_fire` makes it once when it ends.
            if self._due_times[0] == at_ms and not self._firing:
                self._set_alarm()
        return call

    def close(self) -> None:
        """Stop all timers."""
        self._alarm.close()

    def _fire(self) -> None:
        now_ms = self.monotonic_ms()
        due_times = self._due_times
        self._firing = True
        try:
            while due_times and due_times[0] <= now_ms:
                calls = self._calls[due_times[0]]
                if not calls:
                    del self._calls[heappop(due_times)]
                # Calls are taken one at a time, because a callback may add to this list, or raise.
                elif (callback := calls.pop(0).callback) is not None:
                    callback()
        finally:  # if a callback raises, the remaining ones run when the alarm fires again
            self._firing = False
            if now_ms >= self._compare_at_ms:
                self._realign()
            self._set_alarm()

    def _set_alarm(self) -> None:
        due_times = self._due_times
        while due_times and all(call.callback is None for call in self._calls[due_times[0]]):
            del self._calls[heappop(due_times)]
        self._alarm.set(due_times[0] * _MS - self._shift_ns if due_times else 0)

    def _realign(self) -> None:
        """Realign with the wall clock. Both clocks run at one rate, so only a step matters."""
        before_ns = self._monotonic_ns()
        wall_ns = self._wall_clock_ns()
        after_ns = self._monotonic_ns()
        if 2 * (after_ns - before_ns) < _MARGIN_NS:  # else the process was preempted in between
            behind_ns = (wall_ns - after_ns - self._shift_ns) % _MS
            if behind_ns > 2 * _MARGIN_NS:
                # The clock must never go back, so it always moves forward to the next boundary.
                self._shift_ns += behind_ns - _MARGIN_NS
            self._compare_at_ms = self.monotonic_ms() + _COMPARE_EVERY_MS
