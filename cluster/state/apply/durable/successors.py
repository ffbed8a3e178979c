"""Keeps the jobs of one idempotency key from overlapping, once that key addresses messages.

A *successor* takes the key of a job that reads no more messages, and begins when that has ended.
"""

from timeball.cluster.state.apply import waits
from timeball.cluster.state.apply.durable import tables
from timeball.cluster.state.indexes.idempotency_keys import (
    UNTIL_ENDED,
    IdempotencyKey,
    KeyName,
    key_name,
)
from timeball.cluster.state.model.records import AT_INSTANT, Execution, ExecutionState
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.definitions import KeyRule, NewJob
from timeball.cluster.state.schema.durable import (
    FOREVER_MS,
    Checkpoint,
    CheckpointKind,
    CheckpointStatus,
)
from timeball.cluster.state.schema.requests import PREDECESSOR, AwaitedReply, awaited_by
from timeball.cluster.state.store import Store


def held_key(store: Store, queue: str, text: str, own: KeyName) -> IdempotencyKey | None:
    """Return the key of an unfinished job. In the job's queue, a key of either scope counts."""
    # A key is unique either in the cluster or in one queue, and senders may differ in that choice.
    for name in (own, (queue, text) if own == text else text):
        key = store.keys.find(name, store.log_time_ms)
        job = None if key is None else store.jobs.get(key.covering_job())
        if job is None or (name != own and job.queue != queue):
            continue
        if job.recurrence is not None or any(
            one.state not in TERMINAL for one in store.executions_of(job)
        ):
            return key
    return None


def start_after(store: Store, successor: Execution, predecessor: Execution) -> None:
    """Suspend a new execution until another has ended."""
    awaited = AwaitedReply(predecessor.job.id, predecessor.nominal_ms)
    # The wait is stored as a receive for the other's end, so `replies.announce` wakes it.
    head = PREDECESSOR, CheckpointKind.RECEIVE, CheckpointStatus.PENDING
    tables.add(store, successor, Checkpoint(*head, store.log_time_ms, message=awaited.message))
    # This keeps it from expiring while it waits.
    tables.table_of(store, successor).has_suspended = True
    _set_due(store, successor, FOREVER_MS)
    tables.begin_suspension(store, successor, (PREDECESSOR,))
    if waits.delays_deadline(store, successor):
        tables.start_deadline(store, successor)


def begin(store: Store, successor: Execution) -> None:
    """Let a successor run, now that its predecessor has ended."""
    table = tables.table_of(store, successor)
    # Both are read first, because they hold only while it is still suspended.
    starts_deadline = waits.delays_deadline(store, successor)
    starts_expiry = waits.delays_expiry(store, successor)
    if store.level >= feature_levels.REPLAYED_KEYS:
        predecessor, key = _predecessor_of(store, successor)
        if predecessor is not None and key is not None and predecessor.state is ExecutionState.DEAD:
            store.will_change(predecessor)
            store.keys.keep(key)  # which its replay holds again
    tables.wake(store, successor)
    table.drop({PREDECESSOR})
    table.has_suspended = False  # it has not started, so it may still expire
    store.recharge(successor)
    first_ms = successor.nominal_ms
    delay_ms = successor.job.delay_ms
    if delay_ms != AT_INSTANT:  # `repair-time` leaves a nominal time where it is
        first_ms = min(first_ms, store.log_time_ms + max(delay_ms, 0))
    _set_due(store, successor, max(successor.due_ms, first_ms))
    if starts_expiry:
        table.expiry_from_ms = successor.due_ms
    if starts_deadline:
        tables.start_deadline(store, successor)


def leave_unread(store: Store, execution: Execution) -> None:
    """Set aside for the key's next job what `send_or_start` has sent to one that now succeeds.

    That job is a copy of this one. `send_or_start.pass_on_unread` creates it in the same entry.
    """
    table = tables.table_of(store, execution)
    job = execution.job
    unread = [one for one in table.messages if one.by_key]
    key = store.keys.kept(job.id)
    if not unread or key is None or 0 < job.options.expires_ms <= store.log_time_ms:
        return
    # A task that never receives these messages would otherwise be started for ever.
    received = {one.message for one in table.checkpoints.values() if one.message_id}
    if not any(one.name in received or one.sent_ms > job.created_ms for one in unread):
        return
    copy = NewJob(
        queue=job.queue,
        payload=job.payload,
        priority=job.priority,
        partition_key=job.partition_key,
        tenant=job.tenant,
        retry=job.retry,
        timeout_ms=job.timeout_ms,
        idempotency_key=job.idempotency_key,
        fingerprint=key.fingerprint.to_bytes(8),
        options=job.options,
        key_rule=KeyRule(within_queue=isinstance(key.name, tuple), until_ended=True),
    )
    store.durable.left_over.append((copy, table.take_messages_by_key()))
    store.recharge(execution)


def give_key_back(store: Store, ended: Execution) -> None:
    """If an execution has ended before its predecessor, let that one hold the key again.

    The key's next job would otherwise begin beside it.
    """
    predecessor, key = _predecessor_of(store, ended)
    if predecessor is None or key is None or predecessor.state in TERMINAL:
        return
    store.keys.release(ended.job.id)
    holder = store.keys.find(key.name, store.log_time_ms)
    # A key with a window is only covered meanwhile. Another job that holds the key keeps it.
    if holder is None or holder.window_ms:
        store.will_change(predecessor)
        store.keys.keep(key)
        store.keys.acquire(key)


def _predecessor_of(
    store: Store, successor: Execution
) -> tuple[Execution | None, IdempotencyKey | None]:
    """Return the execution that one waits for, and the key as that would hold it."""
    wait = tables.table_of(store, successor).checkpoints.get(PREDECESSOR)
    awaited = None if wait is None else awaited_by(wait.message)
    other = None if awaited is None else waits.find(store, awaited.job, awaited.nominal_ms)
    if other is None or other.job.recurrence is not None:
        return None, None
    key = store.keys.kept(successor.job.id)
    is_same = key is not None and other.job.idempotency_key == successor.job.idempotency_key
    return other, _key_for(other, key) if is_same else None


def _key_for(execution: Execution, like: IdempotencyKey | None) -> IdempotencyKey:
    job = execution.job
    within_queue = like is None or isinstance(like.name, tuple)
    name = key_name(job.idempotency_key, job.queue, within_queue=within_queue)
    head = name, job.created_ms, 0 if like is None else like.fingerprint
    return IdempotencyKey(*head, job.id, execution.nominal_ms, UNTIL_ENDED)


def is_key_taken(store: Store, dead: Execution, key: IdempotencyKey | None) -> bool:
    """Return whether another job forbids the replay of one that held `key` until it died."""
    job = dead.job
    text = dead.job.idempotency_key
    if text and store.level >= feature_levels.REPLAYED_KEYS and job.recurrence is None:
        held = held_key(store, job.queue, text, (job.queue, text) if key is None else key.name)
        if _is_addressed(dead):  # the window of an ended job's key does not matter then
            return held is not None
        if held is not None and _is_addressed(waits.find(store, held.covering_job(), 0)):
            return True
    holder = None if key is None else store.keys.find(key.name, store.log_time_ms)
    return holder is not None and holder is not key


def acquire_key_again(store: Store, dead: Execution) -> bool:
    """Give a dead letter its key back for a replay. Return False if another job has taken it."""
    keys = store.keys
    job = dead.job
    key = keys.kept(job.id)
    if is_key_taken(store, dead, key):
        return False
    is_closed = dead.table is not None and dead.table.is_closed and job.recurrence is None
    if key is None and is_closed and store.level >= feature_levels.REPLAYED_KEYS:
        # It may have passed its key on at an earlier feature level.
        key = _key_for(dead, None)
        keys.keep(key)
    if key is not None and keys.find(key.name, store.log_time_ms) is not key:
        keys.acquire(key)
    return True


def _is_addressed(execution: Execution | None) -> bool:
    table = None if execution is None else execution.table
    return table is not None and (table.has_messages or table.is_closed)


def _set_due(store: Store, execution: Execution, due_ms: int) -> None:
    # `pending` is indexed by the due time.
    store.discard_pending(execution)
    execution.due_ms = due_ms
    store.add_pending(execution)
