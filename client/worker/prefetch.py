"""Decides how many executions a worker may hold for a queue beyond its free slots.

Slots stay busy if the executions for the next round trip to the cluster are already requested.
By Little's law that is concurrency × round trip / handler time, and the round trip is doubled for
headroom. So a slow commit or a distant cluster makes claims larger. The prefetch also follows
recent throughput: it takes a few round trips of short handlers to build up, and an idle worker has
none.

A job with a named limit or a rate limit waits for a slot for at most 1 % of the period, or 50 ms if
that is less. It is then released, and gives its cost back.
"""

# Compiled with mypyc.

import math
from typing import Final

MAX_BUFFER_MS: Final = 30
"""How long an execution may wait for a slot in a buffer that does not drain."""
MAX_PREFETCH: Final = 6_000

_MIN_WINDOW_S: Final = 0.010
_MAX_WINDOW_S: Final = 0.5
_SHORT_S: Final = 0.025
"""Longer handlers get no prefetch, unless the round trip is longer still."""
_LONG_S: Final = 0.1
"""Longer handlers count as this long, so that one outlier does not disable prefetch for long."""
_SHORTEST_S: Final = 1e-5
_MIN_SPAN: Final = 8.0
_MAX_SPAN: Final = 512.0
"""Samples in the moving average. It starts short, to learn quickly, and grows, so that one pause of
the process does not shrink the claims."""
_MIN_RECENT_S: Final = 0.05
"""Time constant with which finished handlers are forgotten; at least the window."""
_RECENT_FACTOR: Final = 3


class PrefetchEstimator:
    """Tracks how long executions occupy a slot. Until it has seen short ones, it allows none."""

    def __init__(self, concurrency: int) -> None:
        self.window_s = _MIN_WINDOW_S
        """The time for which the prefetch keeps the slots busy."""
        self._concurrency = concurrency
        self._slot_s = _LONG_S
        self._span = _MIN_SPAN
        self._recent = 0.0
        self._recent_at_ms = 0
        self._finished = 0

    def record_progress(self, finished: int, round_trip_s: float, now_ms: int) -> None:
        """Update the window, and the recent throughput from the total of handlers that ended."""
        self.window_s = min(max(2 * round_trip_s, _MIN_WINDOW_S), _MAX_WINDOW_S)
        age = (now_ms - self._recent_at_ms) / 1_000 / max(self.window_s, _MIN_RECENT_S)
        self._recent = self._recent * math.exp(-max(age, 0.0)) + finished - self._finished
        self._recent_at_ms = now_ms
        self._finished = finished

    def record(self, slot_s: float) -> None:
        """Add the time for which one execution occupied a slot."""
        self._slot_s += ((slot_s if slot_s < _LONG_S else _LONG_S) - self._slot_s) / self._span
        if self._span < _MAX_SPAN and self._slot_s < _MIN_WINDOW_S:
            self._span += 1 / _MIN_SPAN

    def reset(self) -> None:
        """Assume long handlers again: the buffer did not drain in time."""
        self._slot_s = _LONG_S
        self._span = _MIN_SPAN

    @property
    def handlers_are_short(self) -> bool:
        return self._slot_s < _SHORT_S

    def started_within(self, seconds: float) -> int:
        """Return how many executions the slots get through in this time; 0 for long handlers."""
        # The average is capped at `_LONG_S`, so near it the handlers may really take far longer.
        if self._slot_s > _LONG_S / 2:
            return 0
        return int(self._concurrency * seconds / max(self._slot_s, _SHORTEST_S))

    def prefetch(self) -> int:
        """Return how many executions to request beyond the concurrency."""
        # A buffered job would wait for a slot longer than a new claim takes, while another worker
        # could run it.
        if self._slot_s > self.window_s:
            return 0
        recent = int(_RECENT_FACTOR * self._recent)
        return min(self.started_within(self.window_s), recent, MAX_PREFETCH)
