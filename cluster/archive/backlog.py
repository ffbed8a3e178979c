"""Collects samples of the backlog until they are written. Equal samples in a row become one."""

from __future__ import annotations

from timeball.cluster.archive.commands import MAX_SAMPLE_MS, Counts, Sample

_MAX_UNWRITTEN = 60
"""While the storage is down, further samples are dropped."""


class BacklogSamples:
    """The samples that have not been written.

    A reading holds until the second before the next one, if that comes within `max_gap_ms`. After a
    longer gap, as when the process was suspended, the time in between has no sample.
    """

    def __init__(self, max_gap_ms: int) -> None:
        self._max_gap_ms = max_gap_ms
        self._latest = Sample(0, 0, [])
        self.unwritten: list[Sample] = []

    def add(self, now_ms: int, counts: list[Counts]) -> None:
        """Add a reading."""
        latest = self._latest
        if 1_000 < now_ms - latest.through_ms <= self._max_gap_ms:
            self._append(Sample(latest.through_ms, now_ms - 1_000, latest.counts))
        self._latest = Sample(now_ms, now_ms, counts)
        self._append(self._latest)

    def _append(self, new: Sample) -> None:
        if self.unwritten:
            from_ms, through_ms, counts = self.unwritten[-1]
            continues = counts == new.counts and 0 <= new.from_ms - through_ms <= 1_000
            if continues and new.through_ms - from_ms <= MAX_SAMPLE_MS:
                self.unwritten[-1] = Sample(from_ms, new.through_ms, counts)
                return
        if len(self.unwritten) < _MAX_UNWRITTEN:
            self.unwritten.append(new)

    def take(self, *, everything: bool) -> list[Sample]:
        """Remove the samples to write: `everything`, or none while there is only a growing one."""
        if not everything and len(self.unwritten) <= 1:
            return []
        taken, self.unwritten = self.unwritten, []
        return taken
