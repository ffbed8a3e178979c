"""The recent starts of a rate limit without a burst, which no period may have too many of.

A start counts with its cost. It is counted at its lease, a little later than the worker could
begin, because the delivery takes time. When the worker reports the real time, the start moves
there. Otherwise a slow first delivery and a quick later one would bring two batches closer together
than the period.

A limit of more than `_SLOTS` executions rounds times up to that part of its period. This bounds the
memory, never allows more, and costs less than 1 % of the rate.
"""

# Compiled with mypyc.

from bisect import bisect_left
from collections.abc import Iterable
from typing import Final

from mypy_extensions import mypyc_attr

from timeball.cluster.state.schema.settings import RateLimit

_SLOTS: Final = 128
WINDOW_BYTES: Final = 64 * _SLOTS
"""What a window is charged for in the memory budget, so that counting a start needs no room."""
MAX_DELIVERY_MS: Final = 50
"""The time allowed from a lease to its start, but at most 1 % of the period."""


@mypyc_attr(acyclic=True)
class StartWindow:
    """Counts starts by log time. The limit is an argument, so the counts survive its change."""

    __slots__ = ("_counts", "_times", "_total")

    def __init__(self, starts: Iterable[tuple[int, int]] = ()) -> None:
        """`starts` has (log time, count) pairs."""
        self._times: list[int] = []
        self._counts: list[int] = []
        self._total = 0
        for at_ms, count in starts:
            self._add(at_ms, count)

    def stored(self) -> list[tuple[int, int]]:
        """Return the (log time, count) pairs, oldest first."""
        return list(zip(self._times, self._counts, strict=True))

    @property
    def slots(self) -> int:
        """How many distinct times it stores."""
        return len(self._times)

    def used(self, rate: RateLimit, now_ms: int) -> int:
        """Count the starts that are less than a period old."""
        return self._total - sum(self._counts[: self._expired(rate, now_ms)])

    def available_at_ms(self, rate: RateLimit, wanted: int) -> int:
        """Return when `wanted` further starts fit, which must not be more than the limit."""
        # Expired starts may still be in the total. They leave first, and give a time in the past.
        excess = self._total + wanted - rate.executions
        at_ms = 0
        for place, count in enumerate(self._counts):
            if excess <= 0:
                break
            excess -= count
            at_ms = self._times[place] + rate.per_ms
        return at_ms

    def add_leases(self, rate: RateLimit, now_ms: int, claimed_ms: int, count: int) -> None:
        """Count leases that may start from `claimed_ms` on, and forget the expired starts."""
        # Starts are forgotten here and not in `used`. The leader calls that outside the log too,
        # where it must not change the replicated state.
        if expired := self._expired(rate, now_ms):
            self._total -= sum(self._counts[:expired])
            del self._times[:expired]
            del self._counts[:expired]
        self._add(_expected_start_ms(rate, claimed_ms), count)

    def remove_leases(self, rate: RateLimit, claimed_ms: int, count: int) -> int:
        """Undo `add_leases`, and return how many of them were still counted."""
        expected_ms = _expected_start_ms(rate, claimed_ms)
        place = bisect_left(self._times, expected_ms)
        if place == len(self._times) or self._times[place] != expected_ms:
            return 0
        # The slot may hold less than was added, after a merge or a change of the limit.
        count = min(count, self._counts[place])
        self._total -= count
        self._counts[place] -= count
        if not self._counts[place]:
            del self._times[place]
            del self._counts[place]
        return count

    def move_start(
        self, rate: RateLimit, now_ms: int, claimed_ms: int, started_ms: int, count: int
    ) -> None:
        """Count a lease at the time at which it really started."""
        removed = self.remove_leases(rate, claimed_ms, count)
        if not removed and _expected_start_ms(rate, claimed_ms) + rate.per_ms > now_ms:
            return  # it was leased under another limit, and stays as it was counted
        if started_ms + rate.per_ms > now_ms:
            self._add(_rounded_up(rate, started_ms), count)

    def merge_closest(self) -> None:
        """Free a slot: count the two closest times at the later one, which never allows more."""
        # A key of a named limit does this when the limit has no memory for a further slot.
        times = self._times
        _, place = min([(times[at + 1] - times[at], at) for at in range(len(times) - 1)])
        self._counts[place + 1] += self._counts[place]
        del self._counts[place], times[place]

    def _expired(self, rate: RateLimit, now_ms: int) -> int:
        """Count the leading times that are at least a period old."""
        return bisect_left(self._times, now_ms - rate.per_ms + 1)

    def _add(self, at_ms: int, count: int) -> None:
        place = bisect_left(self._times, at_ms)
        if place < len(self._times) and self._times[place] == at_ms:
            self._counts[place] += count
        else:
            self._times.insert(place, at_ms)
            self._counts.insert(place, count)
        self._total += count


def delivery_ms(rate: RateLimit | None) -> int:
    """Return the time that a limit allows from a lease to its start."""
    return MAX_DELIVERY_MS if rate is None else min(MAX_DELIVERY_MS, rate.per_ms // 100)


def _expected_start_ms(rate: RateLimit, claimed_ms: int) -> int:
    return _rounded_up(rate, claimed_ms + delivery_ms(rate))


def _rounded_up(rate: RateLimit, at_ms: int) -> int:
    slot_ms = 1 if rate.executions <= _SLOTS else -(-rate.per_ms // _SLOTS)
    return -(-at_ms // slot_ms) * slot_ms
