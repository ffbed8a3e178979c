"""The two steps by which old data leaves the nodes: it expires, and the files are compacted.

`apply.retention` looks only at the oldest records, and only when there is an entry. `ExpireHistory`
looks at all of them, so it can apply a queue's own age limit, and it works on an idle cluster.

`Compact` only records its index. Each node then clears its own files up to that index, also one
that learns of it from a snapshot (`maintenance.compaction`).
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from timeball.cluster.state.apply import retention
from timeball.cluster.state.apply.workflows import lifecycle
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.model.records import Execution, JobState
from timeball.cluster.state.model.workflows import Workflow
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.operations import Compact, ExpireHistory
from timeball.cluster.state.store import EndedJob, Store

_STEP: Final = 1_000
"""The records of each kind that one operation deletes."""


class _AgeLimits:
    """When each finished record expires. See `ExpireHistory` for `failures`."""

    def __init__(self, store: Store, default_ms: int, *, failures: bool) -> None:
        self._store = store
        self._failures = failures
        self._default_ms = default_ms
        self._own = {
            name: queue.settings.archive_keep_ms
            for name, queue in store.configured.items()
            if queue.settings.archive_keep_ms
        }

    def finished(self) -> Iterator[tuple[int, Execution | EndedJob]]:
        for ended in self._store.finished:
            keep_ms = min(self._own.get(ended.job.queue, MAX_TIME_MS), self._default_ms)
            yield ended.finished_ms + keep_ms, ended

    def dead(self) -> Iterator[tuple[int, Execution]]:
        """A dead letter that can be replayed has no default limit."""
        for letter in self._store.dead if self._failures else ():
            keep_ms = self._own.get(letter.job.queue, MAX_TIME_MS)
            if letter.job.state is JobState.CANCELLED:
                keep_ms = min(keep_ms, self._default_ms)
            if keep_ms < MAX_TIME_MS and not retention.will_resume(self._store, letter):
                yield letter.finished_ms + keep_ms, letter

    def workflows(self) -> Iterator[tuple[int, Workflow]]:
        """A workflow has the arguments of all its steps, so the shortest limit applies."""
        index = self._store.workflows
        failed = index.failed.by_id.values() if self._failures else ()
        for workflow in chain(index.finished.by_id.values(), failed):
            limits = [self._own.get(queue, MAX_TIME_MS) for queue in workflow.queues]
            limits.append(MAX_TIME_MS if workflow.id in index.failed.by_id else self._default_ms)
            if not retention.is_awaited_by_run(self._store, workflow):
                yield workflow.finished_ms + min(limits), workflow


def next_expiry_ms(store: Store) -> int | None:
    """Return when the next finished record outlives its queue's own limit, if any has one."""
    limits = _AgeLimits(store, MAX_TIME_MS, failures=False)
    records = chain(limits.finished(), limits.workflows())
    earliest_ms = min([at_ms for at_ms, _ in records], default=MAX_TIME_MS)
    return earliest_ms if earliest_ms < MAX_TIME_MS else None


def expire_history(store: Store, operation: ExpireHistory) -> bool:
    """Delete a bounded number of expired records. Return whether to repeat the operation."""
    default_ms = max(store.settings.keep_finished_ms, 1)  # so that this entry's records stay
    limits = _AgeLimits(store, default_ms, failures=operation.failures)
    now_ms = min(operation.as_of_ms, store.log_time_ms)
    retention.settle_finished(store)
    finished = list(islice((one for at_ms, one in limits.finished() if at_ms <= now_ms), _STEP))
    retention.delete_finished(store, finished)
    dead = list(islice((one for at_ms, one in limits.dead() if at_ms <= now_ms), _STEP))
    for letter in dead:
        retention.expire_dead(store, letter)
    ended = list(islice((one for at_ms, one in limits.workflows() if at_ms <= now_ms), _STEP))
    for workflow in ended:
        lifecycle.begin_drop(store, workflow)
    return max(len(finished), len(dead), len(ended)) == _STEP


def compact(store: Store, _operation: Compact) -> int:
    """Record this entry as the latest compaction, and return its index."""
    store.compaction = (store.applied_index, store.log_time_ms)
    return store.applied_index


def _start_counting(store: Store) -> None:
    """Let the first interval begin, so that frequent restarts cannot postpone it."""
    if store.level >= feature_levels.COMPACTION and store.compaction == (0, 0):
        store.compaction = (0, store.log_time_ms)


def _records(store: Store) -> list[tuple[int, int]]:
    return [] if store.compaction == (0, 0) else [store.compaction]


def _load(store: Store, compaction: tuple[int, int]) -> str | None:
    index, time_ms = compaction
    if not (0 <= index <= store.applied_index and 0 <= time_ms <= MAX_TIME_MS):
        return "the latest compaction is out of range"
    store.compaction = compaction
    return None


def _rewind(store: Store, _from_ms: int) -> None:
    index, time_ms = store.compaction
    store.compaction = (index, min(time_ms, store.log_time_ms))


FEATURE: Feature = Feature(
    rules={ExpireHistory: expire_history, Compact: compact},
    sections=(Section(55, feature_levels.COMPACTION, tuple[int, int], _records, _load),),
    rewind=_rewind,
    on_start=_start_counting,
)
