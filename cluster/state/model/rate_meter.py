"""What has been used of one rate limit: that of a queue, or of one key of a named limit.

Without a burst, the meter remembers the starts of the last period (`start_window`). With one it is
a token bucket, stored as in ITU-T I.371 (the continuous-state leaky bucket). Each unit of cost adds
`per_ms` to the charge, each millisecond of log time subtracts `executions`, and a cost is allowed
while the charge stays within `burst` units. All arithmetic is in integers, so no rounding error
accumulates.

A key's meter is converted to a changed rate when it is next used, so a change costs the same for a
million keys. A bucket gives back only what has not drained since it was taken.
"""

# Compiled with mypyc.

from typing import Final

from mypy_extensions import mypyc_attr

from timeball.cluster.state.model.start_window import StartWindow
from timeball.cluster.state.schema.settings import RateLimit

_MAX_CHARGE: Final = 2**61
"""Settled costs may exceed the burst, but a snapshot must be able to store the charge."""


@mypyc_attr(acyclic=True)
class RateMeter:
    """Has a `window`, or else the charge `charged` at log time `charged_ms`."""

    __slots__ = ("charged", "charged_ms", "rate", "window")

    def __init__(
        self,
        rate: RateLimit,
        charged: int = 0,
        charged_ms: int = 0,
        starts: list[tuple[int, int]] | None = None,
    ) -> None:
        self.rate = rate
        self.charged = charged
        self.charged_ms = charged_ms
        self.window = StartWindow(starts or []) if rate.is_window else None

    def __repr__(self) -> str:
        return f"RateMeter({self.rate}, {self.stored()})"

    def stored(self) -> tuple[int, int, list[tuple[int, int]] | None]:
        """Return the arguments that follow `rate` in the constructor."""
        return self.charged, self.charged_ms, None if self.window is None else self.window.stored()

    def is_valid(self, now_ms: int) -> bool:
        """Return whether a stored meter is possible at log time `now_ms`."""
        if self.window is not None:
            counts = [count for _, count in self.window.stored()]
            return self.charged == 0 and min(counts, default=1) > 0
        return 0 <= self.charged <= _MAX_CHARGE and 0 <= self.charged_ms <= now_ms

    def used(self, now_ms: int) -> int:
        """Return the cost that still counts against the limit."""
        if self.window is not None:
            return self.window.used(self.rate, now_ms)
        # This rounds up, so that a partly drained unit still counts and the limit is never
        # exceeded.
        return -(-self._charge(now_ms) // self.rate.per_ms)

    def capacity(self, now_ms: int) -> int:
        """Return the highest cost that is allowed now."""
        return max((self.rate.burst or self.rate.executions) - self.used(now_ms), 0)

    def available_at_ms(self, cost: int) -> int | None:
        """Return when a cost is allowed, if nothing is added until then; None if it never is."""
        rate = self.rate
        if cost > (rate.burst or rate.executions):
            return None
        if self.window is not None:
            return self.window.available_at_ms(rate, cost)
        over = self.charged - (rate.burst - cost) * rate.per_ms
        return self.charged_ms + max(-(-over // rate.executions), 0)

    def unused_at_ms(self) -> int:
        """Return when nothing counts any more."""
        return self.available_at_ms(self.rate.burst or self.rate.executions) or 0

    def add(self, now_ms: int, claimed_ms: int, cost: int) -> None:
        """Count the cost of work that may start from `claimed_ms` on."""
        if self.window is not None:
            self.window.add_leases(self.rate, now_ms, claimed_ms, cost)
        else:
            self.charged = min(self._charge(now_ms) + cost * self.rate.per_ms, _MAX_CHARGE)
            self.charged_ms = now_ms

    def give_back(self, now_ms: int, claimed_ms: int, cost: int) -> None:
        """Undo `add`. A bucket keeps what has drained since: others may have used that."""
        rate = self.rate
        if self.window is not None:
            self.window.remove_leases(rate, claimed_ms, cost)
        elif (left := cost * rate.per_ms - self._drained(claimed_ms, now_ms)) > 0:
            self.charged = max(self._charge(now_ms) - left, 0)
            self.charged_ms = now_ms

    def note_start(self, now_ms: int, claimed_ms: int, started_ms: int, cost: int) -> None:
        """Count a cost at the time at which its work really started."""
        if self.window is not None:
            self.window.move_start(self.rate, now_ms, claimed_ms, started_ms, cost)

    def carried_over(self, rate: RateLimit, now_ms: int) -> RateMeter:
        """Return a new meter that is charged with the recent cost, so a change allows no burst."""
        used = self.used(now_ms)
        if not rate.is_window:
            # A charge is in units of the old `per_ms`, so another rate gets whole units of cost.
            # The cap keeps a lower limit from starting with more than a full bucket.
            same = rate == self.rate
            charged = self._charge(now_ms) if same else min(used, rate.burst) * rate.per_ms
            return RateMeter(rate, charged, now_ms)
        if self.window is not None:
            return RateMeter(rate, starts=self.window.stored())
        meter = RateMeter(rate)
        if used:  # a bucket does not know when that was granted
            meter.add(now_ms, now_ms, used)
        return meter

    def rewind(self, now_ms: int) -> None:
        """Set the log times that are later than `now_ms` back to it."""
        # This undoes a leader's clock that was ahead. A time in the future would stop the meter
        # from draining until then.
        self.charged_ms = min(self.charged_ms, now_ms)
        if self.window is not None:
            starts = self.window.stored()
            self.window = StartWindow([(min(at_ms, now_ms), count) for at_ms, count in starts])

    def _charge(self, now_ms: int) -> int:
        return max(self.charged - self._drained(self.charged_ms, now_ms), 0)

    def _drained(self, since_ms: int, now_ms: int) -> int:
        return max(now_ms - since_ms, 0) * self.rate.executions
