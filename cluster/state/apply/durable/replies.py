"""Wakes what waits for a reply of an execution, or for its end.

Only suspended executions are woken here. A running one asks, and so does its suspension; see
`tables.settle_if_due`.
"""

from timeball.cluster.state.apply import waits
from timeball.cluster.state.apply.durable import successors, tables
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.requests import PREDECESSOR
from timeball.cluster.state.store import Store


def announce(store: Store, execution: Execution, message_id: str = "") -> None:
    """Report that a request has its outcome; without an id, that any of them may have."""
    job_id = execution.job.id
    # HTTP requests that wait for the reply learn of it here. They are not in `awaiting`.
    store.events.replied.append((job_id, execution.nominal_ms, message_id))
    # Nor are the askers that stay in their workers.
    for asker, _ in store.durable.askers.get((job_id, message_id), ()):
        store.events.ended_waits.append(asker.token)
    by_id = store.durable.awaiting.get(job_id)
    if by_id is None:
        return
    groups = [by_id.get(message_id, {})] if message_id else list(by_id.values())
    waiting = {one for group in groups for one in group}
    # A set has no fixed order, and all nodes must wake the waiters in the same one.
    for waiter in sorted(waiting, key=lambda one: (one.job.id, one.nominal_ms)):
        _resume(store, waiter)


def wake_stranded(store: Store) -> None:
    """Below the level `WAIT_RULES`, the end of an execution without a table woke nothing."""
    for waiter in store.durable.all_waiters():
        _resume(store, waiter)


def _resume(store: Store, waiter: Execution) -> None:
    store.will_change(waiter)
    table = tables.table_of(store, waiter)
    # Settling the first wait wakes the execution, but its other waits may have outcomes too.
    for name in list(table.waiting_for):
        wait = table.checkpoints[name]
        if not waits.has_outcome(store, wait):
            continue
        # This wait is not the task's own, so it is removed rather than settled.
        if name == PREDECESSOR:
            successors.begin(store, waiter)
        else:
            tables.settle_if_due(store, waiter, wait)
