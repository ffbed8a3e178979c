"""Measures event loop lag: how late a periodic timer fires.

A node runs everything in one loop, so a slow iteration delays heartbeats, deliveries and responses
alike.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

PERIOD_S = 0.01
"""The timer's period. Every longer stall is detected, and measured to within one period."""
CALM_PERIOD_S = 0.05
"""The period while there is no stall. A timer's wakeups are much of an idle node's CPU time."""
STALL_S = 0.005
CALM_AFTER_S = 1.0
"""The loop is calm once the timer has not been `STALL_S` late for this long."""
WINDOW_S = 60


class Loop(Protocol):
    """The part of an event loop that the monitors use."""

    def time(self) -> float: ...

    def call_later(self, delay: float, callback: Callable[[], object], /) -> Any: ...


class LoopLagMonitor:
    """Reports the lag of each timer tick, and keeps the maximum of each recent second."""

    def __init__(self) -> None:
        self._loop: Loop | None = None
        self._due_s = 0.0
        self._calm_from_s = 0.0
        self._timer: Any = None
        self._worst: deque[tuple[int, float]] = deque()
        """(second, longest stall in it), oldest first; seconds without a stall are left out."""
        self.observe_ms: list[Callable[[float], None]] = []
        """Called once per period with the timer's lag in milliseconds."""

    def start(self, loop: Loop) -> None:
        """Start monitoring a running loop."""
        self._loop = loop
        self._wait(loop)

    def stop(self) -> None:
        """Stop monitoring. Past measurements remain readable."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def longest_s(self) -> float:
        """The longest stall that ended in the last `WINDOW_S` seconds, in seconds."""
        if self._loop is not None:
            self._forget(int(self._loop.time()))
        return max((stall_s for _, stall_s in self._worst), default=0.0)

    def _wait(self, loop: Loop) -> None:
        now_s = loop.time()
        period_s = PERIOD_S if now_s < self._calm_from_s else CALM_PERIOD_S
        self._due_s = now_s + period_s
        self._timer = loop.call_later(period_s, self._on_timer)

    def _on_timer(self) -> None:
        loop = self._loop
        assert loop is not None
        now_s = loop.time()
        late_s, second = now_s - self._due_s, int(now_s)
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
