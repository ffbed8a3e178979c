"""Paged reads of jobs, executions and dead letters.

A cursor is the position of the last record seen in a fixed order, so concurrent inserts and deletes
neither repeat nor hide other records. One call scans a bounded number of records: a page may be
short or empty and still have a next page.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, groupby
from typing import Final, Generic, NamedTuple, TypeVar

from timeball.cluster.state.model.dead_reasons import matches_reason
from timeball.cluster.state.model.events import error_type_of
from timeball.cluster.state.model.records import Execution, ExecutionState, Job, JobState
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.limits import MAX_TIME_MS
from timeball.cluster.state.store import Store

MAX_SCANNED = 10_000
"""The maximum number of records that one call scans, whether or not they match."""

R = TypeVar("R")
C = TypeVar("C")
QueuePredicate = Callable[[str], bool]
"""Whether the caller may see a queue. Records of other queues are skipped."""


def is_visible(job: Job, visible: QueuePredicate) -> bool:
    """Whether the caller may see a job's queue, and the queues of its steps."""
    workflow = job.options.workflow
    return visible(job.queue) and (workflow is None or all(map(visible, workflow.queues)))


class Page(Generic[R, C]):
    """A page of records and the cursor of the next page; `next_after` is None at the end."""

    __slots__ = ("items", "next_after")

    def __init__(self, items: list[R], next_after: C | None) -> None:
        self.items = items
        self.next_after = next_after


class Span(NamedTuple):
    """A half-open time range in epoch milliseconds."""

    from_ms: int = 0
    before_ms: int = MAX_TIME_MS + 1

    def holds(self, instant_ms: int) -> bool:
        """Return whether a time is within the range."""
        return self.from_ms <= instant_ms < self.before_ms


ALWAYS: Final = Span()


def list_jobs(
    store: Store,
    after: int | None,
    limit: int,
    queue: str | None,
    state: JobState | None,
    tag: str | None = None,
    created: Span = ALWAYS,
    visible: QueuePredicate | None = None,
    task: str | None = None,
) -> Page[Job, int]:
    """List jobs by descending id, starting below `after`."""
    upto = None if after is None else after - 1

    # Only one nested function: when compiled, two that refer to each other would leave a
    # reference cycle behind on every call.
    def found() -> Iterator[tuple[Job, int, bool]]:
        for job in store.jobs.newest_first(upto):
            if job.created_ms < created.from_ms:
                return  # ids and log time rise together
            wanted = (
                (queue is None or job.queue == queue)
                and (visible is None or is_visible(job, visible))
                and (state is None or job.state is state)
                and (tag is None or tag in job.options.tags)
                and (task is None or task == job.options.task)
                and created.holds(job.created_ms)
            )
            yield job, job.id, wanted

    return _page(found(), limit)


def list_executions(
    store: Store,
    after: tuple[int, int] | None,
    limit: int,
    queue: str | None,
    state: ExecutionState | None,
    tag: str | None = None,
    due: Span = ALWAYS,
    visible: QueuePredicate | None = None,
    task: str | None = None,
) -> Page[Execution, tuple[int, int]]:
    """List executions by descending (job id, nominal time), starting below `after`."""

    def found() -> Iterator[tuple[Execution, tuple[int, int], bool]]:
        for job in store.jobs.newest_first(None if after is None else after[0]):
            of_job = (
                (queue is None or job.queue == queue)
                and (visible is None or is_visible(job, visible))
                and (tag is None or tag in job.options.tags)
                and (task is None or task == job.options.task)
            )
            for execution in reversed(store.executions_of(job)):
                place = (job.id, execution.nominal_ms)
                if after is None or place < after:
                    wanted = state in (None, execution.state) and due.holds(execution.due_ms)
                    yield execution, place, of_job and wanted

    return _page(found(), limit)


def list_unfinished(
    store: Store, after: tuple[int, int], before_job: int, limit: int
) -> Page[Execution, tuple[int, int]]:
    """List unfinished executions by ascending (job id, nominal time), starting above `after`.

    It examines up to `limit` records, whether or not they have finished.
    """
    items: list[Execution] = []
    for job in store.jobs.oldest_first(after[0]):
        if job.id >= before_job:
            break
        executions, recurrence = job.executions, job.recurrence
        if recurrence is not None:
            first_ms = after[1] + 1 if job.id == after[0] else 0
            times = sorted([ms for ms in recurrence.live if ms >= first_ms])
            items += [recurrence.live[ms] for ms in times[:limit]]
            if len(times) > limit:
                return Page(items, (job.id, times[limit - 1]))
            limit -= len(times)
        elif job.id != after[0]:  # by its id alone, because an edit changes its nominal time
            assert isinstance(executions, Execution)
            if executions.state not in TERMINAL:
                items.append(executions)
        else:
            continue
        if job.id != after[0]:
            limit -= 1
        if limit <= 0:
            return Page(items, (job.id, MAX_TIME_MS))
    return Page(items, None)


@dataclass(frozen=True, kw_only=True)
class DeadFilter:
    """A filter on dead executions. All conditions must match; None matches anything."""

    queue: str | None = None
    task: str | None = None
    job: int | None = None
    error_type: str | None = None
    """The last attempt's error type; "" matches attempts without one."""
    reason: str | None = None
    """A reason or a family of reasons (see `dead_reasons`)."""
    died_after_ms: int = 0
    """Inclusive."""
    died_before_ms: int = MAX_TIME_MS + 1
    """Exclusive."""
    visible: QueuePredicate | None = None

    def admits(self, execution: Execution) -> bool:
        """Return whether a dead execution matches."""
        job = execution.job
        return (
            (self.queue is None or job.queue == self.queue)
            and (self.visible is None or is_visible(job, self.visible))
            and (self.task is None or job.options.task == self.task)
            and (self.job is None or job.id == self.job)
            and self.died_after_ms <= execution.finished_ms < self.died_before_ms
            and (self.reason is None or matches_reason(execution.reason, self.reason))
            and (self.error_type is None or error_type_of(execution) == self.error_type)
        )


ALL_DEAD: Final = DeadFilter()


def list_dead(
    store: Store, after: tuple[int, int] | None, limit: int, wanted: DeadFilter
) -> Page[Execution, tuple[int, int]]:
    """List dead executions by descending (time of death, token), starting below `after`."""

    def found() -> Iterator[tuple[Execution, tuple[int, int], bool]]:
        # `store.dead` is ordered by log time; sort only within one millisecond.
        for ended_ms, dead in groupby(reversed(store.dead), key=lambda one: one.finished_ms):
            if after is not None and ended_ms > after[0]:
                continue
            if ended_ms < wanted.died_after_ms:
                return
            for execution in sorted(dead, key=lambda one: one.token, reverse=True):
                place = (ended_ms, execution.token)
                if after is None or place < after:
                    yield execution, place, wanted.admits(execution)

    return _page(found(), limit)


def finished_executions(store: Store) -> Iterator[Execution]:
    """Iterate over the finished executions, dead ones included, unaffected by later changes."""
    return _executions_among(chain(list(store.dead), iter(store.finished)))


def _executions_among(records: Iterable[object]) -> Iterator[Execution]:
    for record in records:
        if isinstance(record, Execution):
            yield record


def _page(found: Iterable[tuple[R, C, bool]], limit: int) -> Page[R, C]:
    assert limit >= 1
    items: list[R] = []
    cursor: C | None = None
    for looked_at, (record, place, wanted) in enumerate(found):
        if len(items) == limit or looked_at == MAX_SCANNED:
            return Page(items, cursor)
        cursor = place
        if wanted:
            items.append(record)
    return Page(items, None)
