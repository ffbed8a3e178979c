"""Counts the waiting executions of each tenant, so that a list of tenants need not read them."""

# Compiled with mypyc.

from collections.abc import Iterable

from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.records import Execution, Job
from timeball.wheel import TimeBuckets

type Group = tuple[str, ...]
"""A tenant, followed by the queues that an API key needs to see its jobs."""


class TenantCounts:
    """The executions in `Store.pending` that have a tenant. Nothing here is stored.

    `waiting` counts them all. `delayed` counts those in `by_time`, which were not due when they
    were added. No entry is applied when one comes due, so a reader calls `note_due` before it takes
    the difference for the due ones. No rule may read `delayed`, which differs between nodes.
    """

    def __init__(self) -> None:
        self.waiting: dict[Group, int] = {}
        self.delayed: dict[Group, int] = {}
        self.by_time: TimeBuckets[Execution] = TimeBuckets()

    def add(self, execution: Execution, now_ms: int) -> None:
        group = group_of(execution.job)
        add_count(self.waiting, group, 1)
        if execution.due_ms > now_ms:
            self.by_time.add(execution.due_ms, execution)
            add_count(self.delayed, group, 1)

    def remove(self, execution: Execution) -> None:
        """Undo `add`. Call it before the due time or the group changes."""
        group = group_of(execution.job)
        add_count(self.waiting, group, -1)
        if self.by_time.discard(execution.due_ms, execution):
            add_count(self.delayed, group, -1)

    def note_due(self, executions: Iterable[Execution], now_ms: int) -> None:
        """Stop counting as delayed those that are due. They may have left `by_time` already."""
        for execution in executions:
            if execution.due_ms <= now_ms and self.by_time.discard(execution.due_ms, execution):
                add_count(self.delayed, group_of(execution.job), -1)


def group_of(job: Job) -> Group:
    """Return under what a job is counted. A scheduled workflow has its steps' queues too."""
    workflow = job.options.workflow
    if workflow is None:
        return (job.tenant, job.queue)
    return (job.tenant, job.queue, *workflow.queues)
