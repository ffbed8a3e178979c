"""Notices when a test sets the time with freezegun or time-machine.

A decorator sets it only after the fixtures have started, so a cluster cannot just read it once.

A test may move the frozen time and then advance the cluster by as much, to keep the two in step.
That time passes once. Any other advance is added to the move.
"""

import datetime
import sys
from typing import NamedTuple

from timeball.client.api.base import wall_ms
from timeball.client.testing.virtual_time import real_s

_DRIFT_MS = 1_000
"""A ticking clock has been set if it differs by more than this from where it should be."""
_SAME_WITHIN = 0.1
"""An advance repeats a move if their lengths differ by at most this fraction, as by a margin."""


class _Reading(NamedTuple):
    frozen_ms: int
    real_ms: int
    is_ticking: bool


class FrozenTime:
    """The frozen time that one cluster follows. With `returns`, it takes real time afterwards."""

    def __init__(self, *, returns: bool) -> None:
        self._returns = returns
        self._followed: _Reading | None = None
        self._moved_ms = self._jumped_ms = 0
        """How far the frozen time has moved since `settle`, and how far the cluster followed it."""
        self._settled: _Reading | None = None
        """The time at `settle`, until the cluster has followed it."""

    @property
    def is_followed(self) -> bool:
        """Whether time was frozen at the last call of `follow`."""
        return self._followed is not None

    def target_ms(self, now_ms: int) -> int:
        """Return the time that a cluster at `now_ms` should have."""
        return self._target_ms(_read(), now_ms)

    def follow(self, now_ms: int) -> int:
        """Like `target_ms`, for a cluster that then takes that time."""
        target_ms = self._target_ms(reading := _read(), now_ms)
        move_ms = self._move_ms(reading, now_ms)
        self._moved_ms += move_ms
        self._jumped_ms += min(target_ms - now_ms, max(move_ms, 0))  # the rest was settled
        self._followed = reading
        self._settled = None
        return target_ms

    def settle(self) -> None:
        """Note that the test relies on the moves so far, so that no advance repeats them."""
        self._moved_ms = self._jumped_ms = 0
        self._settled = _read()

    def take_repeated(self, now_ms: int, by_ms: int) -> int | None:
        """Return where an advance ends if it repeats the latest moves, which it then replaces."""
        reading = _read()
        moved_ms = self._moved_ms + self._move_ms(reading, now_ms)
        if reading is None or not by_ms or abs(by_ms - moved_ms) > _SAME_WITHIN * moved_ms:
            return None
        self._followed = reading
        self._settled = None
        # The rest passes as an advance and not as a jump, so schedules miss no run.
        return now_ms + max(by_ms - self._jumped_ms, 0)

    def _move_ms(self, new: _Reading | None, now_ms: int) -> int:
        """Return how far the test has moved the frozen time since it was followed or settled."""
        old = self._settled or self._followed
        if new is None:
            return 0
        if old is None:
            return new.frozen_ms - now_ms
        ticked_ms = new.real_ms - old.real_ms if new.is_ticking else 0
        return new.frozen_ms - old.frozen_ms - ticked_ms

    def _target_ms(self, new: _Reading | None, now_ms: int) -> int:
        old = self._followed
        if new is None:
            return max(now_ms, wall_ms()) if old and self._returns else now_ms
        # A new freeze or a move back sets the clock, even to a time before the cluster's.
        if old is None or new.frozen_ms < old.frozen_ms:
            return new.frozen_ms
        ticked_ms = new.real_ms - old.real_ms + _DRIFT_MS if new.is_ticking else 0
        is_moved = new.frozen_ms > old.frozen_ms + ticked_ms
        return max(now_ms, new.frozen_ms) if is_moved else now_ms  # `advance` may be ahead of it


def _read() -> _Reading | None:
    # Both libraries are optional, and a test that uses one has imported it.
    hatch = getattr(sys.modules.get("time_machine"), "escape_hatch", None)
    if not (
        datetime.datetime.__module__.startswith("freezegun") or (hatch and hatch.is_travelling())
    ):
        return None
    # Not `time.time`, for which freezegun gives the real time near the start of a thread.
    first, second = (datetime.datetime.now(datetime.UTC).timestamp() for _ in range(2))
    if first < 1:  # a cluster has no times before 1970
        return None
    # Two readings differ only if the frozen clock ticks.
    return _Reading(round(first * 1e6) // 1_000, round(real_s() * 1_000), first != second)
