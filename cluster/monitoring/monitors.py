"""Monitors of the event loop's lag, and of steps of the wall clock.

A node runs everything in one loop, so a slow iteration delays heartbeats, deliveries and responses
alike.

Due times follow the wall clock, so a step matters on the leader, and on a follower once it leads.
Its monitor corrects nothing: it only reports the step so that an alert can fire.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

PERIOD_S = 0.01
"""The timer's period. Every longer stall is detected, and measured to within one period."""
CALM_PERIOD_S = 0.05
"""The period while there is no stall. A timer's wakeups are much of an idle node's CPU time."""
IDLE_PERIOD_S = 0.25
"""The period while the node is idle, when a shorter stall has nothing to delay."""
STALL_S = 0.005
CALM_AFTER_S = 1.0
"""The loop is calm once the timer has not been `STALL_S` late for this long."""
WINDOW_S = 60

CLOCK_PERIOD_S = 1.0
STEP_MS = 500
"""A smaller change between two checks is treated as slewing."""


class Loop(Protocol):
    """The part of an event loop that the monitors use."""

    def time(self) -> float: ...

    def call_later(self, delay: float, callback: Callable[[], object], /) -> Any: ...


class _Monitor:
    """Runs on one timer of a loop, from `start` to `stop`."""

    _timer: Any = None

    def stop(self) -> None:
        """Stop monitoring. Past measurements remain readable."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class LoopLagMonitor(_Monitor):
    """Reports how late a periodic timer fires, and keeps the maximum of each recent second."""

    def __init__(self, is_idle: Callable[[], bool] = lambda: False) -> None:
        self._is_idle = is_idle
        self._loop: Loop | None = None
        self._due_s = 0.0
        self._calm_from_s = 0.0
        self._worst: deque[tuple[int, float]] = deque()
        """(second, longest stall in it), oldest first; seconds without a stall are left out."""
        self.observe_ms: list[Callable[[float], None]] = []
        """Called once per period with the timer's lag in milliseconds."""

    def start(self, loop: Loop) -> None:
        self._loop = loop
        self._wait(loop)

    def longest_s(self) -> float:
        """The longest stall that ended in the last `WINDOW_S` seconds, in seconds."""
        # During a stall or after `stop`, no timer has removed the old seconds.
        if self._loop is not None:
            self._forget(int(self._loop.time()))
        return max((stall_s for _, stall_s in self._worst), default=0.0)

    def _wait(self, loop: Loop) -> None:
        now_s = loop.time()
        period_s = PERIOD_S if now_s < self._calm_from_s else CALM_PERIOD_S
        if self._is_idle():
            period_s = IDLE_PERIOD_S
        self._due_s = now_s + period_s
        self._timer = loop.call_later(period_s, partial(self._on_timer, loop))

    def _on_timer(self, loop: Loop) -> None:
        now_s = loop.time()
        late_s = now_s - self._due_s
        second = int(now_s)
        if late_s >= STALL_S:
            self._calm_from_s = now_s + CALM_AFTER_S
        for observe_ms in self.observe_ms:
            observe_ms(max(0.0, late_s) * 1000)
        if self._worst and self._worst[-1][0] == second:
            late_s = max(late_s, self._worst.pop()[1])
        if late_s > 0:
            self._worst.append((second, late_s))
        self._forget(second)
        self._wait(loop)

    def _forget(self, second: int) -> None:
        while self._worst and self._worst[0][0] <= second - WINDOW_S:
            self._worst.popleft()


class ClockStepMonitor(_Monitor):
    """Calls `stepped(step_ms)` for each step of the wall clock (negative: backwards).

    It compares that clock with the monotonic one once a second.
    """

    def __init__(self, wall_clock_ms: Callable[[], int], stepped: Callable[[int], None]) -> None:
        self._wall_clock_ms = wall_clock_ms
        self._stepped = stepped
        self._ahead_ms = 0
        """The wall clock minus the monotonic clock."""

    def start(self, loop: Loop) -> None:
        self._ahead_ms = self._measure(loop)
        self._timer = loop.call_later(CLOCK_PERIOD_S, partial(self._check, loop))

    def _check(self, loop: Loop) -> None:
        ahead_ms = self._measure(loop)
        step_ms = ahead_ms - self._ahead_ms
        # Each check starts from the last, so slewing never adds up to a step. A stall moves both
        # clocks alike, and a machine's sleep only the wall clock.
        self._ahead_ms = ahead_ms
        if abs(step_ms) >= STEP_MS:
            self._stepped(step_ms)
        self._timer = loop.call_later(CLOCK_PERIOD_S, partial(self._check, loop))

    def _measure(self, loop: Loop) -> int:
        return self._wall_clock_ms() - int(loop.time() * 1000)
