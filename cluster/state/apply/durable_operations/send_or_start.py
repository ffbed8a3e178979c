"""Sends a message to the job that holds a key, and first creates that job if there is none.

A job that has closed its inbox, or is being cancelled, would not read the message. It passes the
key to a successor, which gets the message at once and begins when that job has ended. So the jobs
of a key never overlap, and no sender has to wait.

A job that returns without closing its inbox passes its unread messages on to the key's next job.
"""

import msgspec

from timeball.cluster.state.apply import budget, jobs
from timeball.cluster.state.apply.durable import successors, tables
from timeball.cluster.state.apply.durable.endings import child_of
from timeball.cluster.state.apply.durable_operations import checkpoints
from timeball.cluster.state.apply.receipts import find_receipt
from timeball.cluster.state.indexes.idempotency_keys import UNTIL_ENDED, IdempotencyKey
from timeball.cluster.state.model.durable import RECORD_BYTES, TABLE_BYTES, message_bytes
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.sizes import new_job_bytes
from timeball.cluster.state.schema.create_result import Created, CreateStatus
from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.state.schema.durable import Message, WriteStatus
from timeball.cluster.state.schema.feature_levels import PASSED_MESSAGES
from timeball.cluster.state.schema.operations import SendMessage, SendOrStart
from timeball.cluster.state.schema.results import Written
from timeball.cluster.state.store import Store

_ACCEPTED = (CreateStatus.CREATED, CreateStatus.MERGED)


def send_or_start(store: Store, operation: SendOrStart) -> Created | Written:
    """Return the recipient, or why the job or the message is refused and nothing has changed."""
    receipt_id = operation.request_id
    # The first recipient may have ended since, and a repeat would then start a second job.
    if receipt_id and (recorded := find_receipt(store, receipt_id)) is not None:
        job_id, nominal_ms = msgspec.msgpack.decode(recorded.verdict)
        return Created(CreateStatus.DUPLICATE, job_id, nominal_ms)
    pass_on_unread(store)  # those messages were sent before this one
    message = Message(
        name=operation.name,
        id=operation.message_id,
        value=operation.value,
        sent_ms=store.log_time_ms,
        by_key=store.level >= PASSED_MESSAGES,
    )
    if (refusal := checkpoints.refusal_of_message(message)) is not None:
        return refusal
    if not _is_valid(store, operation.job):
        return Created(CreateStatus.INVALID, 0, 0)
    result = _deliver(store, operation, message)
    if isinstance(result, Created) and result.status in _ACCEPTED:
        checkpoints.keep_receipt(store, receipt_id, result.job, result.nominal_ms)
    return result


def pass_on_unread(store: Store) -> None:
    """Create the jobs that `successors.leave_unread` has prepared.

    No limit refuses one, because it takes the place of a job that has just ended.
    """
    left_over = store.durable.left_over
    store.durable.left_over = []
    for new, unread in left_over:
        # An enqueue in the same entry may have taken the key already.
        if successors.held_key(store, new.queue, new.idempotency_key, jobs.name_of_key(new)):
            new = msgspec.structs.replace(new, idempotency_key="", key_rule=None)
        execution = jobs.create_accepted(store, new)
        for message in unread:
            tables.table_of(store, execution).add_message(message)
        store.recharge(execution)


def _is_valid(store: Store, new: NewJob) -> bool:
    # With a window, the key could run out while its job runs, or outlast a job that has ended.
    is_held = new.key_rule is not None and new.key_rule.until_ended
    is_workflow = new.options is not None and new.options.workflow is not None
    return is_held and not is_workflow and jobs.is_valid_one_shot(store, new)


def _deliver(store: Store, operation: SendOrStart, message: Message) -> Created | Written:
    new = jobs.with_own_key(store, operation.job)
    key = successors.held_key(store, new.queue, new.idempotency_key, jobs.name_of_key(new))
    if key is None:
        return _start(store, new, message, None)
    holder = child_of(store, key.covering_job())
    # The holder is None if it is a schedule, which has no single execution to receive.
    is_foreign = jobs.is_of_other_owner(store, key, new, new.options)
    if holder is None or is_foreign or not _is_same_task(holder, operation):
        return Created(CreateStatus.KEY_REUSED, 0, 0, key.covering_job())
    job = holder.job
    table = holder.table
    # This precedes the test below, or a repeat to a closed inbox would start a successor.
    if table is not None and table.has_message(message.id):
        return Created(CreateStatus.DUPLICATE, job.id, holder.nominal_ms)
    if holder.cancel_requested or (table is not None and table.is_closed):
        return _start(store, new, message, holder)
    send = SendMessage(job.id, holder.nominal_ms, message.name, message.id, message.value)
    written = checkpoints.send_message(store, send, by_key=message.by_key)
    if written.status is not WriteStatus.STORED:
        return written
    if (
        key.window_ms != UNTIL_ENDED
        and key.job == job.id
        and budget.can_hold_keys(store, job.queue, 1)
    ):
        # Its window may end before the job does, and the next message would start a second one.
        held = IdempotencyKey(
            name=key.name,
            since_ms=job.created_ms,
            fingerprint=key.fingerprint,
            job=job.id,
            nominal_ms=key.nominal_ms,
            window_ms=UNTIL_ENDED,
        )
        store.keys.keep(held)
        store.keys.acquire(held)
    return Created(CreateStatus.MERGED, job.id, holder.nominal_ms)


def _is_same_task(holder: Execution, operation: SendOrStart) -> bool:
    job = holder.job
    new = operation.job
    task = "" if new.options is None else new.options.task
    is_same = not task or job.options.task in ("", task, *operation.aliases)
    # The sender's access was checked only for this queue, and a key may be cluster-wide.
    return is_same and job.queue == new.queue and job.options.workflow is None


def _start(
    store: Store, new: NewJob, message: Message, predecessor: Execution | None
) -> Created | Written:
    # All checks come first, because `create_accepted` makes none and nothing can be undone.
    requires = () if new.options is None else new.options.requires
    if (no_capacity := budget.capacity_refusal(store, new.queue, requires)) is not None:
        return Created(CreateStatus[no_capacity.status.name], 0, 0)
    # A successor takes over its predecessor's key, so the number of held keys does not grow.
    if predecessor is None and not budget.can_hold_keys(store, new.queue, 1):
        return Created(CreateStatus.KEYS_FULL, 0, 0, queue=new.queue)
    size = new_job_bytes(new) + TABLE_BYTES + 2 * RECORD_BYTES + message_bytes(message)
    refusal = budget.refusal(store, new.queue, 1, size)
    if refusal is None:
        refusal = budget.refusal_for_leftovers(store, new.queue)
    if refusal is not None:
        return Created(CreateStatus[refusal.name], 0, 0, queue=new.queue)
    # The job would be skipped as it is created, and the accepted message lost with it.
    if _expires_at_once(store, new):
        return Created(CreateStatus.INVALID, 0, 0)
    if predecessor is not None:
        store.will_change(predecessor)
        store.keys.release(predecessor.job.id)
        store.keys.drop(predecessor.job.id)
    execution = jobs.create_accepted(store, new)
    tables.table_of(store, execution).add_message(message)
    store.recharge(execution)
    if predecessor is not None:
        successors.start_after(store, execution, predecessor)
    return Created(CreateStatus.CREATED, execution.job.id, execution.nominal_ms)


def _expires_at_once(store: Store, new: NewJob) -> bool:
    due_ms = new.first_ms or store.log_time_ms + new.delay_ms
    return new.options is not None and 0 < new.options.expires_ms <= due_ms
