"""Decides whether a durable execution may grow.

It is work in progress, so it may use the whole memory budget. If unfinished executions filled it,
none could store the checkpoints that it needs to finish. So one at a time may overdraw the budget
until it ends, which frees its table.
"""

from __future__ import annotations

from typing import Final

from timeball.cluster.state.apply import budget
from timeball.cluster.state.apply.durable.tables import table_of
from timeball.cluster.state.apply.queues import is_draining
from timeball.cluster.state.model.durable import TABLE_BYTES
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.sizes import new_job_bytes
from timeball.cluster.state.schema import limits
from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.store import Store

OVERDRAFT_BYTES: Final = 18 * 1024 * 1024
"""Half of it holds a table with the maximum of checkpoints and bytes."""


def has_room(store: Store, execution: Execution, size: int) -> bool:
    """Return whether an execution may grow by `size` bytes."""
    if store.memory.fits(size):
        return True
    holder = store.durable.overdrawing
    if holder is execution:
        return store.memory.fits(size - OVERDRAFT_BYTES)
    # A suspended one may wait for days, or for this very execution.
    is_free = holder is None or holder.suspended
    return is_free and store.memory.fits(size - OVERDRAFT_BYTES // 2)


def take_room(store: Store, execution: Execution, size: int) -> bool:
    """Like `has_room`, for a caller that will store the bytes. It takes the overdraft if needed."""
    if not has_room(store, execution, size):
        return False
    if not store.memory.fits(size):
        holder = store.durable.overdrawing
        if holder is not None:
            store.will_change(holder)
            table_of(store, holder).overdraws = False
        table_of(store, execution).overdraws = True
        store.durable.overdrawing = execution
    return True


def child_result_fits(store: Store, job_id: int, size: int) -> bool:
    """Return False if a job is a child, and there is no room for its parent to keep its result."""
    job = store.jobs.get(job_id)
    child = None if job is None else job.executions
    if not isinstance(child, Execution) or child.table is None or child.table.parent is None:
        return True
    return has_room(store, child, size)


def refusal_of_child(store: Store, parent: Execution, new: NewJob) -> ChangeStatus | None:
    """Return why a queue cannot take a child now; None if it can.

    One child at a time is work in progress: waiting parents may themselves be what fills the
    queue. Further children are new work, and get room at the latest when the others have ended.
    """
    queue, counts = new.queue, store.queues.get(new.queue)
    requires = () if new.options is None else new.options.requires
    if queue != parent.job.queue and is_draining(store, queue):
        return ChangeStatus.DRAINING
    if counts is None and len(store.queues) >= limits.max_queues(store.level):
        return ChangeStatus.FULL
    if counts is not None and not counts.can_add_requirements(requires, store.level):
        return ChangeStatus.TOO_MANY_REQUIREMENTS
    if parent.table is None or not parent.table.children:
        return None
    return budget.refusal(store, queue, 1, child_bytes(new))


def child_bytes(new: NewJob) -> int:
    """Return the size that a child will have."""
    return new_job_bytes(new) + TABLE_BYTES
