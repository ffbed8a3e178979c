"""Timers that ring as a millisecond of the wall clock begins, which is when executions come due.

Those of an event loop wait for whole milliseconds from whenever it last went to sleep, on a clock
whose milliseconds begin elsewhere than the wall clock's: each of the two makes them up to one late.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Final, Protocol

from timeball.cluster.runtime.timers import Handle

_MS: Final = 1_000_000
"""In nanoseconds."""
_MARGIN_NS: Final = 10_000
"""Milliseconds begin so much after the wall clock's, give or take as much: who is woken just before
one begins finds nothing due, and sleeps for another."""
_COMPARE_EVERY_MS: Final = 1_000


class Alarm(Protocol):
    """Calls whoever made it, from its time on, until it is set anew."""

    def set(self, at_ns: int) -> None:
        """Ring at an instant of the monotonic clock, in place of any other; 0: never."""

    def close(self) -> None: ...


class _Call:
    """One that is to come; None once it is cancelled."""

    __slots__ = ("callback",)

    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self.callback = None


class AlignedTimers:
    """`Timers` on one alarm, whose monotonic milliseconds begin with those of the wall clock."""

    def __init__(
        self,
        alarm: Callable[[Callable[[], None]], Alarm],
        call_soon: Callable[[Callable[[], None]], Handle],
        monotonic_ns: Callable[[], int],
        wall_clock_ns: Callable[[], int],
    ) -> None:
        """`alarm` makes one that rings by the call that it is given."""
        self._call_soon: Final = call_soon
        self._monotonic_ns: Final = monotonic_ns
        self._wall_clock_ns: Final = wall_clock_ns
        self._shift_ns = 0
        """Added to the monotonic clock; it only grows."""
        self._compare_at_ms = 0
        self._calls: dict[int, list[_Call]] = {}
        self._due_times: list[int] = []
        """Those of the calls, as a heap."""
        self._firing = False
        self._alarm: Final = alarm(self._fire)
        self._realign()

    def monotonic_ms(self) -> int:
        """Milliseconds since some moment; never goes back."""
        return (self._monotonic_ns() + self._shift_ns) // _MS

    def call_soon(self, callback: Callable[[], None]) -> Handle:
        """Call in the next turn of the loop."""
        return self._call_soon(callback)

    def call_later(self, delay_ms: int, callback: Callable[[], None]) -> Handle:
        """Call as soon as `monotonic_ms` has risen by `delay_ms`."""
        at_ms, call = self.monotonic_ms() + delay_ms, _Call(callback)
        if at_ms in self._calls:
            self._calls[at_ms].append(call)
        else:
            self._calls[at_ms] = [call]
            heappush(self._due_times, at_ms)
            if self._due_times[0] == at_ms and not self._firing:
                self._set_alarm()
        return call

    def close(self) -> None:
        """Call nothing any more."""
        self._alarm.close()

    def _fire(self) -> None:
        now_ms, due_times = self.monotonic_ms(), self._due_times
        self._firing = True
        try:
            while due_times and due_times[0] <= now_ms:
                calls = self._calls[due_times[0]]
                if not calls:
                    del self._calls[heappop(due_times)]
                elif (callback := calls.pop(0).callback) is not None:
                    callback()
        finally:  # the calls behind one that raises come with the next ring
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
        """Both clocks run at one pace, so only a step of the wall clock leaves something to do."""
        before_ns = self._monotonic_ns()
        wall_ns = self._wall_clock_ns()
        after_ns = self._monotonic_ns()
        if 2 * (after_ns - before_ns) < _MARGIN_NS:  # else the process was held up in between
            behind_ns = (wall_ns - after_ns - self._shift_ns) % _MS
            if behind_ns > 2 * _MARGIN_NS:
                self._shift_ns += behind_ns - _MARGIN_NS
            self._compare_at_ms = self.monotonic_ms() + _COMPARE_EVERY_MS
