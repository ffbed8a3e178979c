"""The time that a node uses: its wall clock, unless only a minority of clocks has stepped.

The node's time is an offset from its monotonic clock, and only `ClockMonitor` changes the offset.
Every read compares the wall clock with it. A wall clock that has just stepped is therefore ignored
by the very next read, before any timer or message could report the step.
"""

# Compiled with mypyc.

from collections.abc import Callable
from typing import Final

MAX_SKEW_MS: Final = 500
"""Clocks that are further apart disagree."""

TOLERANCE_MS: Final = 50
"""The wall clock is used as it is while it is this close to the node's time."""
SETTLE_S: Final = 0.25
"""After a step, the leader waits at most this long for the other nodes' clocks before it writes."""


class GuardedClock:
    """A wall clock that follows a step only after `adopt`. Offsets are wall minus monotonic."""

    def __init__(
        self, wall_clock_ms: Callable[[], int], monotonic: Callable[[], float], *, alone: bool
    ) -> None:
        """A node that is `alone` in its cluster is its own majority: it follows every step."""
        self.wall_clock_ms: Final = wall_clock_ms
        self._monotonic: Final = monotonic
        self._alone = alone
        self.offset_ms = self._seen_offset_ms = self.wall_offset_ms()
        self._settling_until = float("-inf")
        self.confirmed = alone
        """Whether a majority of the clocks has agreed with this time since the node started."""
        self.steps = 0
        """Steps of the wall clock that `settling` has noticed."""

    def expect_peers(self) -> None:
        """Stop following every step, because the cluster has more than one node now."""
        if self._alone:
            # This node's clock alone is no majority any more. The offset is read again, because a
            # node that is alone follows steps without recording them.
            self._alone = self.confirmed = False
            self.offset_ms = self._seen_offset_ms = self.wall_offset_ms()

    def now_ms(self) -> int:
        """The node's time in epoch milliseconds."""
        wall_ms = self.wall_clock_ms()
        if self._alone:
            return wall_ms
        held_ms = int(self._monotonic() * 1000) + self.offset_ms
        # The wall clock is preferred, because timers are aligned to its milliseconds.
        return wall_ms if -TOLERANCE_MS <= wall_ms - held_ms <= TOLERANCE_MS else held_ms

    def wall_offset_ms(self) -> int:
        """The offset of the wall clock. A pause between two reads lowers it, so read twice."""
        return max(self._read_offset_ms(), self._read_offset_ms())

    def _read_offset_ms(self) -> int:
        return self.wall_clock_ms() - int(self._monotonic() * 1000)

    @property
    def error_ms(self) -> int:
        """How far the wall clock is ahead of the node's time (negative: behind)."""
        return 0 if self._alone else self.wall_offset_ms() - self.offset_ms

    def settling(self) -> bool:
        """Whether the wall clock has just stepped and the other nodes may still confirm it."""
        if self._alone:
            return False
        # Group commit asks before each entry, so the first test reads once. A pause between the two
        # clocks' reads looks like a step, which the second test rules out.
        if abs(self._read_offset_ms() - self._seen_offset_ms) > TOLERANCE_MS:
            offset_ms = self.wall_offset_ms()
            if abs(offset_ms - self._seen_offset_ms) > TOLERANCE_MS:
                self._seen_offset_ms = offset_ms
                self._settling_until = self._monotonic() + SETTLE_S
                self.steps += 1
        return self._monotonic() < self._settling_until

    def adopt(self, offset_ms: int, *, confirmed: bool) -> None:
        """Use this offset from now on."""
        self.offset_ms = offset_ms
        self.confirmed = confirmed
        # The other nodes' clocks have decided, so the leader need not wait any longer.
        self._settling_until = float("-inf")
