"""Detects wall clock steps by comparing it with the monotonic clock once a second.

Due times follow the wall clock, so a step matters on the leader, and on a follower once it leads.
This module corrects nothing: it only reports the step so that an alert can fire.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from timeball.cluster.monitoring.loop_lag import Loop

PERIOD_S = 1.0
STEP_MS = 500
"""A smaller change between two checks is treated as slewing."""


class ClockStepMonitor:
    """Calls `stepped(step_ms)` for each step of the wall clock (negative: backwards)."""

    def __init__(self, wall_clock_ms: Callable[[], int], stepped: Callable[[int], None]) -> None:
        self._wall_clock_ms = wall_clock_ms
        self._stepped = stepped
        self._loop: Loop | None = None
        self._ahead_ms = 0
        """The wall clock minus the monotonic clock."""
        self._timer: Any = None

    def start(self, loop: Loop) -> None:
        """Start monitoring, using a running loop's clock."""
        self._loop = loop
        self._ahead_ms = self._measure(loop)
        self._timer = loop.call_later(PERIOD_S, self._check)

    def stop(self) -> None:
        """Stop monitoring."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _check(self) -> None:
        loop = self._loop
        assert loop is not None
        ahead_ms = self._measure(loop)
        step_ms, self._ahead_ms = ahead_ms - self._ahead_ms, ahead_ms
        if abs(step_ms) >= STEP_MS:
            self._stepped(step_ms)
        self._timer = loop.call_later(PERIOD_S, self._check)

    def _measure(self, loop: Loop) -> int:
        return self._wall_clock_ms() - int(loop.time() * 1000)
