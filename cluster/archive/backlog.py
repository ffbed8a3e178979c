"""Collects samples of the backlog until they are written. Equal samples in a row become one."""

import heapq
from collections import Counter
from itertools import chain, islice
from operator import attrgetter

from timeball.cluster.archive.commands import MAX_SAMPLE_MS, Counts, Sample
from timeball.cluster.archive.queries import OTHER
from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.queries import StateReader

BACKLOG_QUEUES = 100
"""The backlog is sampled for this many of the fullest queues, among at most `_QUEUES_SCANNED`."""
_QUEUES_SCANNED = 2_000
MAX_EXAMINED = 1_000
"""How many due executions a sample attributes to their queues."""
_MAX_UNWRITTEN = 60
"""While the storage is down, further samples are dropped."""


def read_backlog(state: StateReader, now_ms: int) -> list[Counts]:
    """Count executions. One counts as due from the second after its due time.

    An entry for `OTHER` records that queues were left out.
    """
    queues = [q for q in islice(state.queues.values(), _QUEUES_SCANNED) if q.scheduled or q.leased]
    is_partial = len(queues) > BACKLOG_QUEUES or len(state.queues) > _QUEUES_SCANNED
    if is_partial:
        queues = heapq.nlargest(BACKLOG_QUEUES, queues, lambda q: q.scheduled + q.leased)
    # The buckets mix all queues. Their sizes are free, but a look at each item would stall the
    # loop.
    buckets = state.pending.before(now_ms)
    total = sum(map(len, buckets))
    examined = islice(chain.from_iterable(buckets), MAX_EXAMINED)
    by_queue = Counter(map(attrgetter("job.queue"), examined))

    packed = Counter[str]()
    for line in state.packed.lines.values():
        packed[line.model.queue] += state.packed.due_count(line, state.pending.start_of(now_ms) - 1)
    scheduled = len(state.pending) + state.packed.count

    def due_in(queue: QueueCounts) -> int:
        """The executions that were not examined may all be this queue's, unless it has too few."""
        # Each active schedule has one execution that is planned, and usually not due.
        planned = state.recurring.per_queue.get(queue.name, 0) - state.paused_count(queue.name)
        possible = queue.scheduled - queue.suspended - planned
        known = by_queue[queue.name] + packed[queue.name]
        return max(known, min(known + total - MAX_EXAMINED, possible))

    return [
        # The entry with an empty name has the totals, including the queues that were left out.
        ("", scheduled, len(state.leased), state.durable.suspended, total + packed.total()),
        *[(q.name, q.scheduled, q.leased, q.suspended, due_in(q)) for q in queues],
        *([(OTHER, 0, 0, 0, 0)] if is_partial else []),
    ]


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
        # An idle archive thereby needs a write only every `MAX_SAMPLE_MS`.
        if not everything and len(self.unwritten) <= 1:
            return []
        taken = self.unwritten
        self.unwritten = []
        return taken
