"""The two steps by which old data leaves the nodes: it expires, and the files are compacted.

`apply.retention` looks only at the oldest records, and only when there is an entry. `ExpireHistory`
looks at all of them, so it can apply a queue's own age limit, and it works on an idle cluster.

A queue's limit spares what another record in memory needs for its replay or retry:

    a failed child                    while its parent may still resume it
    a failed step                     while its workflow runs, or can be retried
    a result or a reply               while a dead letter waits for it
    a failed or cancelled workflow    while the run of a schedule that started it is a dead letter

`Compact` only records its index. Each node then clears its own files up to that index, also one
that learns of it from a snapshot (`maintenance.compaction`).
"""

from collections.abc import Iterator
from itertools import chain, islice
from typing import Final

from timeball.cluster.state.apply import retention
from timeball.cluster.state.apply.workflows import lifecycle
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.model.records import Execution, ExecutionState, JobState
from timeball.cluster.state.model.transitions import STOPPED
from timeball.cluster.state.model.workflows import (
    DEAD,
    SUCCEEDED,
    Workflow,
    WorkflowState,
    workflow_id_of,
)
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.durable import CheckpointStatus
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
        # A limit that was set before limits covered dead letters must not delete them after an
        # upgrade.
        self._of_failures = {
            name: MAX_TIME_MS if store.configured[name].keeps_failures else keep_ms
            for name, keep_ms in self._own.items()
        }
        self._spares_needed = store.level >= feature_levels.NEEDED_HISTORY
        self._awaited = _awaited_by_dead(store) if self._own else set()

    def finished(self) -> Iterator[tuple[int, Execution | EndedJob]]:
        for ended in self._store.finished:
            keep_ms = min(self._limit_of(ended, self._own), self._default_ms)
            yield ended.finished_ms + keep_ms, ended

    def dead(self) -> Iterator[tuple[int, Execution]]:
        """A dead letter has no default limit."""
        if not self._failures:
            return
        for letter in self._store.dead:
            keep_ms = self._limit_of(letter, self._of_failures)
            # Earlier levels took the letter of a cancelled job for finished work.
            is_cancelled = letter.job.state is JobState.CANCELLED
            if is_cancelled and self._store.level < feature_levels.KEPT_DEAD_LETTERS:
                keep_ms = min(keep_ms, self._default_ms)
            if keep_ms < MAX_TIME_MS and not retention.will_resume(self._store, letter):
                yield letter.finished_ms + keep_ms, letter

    def workflows(self) -> Iterator[tuple[int, Workflow]]:
        index = self._store.workflows
        failed = index.failed.by_id.values() if self._failures else ()
        for workflow in chain(index.finished.by_id.values(), failed):
            default_ms = MAX_TIME_MS if workflow.id in index.failed.by_id else self._default_ms
            if not retention.is_awaited_by_run(self._store, workflow):
                yield (
                    workflow.finished_ms + min(self._workflow_limit(workflow), default_ms),
                    workflow,
                )

    def _limit_of(self, ended: Execution | EndedJob, limits: dict[str, int]) -> int:
        keep_ms = limits.get(ended.job.queue, MAX_TIME_MS)
        if keep_ms < MAX_TIME_MS and self._spares_needed and isinstance(ended, Execution):
            is_awaited = ended.state is ExecutionState.SUCCEEDED and ended.job.id in self._awaited
            if is_awaited or _may_be_resumed(self._store, ended):
                return MAX_TIME_MS
        return keep_ms

    def _workflow_limit(self, workflow: Workflow) -> int:
        """A workflow has the arguments of all its steps, so the shortest limit applies.

        If it can be retried, only the queues of its failed steps count. Without such a step, the
        longest limit applies, and a queue without one counts only if a step there is left to run.
        """
        limited = workflow.queues.keys() & self._own.keys()
        if not limited or not self._spares_needed or workflow.state is WorkflowState.SUCCEEDED:
            limits = self._of_failures if workflow.counts[DEAD] else self._own
            return min([limits[queue] for queue in limited], default=MAX_TIME_MS)
        run = None if workflow.started_by is None else self._store.execution(*workflow.started_by)
        if run and run.state is ExecutionState.DEAD and workflow_id_of(run) == workflow.id:
            return MAX_TIME_MS
        if self._store.level >= feature_levels.FAILED_STEP_LIMITS and (
            failed := _queues_of_failed_steps(workflow)
        ):
            return min([self._of_failures.get(queue, MAX_TIME_MS) for queue in failed])
        left = {
            step.job.queue
            for subgraph in workflow.subgraphs.values()
            for step, state in zip(subgraph.graph.steps, subgraph.states, strict=True)
            if state != SUCCEEDED
        }
        return max([self._of_failures.get(queue, MAX_TIME_MS) for queue in limited | left])


def _queues_of_failed_steps(workflow: Workflow) -> set[str]:
    return {
        step.job.queue
        for subgraph in workflow.subgraphs.values()
        for place, step in enumerate(subgraph.graph.steps)
        if subgraph.states[place] == DEAD or subgraph.is_overdue(place)
    }


def _awaited_by_dead(store: Store) -> set[int]:
    """Return the jobs that dead letters wait for. Only unfinished waiters get copies."""
    tables = [letter.table for letter in store.dead if letter.table is not None]
    asked = {key.job for table in tables for key in table.requests}
    return asked | {job_id for table in tables for job_id in table.awaited.values()}


def _may_be_resumed(store: Store, ended: Execution) -> bool:
    """Return whether a replay of its parent, or a retry of its workflow, would use an execution."""
    while ended.table is not None and (link := ended.table.parent) is not None:
        parent = store.execution(link.job, link.nominal_ms)
        if parent is None or parent.table is None or parent.state is ExecutionState.SUCCEEDED:
            return False
        call = parent.table.checkpoints.get(link.checkpoint)
        if call is None or call.child is None or call.child[0] != ended.job.id:
            return False
        if parent.state not in STOPPED:
            return call.name in parent.table.recent_failures
        if call.status is CheckpointStatus.DONE:
            return False
        ended = parent  # it may have run out of time, and then resumes with its own parent
    step = store.workflows.steps_by_job.get(ended.job.id)
    if step is None:
        return False
    subgraph, place = step
    is_over = subgraph.workflow.dropping or subgraph.workflow.state is WorkflowState.SUCCEEDED
    return not is_over and (subgraph.states[place] == DEAD or subgraph.is_overdue(place))


def next_expiry_ms(store: Store) -> int | None:
    """Return when the next finished record outlives its queue's own limit, if any has one."""
    # Dead letters and failed workflows are left out, because they stay until a compaction.
    limits = _AgeLimits(store, MAX_TIME_MS, failures=False)
    records = chain(limits.finished(), limits.workflows())
    earliest_ms = min([at_ms for at_ms, _ in records], default=MAX_TIME_MS)
    return earliest_ms if earliest_ms < MAX_TIME_MS else None


def expire_history(store: Store, operation: ExpireHistory) -> bool:
    """Delete a bounded number of expired records. Return whether to repeat the operation."""
    default_ms = max(store.settings.keep_finished_ms, 1)  # so that this entry's records stay
    limits = _AgeLimits(store, default_ms, failures=operation.failures)
    # The leader repeats the operation with one `as_of_ms`, so the work ends although records age.
    now_ms = min(operation.as_of_ms, store.log_time_ms)
    # An earlier operation of this entry may have reopened an execution that is still listed.
    retention.settle_finished(store)
    finished = list(islice((one for at_ms, one in limits.finished() if at_ms <= now_ms), _STEP))
    retention.delete_finished(store, finished)
    dead = list(islice((one for at_ms, one in limits.dead() if at_ms <= now_ms), _STEP))
    for letter in dead:
        retention.expire_dead(store, letter)
    ended = list(islice((one for at_ms, one in limits.workflows() if at_ms <= now_ms), _STEP))
    for workflow in ended:
        lifecycle.begin_drop(store, workflow)
    if (dead or ended) and store.level >= feature_levels.NEEDED_HISTORY:
        return True  # what only they have needed goes next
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
