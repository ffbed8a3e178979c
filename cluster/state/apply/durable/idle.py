"""Leases whose task only waits, but which its worker cannot suspend.

    ACTIVE ──▶ IDLE ──▶ RETURNING ──▶ ACTIVE

An idle lease counts against no concurrency limit, like a suspended execution. Before its task goes
on, the worker asks to return, and repeats that until the limits allow it. A returning lease counts
against claims but not against others that return, so a backlog cannot keep it waiting.
"""

from timeball.cluster.state.apply.durable.deadlocks import fail_deadlocked_calls
from timeball.cluster.state.apply.durable.tables import table_of
from timeball.cluster.state.apply.queues import has_limited_key
from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.schema.durable import Activity, CheckpointWrite
from timeball.cluster.state.schema.feature_levels import TASK_WAITS
from timeball.cluster.state.schema.settings import DEFAULT_QUEUE_SETTINGS
from timeball.cluster.state.store import Store, count_key


def change(store: Store, execution: Execution, item: CheckpointWrite) -> Activity:
    """Apply a worker's request, and return the activity of its lease."""
    wanted = item.activity
    assert wanted is not None
    keeps_key = item.keeps_key and store.level >= TASK_WAITS
    if keeps_key and wanted is Activity.IDLE:
        table_of(store, execution)
        _lend_key(store, execution, item.borrower)
    if execution.table is None:
        return Activity.ACTIVE
    # Other workers would wait for this until their time limit, and lose a message to it.
    if wanted is Activity.ACTIVE and item.heeds_pause and store.is_still():
        wanted = Activity.RETURNING  # it may pass the limits, but not the pause
    if wanted is Activity.RETURNING:
        if execution.table.activity is Activity.ACTIVE:  # a repeat
            return Activity.ACTIVE
        # A returning lease is counted, and must not count against itself in the checks below.
        set_activity(store, execution, Activity.IDLE, keeps_key)
        wanted = _admitted_as(store, execution)
        if wanted is Activity.ACTIVE and not _has_places(store, execution):
            wanted = Activity.RETURNING
    set_activity(store, execution, wanted, keeps_key)
    # With `keeps_key`, the pending calls are not all that it waits for.
    if wanted is Activity.IDLE and not keeps_key:
        fail_deadlocked_calls(store, execution)
    # The leader must learn that the lease has freed or taken a place.
    store.touched.append(execution)
    return wanted


def _lend_key(store: Store, lender: Execution, identity: tuple[int, int] | None) -> None:
    borrower = None if identity is None else store.execution_to_change(*identity)
    if borrower is None or borrower.state is not ExecutionState.SCHEDULED:
        return
    job = lender.job
    key = job.options.concurrency_key
    if not key or (borrower.job.queue, borrower.job.options.concurrency_key) != (job.queue, key):
        return
    table = table_of(store, borrower)
    if not table.holds_key:  # a holder is indexed under its lender, and needs none
        table.key_lender = job.id, lender.nominal_ms
        store.touched.append(borrower)


def set_activity(
    store: Store, execution: Execution, activity: Activity, keeps_key: bool = False
) -> None:
    """Change the activity of a leased execution, and what it is counted in."""
    table = table_of(store, execution)
    job = execution.job
    index = store.durable
    counts = store.queues[job.queue]
    if table.activity is Activity.IDLE:
        counts.idle -= 1
        count_key(counts, job, 1)
        store.limits.count_places(execution.token, 1)
        index.keys.discard(execution)
        index.keys.add_lease(execution)
    index.returning.pop(execution, None)
    table.activity = activity
    if activity is Activity.IDLE:
        counts.idle += 1
        count_key(counts, job, -1)
        store.limits.count_places(execution.token, -1)
        index.keys.discard_lease(execution)
        # With `hold_key`, an idle lease keeps other jobs of its key out, as a suspension does.
        if (keeps_key or job.options.hold_key) and has_limited_key(store, job):
            index.keys.add(execution)
    elif activity is Activity.RETURNING:
        index.returning[execution] = None


def _admitted_as(store: Store, execution: Execution) -> Activity:
    """Return what the cluster's pause and the limits of its queue let an idle lease become."""
    # The number of running jobs may only fall while the cluster is paused.
    if store.cluster_paused_ms:
        return Activity.IDLE
    queue = execution.job.queue
    key = execution.job.options.concurrency_key
    configured = store.configured.get(queue)
    if configured is None and not key:
        return Activity.ACTIVE
    settings = DEFAULT_QUEUE_SETTINGS if configured is None else configured.settings
    counts = store.queues[queue]
    keys = store.durable.keys
    returning = [one.job for one in store.durable.returning if one.job.queue == queue]
    if key and (limit := store.key_limit(queue)):
        right = key_right(execution, store.level)
        if keys.capacity(queue, key, right, limit, 0) <= 0:
            return Activity.IDLE  # its place would keep the key's holder from ending
        same_key = sum(job.options.concurrency_key == key for job in returning)
        active = counts.leased_by_key.get(key, 0) - same_key
        if keys.capacity(queue, key, right, limit, active) <= 0:
            return Activity.RETURNING
    is_full = 0 < settings.max_concurrency <= counts.leased_to_workers - len(returning)
    return Activity.RETURNING if is_full else Activity.ACTIVE


def _has_places(store: Store, execution: Execution) -> bool:
    """Return whether each named limit of an idle lease has a place that no active lease has."""
    limits = store.limits
    share = limits.shares.get(execution.token)
    if share is None:
        return True
    for place in share.places:
        allowance = limits.allowance(*place)
        if allowance is not None and allowance.max_concurrency:
            returning = sum(limits.has_place(one, *place) for one in store.durable.returning)
            if limits.leased(*place) - returning >= allowance.max_concurrency:
                return False
    return True
