"""Creates the child of a call, cancels abandoned children, and resumes stopped ones."""

from heapq import heappop
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply import jobs
from timeball.cluster.state.apply.dead_letters import replay_dead
from timeball.cluster.state.apply.durable import overdraft, overdue, pins, tables
from timeball.cluster.state.apply.durable.endings import awaits_child, child_of, settle_call
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.streams import Streams
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.state.schema.durable import Checkpoint, Parent
from timeball.cluster.state.schema.streams import Shared
from timeball.cluster.state.store import Store

PARENT_CANCELLED: Final = "parent_cancelled"
"""The reason recorded for a waiting child that its parent has abandoned."""
CANCELS_PER_ENTRY = 1_000


def is_valid_child(store: Store, new: NewJob) -> bool:
    """A child is always a new job, so it has no idempotency key and is not debounced."""
    options = new.options
    return (
        jobs.is_valid_one_shot(store, new)
        and not new.idempotency_key
        and (options is None or (options.debounce is None and options.workflow is None))
    )


def call(
    store: Store, parent: Execution, pending: Checkpoint, new: NewJob, shared: Shared
) -> Checkpoint:
    """Create a valid child together with its parent's checkpoint."""
    child = jobs.create_accepted(store, new)
    pending = replace(pending, child=(child.job.id, child.nominal_ms))
    tables.add(store, parent, pending)
    # The last resort allows only one further child.
    tables.table_of(store, parent).is_let_through = False
    _note_queue(store, parent, child)
    if child.state is not ExecutionState.SCHEDULED:  # it expired before it was due
        return settle_call(store, parent, pending.name, child)
    tables.table_of(store, child).parent = Parent(parent.job.id, parent.nominal_ms, pending.name)
    _note_queue(store, child, parent)
    pins.inherit(store, child, parent)
    if shared:
        streams = tables.table_of(store, child).streams = Streams()
        streams.shared = shared
        store.recharge(child)
    tables.table_of(store, child).key_lender = _key_lender(store, child.job, parent)
    if store.level >= feature_levels.DRAINING_BUDGET:
        # `overdraft.charge` expects bytes that the queue does not count yet.
        store.refund(child)
        overdraft.charge(store, child, child.size)
        store.charge(child)
    return pending


def _key_lender(store: Store, child: Job, parent: Execution) -> tuple[int, int] | None:
    """Return the nearest ancestor that holds the child's concurrency key while it waits.

    A dead ancestor counts, because it waits for its descendants again after a replay.
    """
    key = child.options.concurrency_key
    dead_counts = store.level >= feature_levels.DEAD_LENDERS
    ancestor = parent if key else None
    while ancestor is not None:
        job = ancestor.job
        if (job.queue, job.options.concurrency_key) == (child.queue, key):
            if job.options.hold_key:
                return job.id, ancestor.nominal_ms
            if dead_counts and ancestor.table is not None:
                return ancestor.table.key_lender  # which may have moved to the archive
        ancestor = overdraft.parent_of(store, ancestor, or_dead=dead_counts)
    return None


def _note_queue(store: Store, execution: Execution, relative: Execution) -> None:
    if store.level >= feature_levels.SCOPED_OPERATIONS:
        # The relative may leave memory, and an API key's access to it still depends on its queue.
        tables.table_of(store, execution).queues[relative.job.id] = (relative.job.queue,)


def cancel_abandoned(store: Store) -> None:
    """Do this entry's share of the work. The leader writes entries until none is left.

    Ids that need no work are not counted, because a node that loaded a snapshot lacks them.
    """
    waiting = store.durable.abandoned
    budget = CANCELS_PER_ENTRY
    while waiting and budget > 0:
        child = child_of(store, heappop(waiting))
        if child is None or child.table is None or not child.table.abandoned:
            continue
        store.will_change(child)
        child.table.abandoned = False
        # A missed deadline stays the reason, because it makes the end count as a failure.
        if child.state is ExecutionState.SCHEDULED and not child.missed_deadline:
            child.reason = PARENT_CANCELLED
        # Cancelling a child also marks each of its own children.
        budget -= 1 + len(child.table.children) // 10
        # The request has ended, but its effects must stay within the queues of its API key.
        store.scope = child.table.scope
        child.table.scope = ()
        jobs.cancel_job(store, child.job.id, child.table.skips_cleanup)
        store.scope = ()


def resume_stopped(store: Store) -> None:
    """Replay the children that were still stopping when their parents were replayed.

    One whose clean-up has stored a step starts from the top, with new keys.
    """
    stopped = store.durable.stopped
    store.durable.stopped = []
    for parent, child, scope in stopped:
        table = tables.table_of(store, child)
        assert table.parent is not None
        name = table.parent.checkpoint
        is_purged = store.execution(parent.job.id, parent.nominal_ms) is not parent
        is_cancelled = child.state is ExecutionState.CANCELLED  # or this entry has replayed it
        if is_purged or not (is_cancelled and awaits_child(parent, name, child)):
            continue
        if not (parent.cancel_requested or overdue.has_expired(store.log_time_ms, child)):
            first = next(iter(table.checkpoints)) if overdue.has_undone(table) else ""
            overdue.make_dead(store, child)
            store.scope = scope
            replay_dead(store, child, first)
            store.scope = ()
        # It was not replayed, so the call that `endings` has left pending must fail now.
        if child.state is not ExecutionState.SCHEDULED:
            settle_call(store, parent, name, child)
