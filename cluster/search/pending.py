"""A node's index of its unfinished jobs. Searches build it, so it costs nothing until the first.

It only grows: a job that changes is added again, and one that ends stays. It is dropped when it is
mostly out of date, when no search has used it for an hour, or when a snapshot replaces the state.
An erase drops it too, because a short value could be guessed from its hash.
"""

import struct
from array import array
from collections.abc import Iterable, Iterator
from typing import Final

from timeball.cluster.derived.failures import StateObserver
from timeball.cluster.search import hashing
from timeball.cluster.search.hashing import BUCKETS, ENTRY_BYTES, Candidates, IndexProbe
from timeball.cluster.search.terms import Content, Query, names_of
from timeball.cluster.state.machine import ApplyResult, StateMachine
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.run_facts import options_of, payload_of, queue_of
from timeball.cluster.state.store import is_idle

KEEP_MS: Final = 3_600_000
MAX_BYTES: Final = 256 * 1024 * 1024
BUDGET_SHARE: Final = 16
"""The index takes at most `MAX_BYTES`, and at most the state's budget divided by this."""
MAX_GROUPS: Final = 512
"""A value that more groups have is common, and a scan finds it as fast."""
_GROUP_JOBS: Final = 32
_GROUP_BYTES: Final = 32 * 1024
_STEP_JOBS: Final = 256
_BYTES_PER_UNIT: Final = 200
_SPARE_JOBS: Final = 10_000
_CHANGED_BYTES: Final = 100
_WIDTH: Final = 8
"""An entry here is the number of its group, and the last four bytes of a `hashing` entry."""


def content_of(state: StateMachine, execution: Execution) -> Content:
    """Return what terms can find in an execution that is in memory."""
    job = execution.job
    options = options_of(execution)
    step = state.workflows.steps_by_job.get(job.id)
    schedule = "" if job.recurrence is None else job.recurrence.name
    queue = queue_of(execution)
    names = names_of(queue, options.task, schedule, 0 if step is None else step[0].workflow.id)
    names += options.tags
    errors: list[str] = []
    for attempt in execution.attempts:
        if attempt.error is not None:
            errors += (attempt.error.error_type, attempt.error.message)
    keys = (job.idempotency_key, job.partition_key, options.concurrency_key)
    payload = payload_of(execution)
    return Content(job.id, execution.nominal_ms, payload, *keys, names, errors, queue, job.tenant)


def cost_of(content: Content) -> int:
    """Return the work of indexing or matching an execution. A small one costs 1."""
    return 1 + (len(content.payload) + sum(map(len, content.errors))) // _BYTES_PER_UNIT


class PendingIndex(StateObserver):
    """Finds the unfinished jobs that may match a query."""

    def __init__(self, state: StateMachine) -> None:
        self._state = state
        self._used_ms = 0
        self.clear()

    def clear(self) -> None:
        """Drop the index. The next search begins to build it again."""
        self._buckets: list[bytearray] = []
        self._jobs = array("q")
        self._starts = array("I", [0])
        """Where each group begins in `_jobs`, and where the last one ends."""
        self._skipped: dict[int, list[int]] = {}
        """By name, the groups that have too many values of it."""
        self._through = 0
        """The jobs up to this id are indexed, unless they are in `_gap` or `_changed`."""
        self._gap: tuple[int, int] | None = None
        """Exclusive bounds of the ids that are yet to be indexed, from the highest down."""
        self._changed: set[int] = set()
        self._entry_bytes = 0

    @property
    def size(self) -> int:
        return self._entry_bytes + 8 * len(self._jobs) + _CHANGED_BYTES * len(self._changed)

    def _max_bytes(self) -> int:
        return min(MAX_BYTES, self._state.memory.limit // BUDGET_SHARE)

    def _is_full(self) -> bool:
        return self.size >= self._max_bytes()

    def _cannot_hold(self, jobs: int) -> bool:
        """Only a complete index is of use. The older jobs may be smaller, so this has a margin."""
        indexed = len(self._jobs)
        return indexed > _SPARE_JOBS and self.size * jobs > 2 * self._max_bytes() * indexed

    def on_installed(self, index: int) -> None:  # noqa: ARG002
        """Drop the index, because any job may have changed."""
        self.clear()

    def on_entry(self, index: int, applied: ApplyResult) -> None:
        """Note the indexed jobs that may have changed."""
        through = self._through
        changed = self._changed
        if not through:
            return
        before = len(changed)
        for record in applied.touched:
            job = record.job if isinstance(record, Execution) else record
            # Higher ids need no note, because the next update finds them through `_newest`.
            if job.id <= through:
                if is_idle(job):
                    changed.discard(job.id)
                else:
                    changed.add(job.id)
        # A repair can set log time back.
        unused = abs(self._state.log_time_ms - self._used_ms) > KEEP_MS
        has_erased = self._state.erasures.index == index
        # Changed ids pile up between searches, so a full index is also dropped once they are many.
        if (
            unused
            or has_erased
            or (len(changed) > max(before, _SPARE_JOBS // 10) and self._is_full())
        ):
            self.clear()

    # Building.

    def update(self) -> Iterator[int]:
        """Index what is missing, in small steps, and yield the cost of each.

        The state may change between steps, and several updates may take turns.
        """
        state = self._state
        self._used_ms = state.log_time_ms
        # Entries are never removed, so by now most of them are of jobs that have ended or changed.
        unfinished = len(state.pending) + state.packed.count + len(state.leased)
        if len(self._jobs) > 2 * unfinished + _SPARE_JOBS:
            self.clear()
        while not (self._is_full() or self._cannot_hold(unfinished)):
            if self._changed:
                yield self._add(self._take_changed())
            elif self._gap is not None:
                yield self._fill(*self._gap)
            elif (newest := self._newest()) > self._through:
                self._gap = (self._through, newest + 1)
                self._through = newest
            else:
                return

    def _newest(self) -> int:
        return max([job.id for job in self._state.list_jobs(limit=1).items], default=0)

    def _take_changed(self) -> Iterator[Job]:
        while self._changed:
            if (job := self._state.job(self._changed.pop())) is not None:
                yield job

    def _fill(self, low: int, high: int) -> int:
        """Index the next jobs of the gap. Those that exceed one step count as changed."""
        page = self._state.list_jobs(after=high, limit=_STEP_JOBS)
        self._changed.update([job.id for job in page.items if job.id > low and not is_idle(job)])
        rest = page.next_after
        self._gap = (low, rest) if rest is not None and rest > low else None
        return _STEP_JOBS // 8

    def _add(self, jobs: Iterable[Job]) -> int:
        """Make one group of the leading jobs, and return its cost."""
        state = self._state
        start = len(self._jobs)
        payloads: dict[bytes, None] = {}
        labels: set[str] = set()
        errors: list[str] = []
        cost = 0
        for job in jobs:
            self._jobs.append(job.id)
            for execution in _distinct(state, job):
                content = content_of(state, execution)
                payloads[content.payload] = None
                labels.update(content.keys, content.names)
                errors += content.errors
                cost += cost_of(content)
            if len(self._jobs) - start == _GROUP_JOBS or cost * _BYTES_PER_UNIT >= _GROUP_BYTES:
                break
        group = len(self._starts) - 1
        self._starts.append(len(self._jobs))
        entries = hashing.entries_of(list(payloads), labels, errors)
        buckets = self._buckets = self._buckets or [bytearray() for _ in range(BUCKETS)]
        number = struct.pack("<I", group)
        for bucket, rest in struct.iter_unpack("B4s", entries.packed):
            buckets[bucket] += number + rest
        for name in entries.skipped:
            self._skipped.setdefault(name, []).append(group)
        count = len(entries.packed) // ENTRY_BYTES + len(entries.skipped) + 1
        self._entry_bytes += (_WIDTH + 1) * count  # a bytearray has up to an eighth to spare
        return cost + 1

    # Searching.

    def candidates(self, query: Query) -> Candidates:
        """Return the ids of the jobs that may match; None if the caller must scan instead."""
        # An incomplete index would miss matches. It stays so once it has reached its size limit.
        if self._changed or self._gap is not None or self._newest() > self._through:
            return None
        # The result may have ended jobs and collisions. The caller tests each job against the
        # query.
        return hashing.candidates(query, self._look_up, lambda term: {term.job})

    def _look_up(self, probe: IndexProbe) -> Candidates:
        entries = self._buckets[probe.value[0]] if self._buckets else b""
        needle = probe.value[1:] + probe.name
        skipped = [of for name, of in self._skipped.items() if probe.name in (b"", bytes([name]))]
        if entries.count(needle) + sum(map(len, skipped)) > MAX_GROUPS:
            return None
        places = hashing.offsets(entries, needle, _WIDTH, 4)
        groups = {struct.unpack_from("<I", entries, at)[0] for at in places}.union(*skipped)
        starts = self._starts
        found = set[int]()
        for group in groups:
            found.update(self._jobs[starts[group] : starts[group + 1]])
        return found


def _distinct(state: StateMachine, job: Job) -> Iterable[Execution]:
    """Return a job's unfinished executions. Those that were never leased are all alike."""
    if job.recurrence is None:
        return state.executions_of(job)
    # Those never leased share the token 0, so a large backfill costs as much as one execution.
    return {one.token: one for one in job.recurrence.live.values()}.values()
