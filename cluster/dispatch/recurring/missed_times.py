"""The nominal times that a timetable missed in `after_ms` < t <= `to_ms`, counted or enumerated.

Both classes have the same interface. `CountedTimes` computes its results for simple timetables;
`WalkedTimes` works from an explicit list.
"""

from bisect import bisect_right
from collections.abc import Sequence

from timeball.cluster.schedule.timetable import count_between, first_after, last_times
from timeball.cluster.state.model.records import OutcomeKind
from timeball.cluster.state.schema.definitions import Timetable
from timeball.cluster.state.schema.operations import OccurrenceOutcome


class CountedTimes:
    """The times of a simple timetable, at a cost that hardly depends on their number."""

    def __init__(self, timetable: Timetable, after_ms: int, to_ms: int) -> None:
        self._timetable = timetable
        self._after_ms = after_ms
        self._to_ms = to_ms
        self.count = count_between(timetable, after_ms, to_ms)

    def cut(self, keep: int) -> int:
        """Return the timestamp after which the newest `keep` times lie."""
        if keep >= self.count:
            return self._after_ms
        if keep == 0:
            return self._to_ms
        timetable = self._timetable
        to_ms = self._to_ms
        # An outage may span millions of times, so the cut is found by counting, without listing
        # them.
        width_ms = 1_024
        while count_between(timetable, to_ms - width_ms, to_ms) <= keep:
            width_ms *= 2
        # More than `keep` times follow `low_ms`, and at most `keep` follow `high_ms`.
        low_ms = to_ms - width_ms
        high_ms = to_ms
        while high_ms - low_ms > 1:
            middle_ms = (low_ms + high_ms) // 2
            if count_between(timetable, middle_ms, to_ms) <= keep:
                high_ms = middle_ms
            else:
                low_ms = middle_ms
        return high_ms

    def fate(
        self, after_ms: int, to_ms: int, kind: OutcomeKind, reason: str
    ) -> OccurrenceOutcome | None:
        """Return one outcome for all times in a part of the range, or None if there are none."""
        count = count_between(self._timetable, after_ms, to_ms)
        if not count:
            return None
        first_ms = first_after(self._timetable, after_ms)
        assert first_ms is not None
        (last_ms,) = last_times(self._timetable, after_ms, to_ms, 1)
        # One range stands for them all, so that the log entry does not grow with the outage.
        return OccurrenceOutcome(first_ms, last_ms, count, kind, reason)


class WalkedTimes:
    """An explicit list of all times from `after_ms` up to the last one given."""

    def __init__(self, after_ms: int, times: Sequence[int]) -> None:
        self._after_ms = after_ms
        self._times = times
        self.count = len(times)

    def cut(self, keep: int) -> int:
        """Return the timestamp after which the newest `keep` times lie."""
        if keep >= self.count:
            return self._after_ms
        # Ranges exclude their start, so the cut is the newest time that is not kept.
        return self._times[self.count - keep - 1]

    def fate(
        self, after_ms: int, to_ms: int, kind: OutcomeKind, reason: str
    ) -> OccurrenceOutcome | None:
        """Return one outcome for all times in a part of the range, or None if there are none."""
        begin = bisect_right(self._times, after_ms)
        end = bisect_right(self._times, to_ms)
        if begin >= end:
            return None
        return OccurrenceOutcome(
            self._times[begin], self._times[end - 1], end - begin, kind, reason
        )
