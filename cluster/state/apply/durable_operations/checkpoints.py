"""Writing checkpoints, and sending the messages that settle receives.

Only the open lease may write, and the first write of a name wins. A deadline is decided by log
time: a message in an entry before it is received, and any later one stays in the mailbox.
"""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from timeball.cluster.state.apply import budget, leases, limit_usage
from timeball.cluster.state.apply.durable import (
    backpressure,
    idle,
    overdraft,
    reply_copies,
    streams,
    tables,
    waiters,
)
from timeball.cluster.state.apply.durable.endings import abandon
from timeball.cluster.state.apply.durable.replies import announce
from timeball.cluster.state.apply.durable_operations import children
from timeball.cluster.state.apply.receipts import find_receipt
from timeball.cluster.state.indexes.dedup import Receipt
from timeball.cluster.state.model.durable import (
    RECORD_BYTES,
    TABLE_BYTES,
    ExecutionTable,
    checkpoint_bytes,
    message_bytes,
    request_bytes,
)
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import bounds, durable, feature_levels
from timeball.cluster.state.schema.durable import (
    Checkpoint,
    CheckpointKind,
    CheckpointStatus,
    CheckpointWrite,
    Message,
    WriteStatus,
)
from timeball.cluster.state.schema.named_limits import Acquisition
from timeball.cluster.state.schema.operations import Release, SendMessage, WriteCheckpoints
from timeball.cluster.state.schema.requests import (
    AWAITS_PREFIX,
    CLOSE,
    IS_CLOSED,
    IS_OPEN,
    reply_in,
)
from timeball.cluster.state.schema.results import ChangeStatus, Recorded, Written
from timeball.cluster.state.schema.streams import MAX_STREAMS, Append
from timeball.cluster.state.schema.validation import are_valid_uses
from timeball.cluster.state.store import Store

_NO_TABLE: Final = ExecutionTable()
"""Read in place of a table that does not exist yet. Never modified."""


def write_checkpoints(store: Store, operation: WriteCheckpoints) -> list[Written]:
    """Get or create each checkpoint."""
    return [_write(store, item) for item in operation.items]


def _write(store: Store, item: CheckpointWrite) -> Written:
    execution = store.held(item.job, item.nominal_ms, item.token)
    if execution is None:
        return Written(_why_not_held(store, item))
    if item.activity is not None and store.level >= feature_levels.IDLE_LEASES:
        activity = idle.change(store, execution, item)
        return Written(WriteStatus.STORED, activity=activity)
    if item.append is not None:
        return _append(store, execution, item.append)
    if item.uses and not are_valid_uses(item.uses):
        return Written(WriteStatus.INVALID)
    if item.settles:
        return Written(limit_usage.settle(store, execution, item.name, item.uses))
    known = (execution.table or _NO_TABLE).checkpoints.get(item.name)
    if known is None:
        return _create(store, execution, item)
    if known.kind is not item.kind or known.message != item.message:
        return _written(store, WriteStatus.OTHER_KIND, known)
    # The state has no timer, so a worker ends its sleep or its receive by repeating the write.
    known = tables.settle_if_due(store, execution, known)
    if item.renews and item.uses and known.acquisition and known.acquisition.token != item.token:
        known = limit_usage.reopen(store, execution, known, item.uses)
    # Only the leader knows the order of a limit's waiters, so it says whether this one is next.
    if item.has_turn:
        known = limit_usage.try_acquire(store, execution, known)
    return _written(store, WriteStatus.DUPLICATE, known)


def _append(store: Store, execution: Execution, batch: Append) -> Written:
    """Below the feature level `UNINTERRUPTED_STREAMS`, a lack of room ends the lease."""
    written = streams.append(store, execution, batch)
    if written.status is WriteStatus.NO_ROOM and store.level < feature_levels.UNINTERRUPTED_STREAMS:
        leases.release(store, Release([(execution.job.id, execution.nominal_ms, execution.token)]))
    return written


def _why_not_held(store: Store, item: CheckpointWrite) -> WriteStatus:
    execution = store.execution(item.job, item.nominal_ms)
    if execution is None:
        return WriteStatus.UNKNOWN
    store.counters.stale += 1
    is_latest = 0 < item.token == execution.token
    return WriteStatus.FINISHED if is_latest and execution.state in TERMINAL else WriteStatus.STALE


def _written(store: Store, status: WriteStatus, checkpoint: Checkpoint) -> Written:
    return Written(status, checkpoint, checkpoint.remaining_ms(store.log_time_ms))


def _create(store: Store, execution: Execution, item: CheckpointWrite) -> Written:
    # A run that starts a workflow is leased to that workflow, and has no worker to write for it.
    if not _is_valid(store, item) or execution.job.options.workflow is not None:
        return Written(WriteStatus.INVALID)
    if len(item.value) > durable.MAX_VALUE_BYTES:
        return Written(WriteStatus.TOO_LARGE)
    table = execution.table or _NO_TABLE
    checkpoint = _new_checkpoint(item, store.log_time_ms, store.level)
    message = table.first_message(item.message) if item.kind is CheckpointKind.RECEIVE else None
    if item.message == CLOSE and store.level >= feature_levels.SEND_OR_START:
        message = None
        checkpoint = _closing(table, checkpoint)
    elif message is not None:
        checkpoint = replace(_received(checkpoint, message), finished_ms=store.log_time_ms)
    if item.awaited is not None:
        time = item.awaited_time if store.level >= feature_levels.AWAITED_TIMES else None
        wait = waiters.new_wait(
            store, checkpoint, awaited=item.awaited, time=time, archived=item.archived
        )
        # The job has left memory meanwhile. The retry finds its outcome in the archive.
        if wait is None:
            return Written(WriteStatus.NO_ROOM, refusal=ChangeStatus.OUTDATED)
        checkpoint = wait
    size = checkpoint_bytes(checkpoint)
    from_mailbox = 0 if message is None else message_bytes(message)
    fits = table.fits(store.level, size, from_mailbox)
    if len(table.checkpoints) >= durable.MAX_CHECKPOINTS or not fits:
        return Written(WriteStatus.TABLE_FULL)
    if item.child is not None:
        refusal = backpressure.refusal_of_child(store, execution, item.child)
        if refusal is not None:
            return Written(WriteStatus.NO_ROOM, refusal=refusal)
        if store.level < feature_levels.DRAINING_BUDGET:  # since then, it is charged to the child
            size += backpressure.child_bytes(item.child)
    # The checkpoint takes the place of the copied replies, so their room is credited to it.
    answered = reply_copies.named_in(table, item.drop) if item.drop else []
    size = max(size + RECORD_BYTES - sum(map(request_bytes, answered)), 1)
    if message is not None:  # its bytes only move
        table.remove_first_message(item.message)
    elif not (
        backpressure.take_room(store, execution, size) or _ends_items(store, execution, item, size)
    ):
        refusal = backpressure.refuse(
            store, execution, size, item.name if item.child is None else ""
        )
        return Written(WriteStatus.NO_ROOM, refusal=refusal)
    if answered:
        reply_copies.forget(store, execution, answered)
        item = replace(item, drop=tuple(x for x in item.drop if not x.startswith(AWAITS_PREFIX)))
    if item.child is not None:
        checkpoint = children.call(store, execution, checkpoint, item.child, item.shared)
    elif item.drop:  # the task has only chosen among its waits, so it has not handled a failure
        drop(store, execution, item.drop)
        tables.table_of(store, execution).put(checkpoint)
        store.recharge(execution)
    else:
        tables.add(store, execution, checkpoint)
        if item.has_turn:
            checkpoint = limit_usage.try_acquire(store, execution, checkpoint)
        checkpoint = tables.settle_if_due(store, execution, checkpoint)
    if item.awaited is not None:
        waiters.note_wait(store, execution, checkpoint)
    is_death = (
        item.name.startswith(durable.UNHANDLED_PREFIX)
        and store.level >= feature_levels.UNHANDLED_CALLS
    )
    if is_death:
        _note_unhandled(tables.table_of(store, execution), item.value)
    # No replay writes the items before a checkpoint again, so the next lease must keep them.
    # The record of a snooze is no such place: its suspension decides, which follows at once.
    # Nor is that of a death, because the retry goes on from the failed call.
    is_snooze = item.name.startswith("$snoozed-") and store.level >= feature_levels.SNOOZE_RECORDS
    if table.streams is not None and not (is_snooze or is_death):
        table.streams.keep()
    if item.kind is CheckpointKind.VALUE and (reply := reply_in(item.message)):
        announce(store, execution, reply[1])
        reply_copies.copy_reply(store, execution, reply[1])
    if table.parked is not None and not item.name.startswith(durable.OWN_PREFIX):
        tables.end_parking(store, execution)
    remaining_ms = checkpoint.remaining_ms(store.log_time_ms)
    suspend = backpressure.should_suspend(store, execution, size) or _is_about_to_clean_up(
        execution
    )
    renewed = _renew_attempts(store, execution, item.name)
    return Written(WriteStatus.STORED, checkpoint, remaining_ms, suspend=suspend, renewed=renewed)


def _note_unhandled(table: ExecutionTable, value: bytes) -> None:
    """Take back that these failed calls were handled: another branch stored what follows them."""
    try:
        names = msgspec.msgpack.decode(value, type=set[str]) - set(table.recent_failures)
    except msgspec.DecodeError, UnicodeDecodeError:  # any worker may write any value
        return
    for call in table.checkpoints.values():
        if call.name in names and call.status is CheckpointStatus.FAILED:
            table.recent_failures.append(call.name)


def _closing(table: ExecutionTable, receive: Checkpoint) -> Checkpoint:
    """The mailbox closes in the entry that finds it empty, so no message falls in between."""
    value = IS_OPEN if table.unread else IS_CLOSED
    status = CheckpointStatus.DONE
    return replace(receive, status=status, finished_ms=receive.created_ms, until_ms=0, value=value)


def _ends_items(store: Store, execution: Execution, item: CheckpointWrite, size: int) -> bool:
    """The value of a function gets room like its items, which may be what has filled the queue."""
    written = (execution.table or _NO_TABLE).streams
    has_items = written is not None and written.has_source(item.name)
    return has_items and backpressure.overshoot(store, execution, size)


def _is_about_to_clean_up(execution: Execution) -> bool:
    table = execution.table
    return table is not None and table.cleanup is not None and not execution.cleans_up


def _renew_attempts(store: Store, execution: Execution, name: str) -> bool:
    """The task has made progress, so the running attempt counts as its first."""
    if execution.attempts_used <= 1 or store.level < feature_levels.RENEWED_ATTEMPTS:
        return False
    # The worker writes these for itself, so they do not show that the task has advanced.
    if name.startswith(durable.OWN_PREFIX):
        return False
    execution.attempts_used = 1
    return True


def drop(store: Store, execution: Execution, names: Iterable[str]) -> None:
    """Remove checkpoints that a task no longer wants, if they exist.

    A child that has not ended is cancelled. A message goes to the next receive, or to the mailbox.
    """
    table = execution.table
    if table is None:
        return
    dropped = [table.checkpoints[name] for name in names if name in table.checkpoints]
    streams.discard_calls(store, execution, [one.name for one in dropped if one.child])
    size_before = table.size
    abandon(store, [table.children[x.name] for x in dropped if x.name in table.children], ())
    table.drop({one.name for one in dropped})
    if any(one.acquisition for one in dropped):
        limit_usage.leave_places(store, execution)
    # A dropped receive has returned its message to the mailbox, where another may wait for it.
    for one in dropped:
        message = table.first_message(one.message)
        if message is not None and (receive := _receiver(store, execution, table, message)):
            table.remove_first_message(message.name)
            tables.settle(store, execution, _received(receive, message))
    store.recharge(execution)
    overdraft.repay(store, execution, size_before - table.size)


def _is_valid(store: Store, item: CheckpointWrite) -> bool:
    kind = item.kind
    has_deadline = item.until_ms > 0 or item.delay_ms >= 0
    return (
        _is_name(item.name)
        and 0 <= item.until_ms <= bounds.MAX_TIME_MS
        and -1 <= item.delay_ms <= bounds.MAX_DURATION_MS
        and (not (item.value or item.drop) or kind is CheckpointKind.VALUE)
        and bool(item.uses) is (kind is CheckpointKind.ACQUIRE)
        and (kind is CheckpointKind.RECEIVE or has_deadline is (kind is CheckpointKind.SLEEP))
        and _has_valid_message(store, item)
        and bool(item.child or item.awaited) is (kind is CheckpointKind.CALL)
        and not (item.child and item.awaited)
        and (item.child is not None or not item.shared)
        and len({name for _, name in item.shared}) == len(item.shared) <= MAX_STREAMS
        and (item.child is None or children.is_valid_child(store, item.child))
    )


def _has_valid_message(store: Store, item: CheckpointWrite) -> bool:
    if item.kind is CheckpointKind.VALUE and reply_in(item.message):
        return store.level >= feature_levels.REQUESTS and _is_name(item.message)
    return _is_name(item.message) if item.kind is CheckpointKind.RECEIVE else not item.message


def _is_name(text: str) -> bool:
    return 0 < len(text) <= durable.MAX_NAME_CHARS


def _new_checkpoint(item: CheckpointWrite, now_ms: int, level: int) -> Checkpoint:
    origin = item.origin if level >= feature_levels.CALL_ORIGINS else ""
    if item.kind is CheckpointKind.VALUE:
        head = item.name, item.kind, CheckpointStatus.DONE
        return Checkpoint(
            *head,
            now_ms,
            now_ms,
            item.value,
            message=item.message,
            call_hash=item.call_hash,
            origin=origin,
        )
    until_ms = item.until_ms
    if not until_ms and item.delay_ms >= 0:
        until_ms = min(now_ms + item.delay_ms, bounds.MAX_TIME_MS)
    return Checkpoint(
        item.name,
        item.kind,
        CheckpointStatus.PENDING,
        now_ms,
        until_ms=until_ms,
        at_instant=item.until_ms > 0,
        message=item.message,
        acquisition=Acquisition(item.uses) if item.uses else None,
        call_hash=item.call_hash,
        origin=origin,
    )


def _received(receive: Checkpoint, message: Message) -> Checkpoint:
    status = CheckpointStatus.DONE
    return replace(
        receive,
        status=status,
        value=message.value,
        message_id=message.id,
        sent_by_key_ms=message.sent_ms if message.by_key else 0,
    )


def send_message(store: Store, operation: SendMessage, *, by_key: bool = False) -> Written:
    """Give a message to the oldest receive that waits for it, or keep it for a later one."""
    request_id = operation.request_id
    # The message id is known only to one execution, and a retry may resolve to another.
    if request_id and find_receipt(store, request_id) is not None:
        return Written(WriteStatus.DUPLICATE)
    written = _send(store, operation, by_key)
    if written.status is WriteStatus.STORED:
        keep_receipt(store, request_id, operation.job, operation.nominal_ms)
    return written


def keep_receipt(store: Store, request_id: str, job: int, nominal_ms: int) -> None:
    """Record the recipient of a message, if its operation has a request id."""
    if request_id:
        recipient = Recorded(b"", msgspec.msgpack.encode((job, nominal_ms)), "")
        store.receipts.add(Receipt(request_id, store.log_time_ms, recipient))


def refusal_of_message(message: Message) -> Written | None:
    """Return why no execution would accept a message."""
    if not (_is_name(message.name) and _is_name(message.id)):
        return Written(WriteStatus.INVALID)
    return Written(WriteStatus.TOO_LARGE) if len(message.value) > durable.MAX_VALUE_BYTES else None


def _send(store: Store, operation: SendMessage, by_key: bool) -> Written:
    execution = store.execution_to_change(operation.job, operation.nominal_ms)
    if execution is None:
        return Written(WriteStatus.UNKNOWN)
    table = execution.table or _NO_TABLE
    # This comes first, so that the repeat of a delivered message succeeds after the job's end too.
    if table.has_message(operation.message_id):
        return Written(WriteStatus.DUPLICATE)
    if execution.state in TERMINAL or table.is_closed:
        return Written(WriteStatus.FINISHED)
    if execution.job.options.workflow is not None:
        return Written(WriteStatus.INVALID)
    message = Message(
        name=operation.name,
        id=operation.message_id,
        value=operation.value,
        sent_ms=store.log_time_ms,
        by_key=by_key,
    )
    if (refusal := refusal_of_message(message)) is not None:
        return refusal
    if (receive := _receiver(store, execution, table, message)) is not None:
        return _deliver(store, execution, table, _received(receive, message))
    return _keep(store, execution, table, message)


def _receiver(
    store: Store, execution: Execution, table: ExecutionTable, message: Message
) -> Checkpoint | None:
    """Return the oldest receive that still waits for a message. Older ones time out."""
    while (receive := table.first_receiver(message.name)) is not None:
        if tables.settle_if_due(store, execution, receive) is receive:
            break
    return receive


def _deliver(
    store: Store, execution: Execution, table: ExecutionTable, received: Checkpoint
) -> Written:
    """A message that an execution waits for is work in progress."""
    size = checkpoint_bytes(received) - checkpoint_bytes(table.checkpoints[received.name])
    if not table.fits(store.level, size):
        return Written(WriteStatus.TABLE_FULL)
    if not backpressure.take_room(store, execution, size, is_woken=True):
        backpressure.note_refusal(store, execution, size, is_message=True)
        refusal = budget.refusal(store, execution.job.queue, 0, size) or ChangeStatus.NO_MEMORY
        return Written(WriteStatus.NO_ROOM, refusal=refusal)
    return Written(WriteStatus.STORED, tables.settle(store, execution, received))


def _keep(store: Store, execution: Execution, table: ExecutionTable, message: Message) -> Written:
    """A message for the mailbox is new work."""
    size = message_bytes(message)
    if (
        table.unread >= durable.MAX_UNREAD_MESSAGES
        or table.mailbox_bytes + size > durable.MAX_MAILBOX_BYTES
    ):
        return Written(WriteStatus.MAILBOX_FULL)
    size += RECORD_BYTES + (TABLE_BYTES if table is _NO_TABLE else 0)
    refusal = budget.refusal(store, execution.job.queue, 0, size)
    if refusal is not None:
        if not (table.is_let_through and backpressure.take_room(store, execution, size)):
            backpressure.note_refusal(store, execution, size, is_message=True)
            return Written(WriteStatus.NO_ROOM, refusal=refusal)
        # The last resort allows only one such message.
        table.is_let_through = False
    tables.table_of(store, execution).add_message(message)
    store.recharge(execution)
    return Written(WriteStatus.STORED)
