"""Decides when the next log entry is written: an entry waits only while more is likely to come.

Each entry costs a sync and a round trip on every node, so under load it pays to collect operations
for up to `spacing_s`. The recent entries predict whether there is anything to collect:

    after an entry that was    the next one waits
    a single item              not at all, unless such entries come so fast that they are load
    small, or full             two fifths of the spacing: little is coming, or enough is here
    of `_BUSY_ITEMS` or more   the whole spacing

Callers that enqueue in a loop allow a better prediction. They are recognised by their constant
number: with four processes, four new jobs are outstanding before most entries. With independent
arrivals that number varies, so only the table applies.

- The wait ends once every caller is waiting, because a blocked caller sends nothing more.
- Until then it lasts up to the whole spacing, so that all callers and the workers' reports share
  one entry. This needs callers that come back by themselves: a new job must have been in flight at
  each recent entry. That is not so for a caller that waits for its job's result.
"""

# Compiled with mypyc.

from typing import Final

_NOW: Final = float("-inf")

_FULL_SHARE: Final = 0.75
"""An entry above this share of its capacity counts as full; the next is likely to be full too."""
_MIN_SPACING_SHARE: Final = 0.4
_BUSY_ITEMS: Final = 30
_LONE_SPACING_SHARE: Final = 0.15
"""The share of `spacing_s` that entries with a single item keep on average."""
_LONE_BURST: Final = 8
"""How many of them may follow each other with no pause."""

_LINGER_FACTOR: Final = 4
_MAX_LINGER_S: Final = 0.03
"""Operations that are not urgent keep this multiple of `spacing_s`, up to this time."""

_REMEMBERED_ENTRIES: Final = 8
"""The callers are counted over this many entries with new work."""

_LOAD_SHARE: Final = 0.2
"""Weight of the latest entry in the moving average `Pacing.load`."""
_LIGHT_LOAD: Final = 0.25


class Pacing:
    """The earliest time of the next entry. It reads no clock."""

    def __init__(self, spacing_s: float) -> None:
        self._spacing_s: Final = spacing_s
        self._not_before = _NOW
        self._linger_until = _NOW
        self._lone_until = _NOW
        """When the latest entries with a single item would have ended, had they been spaced."""
        self._outstanding = 0
        """The most new jobs that were queued or in flight since the last entry with new work."""
        self._recent: list[int] = []
        """The same for each of the entries before."""
        self._callers = 0
        """The number of queued new jobs that ends the wait; 0 if none does."""
        self._unbroken = 0
        """The number of entries in a row at which a new job was in flight."""
        self._expect_callers_until = _NOW
        self.load = 0.0
        """How full recent entries were, from 0 to 1."""

    def next_entry_at(self, *, urgent: bool) -> float:
        """Return the earliest time of the next entry."""
        earliest = max(self._not_before, self._expect_callers_until)
        # Reports that block nothing are not urgent. They share the entry that leases the next jobs.
        return earliest if urgent else max(earliest, self._linger_until)

    def is_spacing(self, now: float) -> bool:
        """Whether the load keeps the next entry back."""
        return now < self._not_before

    def new_work_arrived(self, queued: int, in_flight: int) -> bool:
        """Record the numbers of new jobs. Return whether the wait has just become shorter."""
        self._outstanding = max(self._outstanding, queued + in_flight)
        if self._outstanding > self._callers and self._expect_callers_until != _NOW:
            self._expect_callers_until = _NOW  # the prediction was wrong
            return True
        return queued == self._callers and not in_flight and self._end_wait()

    def proposer_blocked(self) -> bool:
        """Record that a worker waits while no entry is in flight. Return like `new_work_arrived`.

        A worker collects the checkpoints of its tasks itself, and sends one batch at a time.
        """
        # Under load the spacing holds, because each further entry costs every node a sync.
        return self.load < _LIGHT_LOAD and self._end_wait()

    def pause(self, until: float) -> None:
        """Put the next entry off, because none can be written now."""
        self._not_before = until

    def written(
        self, items: int, capacity: int, *, left_over: bool, in_flight: int, now: float
    ) -> None:
        """Record an entry.

        Args:
            left_over: Whether queued operations did not fit into it.
            in_flight: The number of new jobs in flight, including those of this entry.
        """
        # An entry without new jobs, such as one of reports, says nothing about the callers.
        if self._outstanding:
            self._recent = [*self._recent[1 - _REMEMBERED_ENTRIES :], self._outstanding]
            self._outstanding = 0
        callers = _majority(self._recent)
        # Many callers fill an entry that is worth its wait, and so does other work beside a few.
        self._callers = callers if callers < _BUSY_ITEMS and items < _BUSY_ITEMS * callers else 0
        self._unbroken = self._unbroken + 1 if in_flight else 0
        expected = self._callers > 0 and self._unbroken >= _REMEMBERED_ENTRIES and not left_over
        self._expect_callers_until = now + self._spacing_s if expected else _NOW
        self.load += (min(1.0, items / capacity) - self.load) * _LOAD_SHARE
        self._linger_until = now + min(_LINGER_FACTOR * self._spacing_s, _MAX_LINGER_S)
        lone_s = _LONE_SPACING_SHARE * self._spacing_s
        if items == 1:
            # This is a token bucket: a short chain of single operations never waits, but a stream
            # of them does, and so begins to share entries.
            self._lone_until = max(self._lone_until, now) + lone_s
            self._not_before = self._lone_until - _LONE_BURST * lone_s
        else:
            # Several items are a sign of load, so the burst counts as used up.
            self._lone_until = now + _LONE_BURST * lone_s
            is_full = left_over or items > _FULL_SHARE * capacity
            busy = 0.0 if is_full else min(1.0, items / _BUSY_ITEMS)
            share = _MIN_SPACING_SHARE + (1 - _MIN_SPACING_SHARE) * busy
            self._not_before = now + self._spacing_s * share

    def _end_wait(self) -> bool:
        self._not_before = self._expect_callers_until = _NOW
        return True


def _majority(numbers: list[int]) -> int:
    """Return the number that makes up more than half of a list, or 0."""
    # A number that fills more than half of a sorted list also fills its middle.
    median = sorted(numbers)[len(numbers) // 2] if numbers else 0
    return median if 2 * numbers.count(median) > len(numbers) else 0
