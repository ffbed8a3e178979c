"""Copies a reply to the tasks that have asked, because a busy job soon drops its own.

    ExpectReply ──▶ the reply is copied ──▶ the asker reads it, and stores it as a checkpoint

That checkpoint takes the place of the copy. A copy is never shown as a part of its asker. It is
read like the original, by a caller that may use the queue in which the reply was given.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from timeball.cluster.state.apply import waits
from timeball.cluster.state.apply.durable import backpressure
from timeball.cluster.state.apply.durable.tables import table_of
from timeball.cluster.state.model.durable import ExecutionTable, request_bytes
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.requests import status_of
from timeball.cluster.state.schema.api_keys import in_scope
from timeball.cluster.state.schema.durable import MAX_NAME_CHARS, Checkpoint, SentRequest
from timeball.cluster.state.schema.operations import ExpectReply
from timeball.cluster.state.schema.requests import AwaitedReply, RequestStatus, awaited_by
from timeball.cluster.state.store import Store

_MAX_BYTES = 8 * 1024 * 1024
"""Of one asker's requests and copies. With its checkpoints, its record can still be staged."""


def expect_reply(store: Store, operation: ExpectReply) -> bool:
    """Record that a leased execution has sent a request. Return whether it will get a copy."""
    asker = store.held(*operation.asker)
    key = AwaitedReply(*operation.request)
    asked = store.execution(key.job, key.nominal_ms)
    if asker is None or asked is None or len(key.message_id) > MAX_NAME_CHARS:
        return False
    if asker.table is None or key not in asker.table.requests:
        if not _put(store, asker, SentRequest(*key, operation.scope), is_urgent=False):
            return False
        store.durable.add_asker(asker, key)
    # The reply may have been given between the send and this operation.
    _copy(store, asker, asked, key, is_urgent=False)
    return True


def copy_reply(store: Store, asked: Execution, message_id: str, *, is_urgent: bool = False) -> None:
    """Give a reply to each of its askers that lacks it, and has room."""
    for asker, key in _askers_of(store, asked, message_id):
        _copy(store, asker, asked, key, is_urgent=is_urgent)


def copy_dropped(store: Store, asked: Execution, kept: Iterable[Checkpoint]) -> None:
    """Before a restart that keeps these replies, try again to copy the others."""
    staying = {one.message for one in kept}
    for message_id, reply in table_of(store, asked).replies():
        if reply.message not in staying:
            copy_reply(store, asked, message_id, is_urgent=True)


def _askers_of(
    store: Store, asked: Execution, message_id: str
) -> list[tuple[Execution, AwaitedReply]]:
    found = store.durable.askers.get((asked.job.id, message_id), ())
    # The index has no nominal time: the runs of a schedule share it, and a one-shot job may have
    # been rescheduled.
    own = [(one, key) for one, key in found if waits.find(store, key.job, key.nominal_ms) is asked]
    # Sorted, because a node that has loaded a snapshot has them in another order.
    return sorted(own, key=lambda pair: (pair[0].job.id, pair[0].nominal_ms, pair[1]))


def _copy(
    store: Store, asker: Execution, asked: Execution, key: AwaitedReply, *, is_urgent: bool
) -> None:
    request = table_of(store, asker).requests[key]
    queue = asked.job.queue
    reply = None if asked.table is None else asked.table.reply_to(key.message_id)
    # `request.queue` is set once the reply is copied. The scope is that of the asker's API key, and
    # the asked job may have moved out of it.
    if reply is None or request.queue or not in_scope(request.scope)(queue):
        return
    if (status := status_of(asked, key.message_id)) is not RequestStatus.EXPIRED:
        is_rejected = status is RequestStatus.REJECTED
        copy = replace(request, queue=queue, value=reply.value, is_rejected=is_rejected)
        _put(store, asker, copy, is_urgent=is_urgent)


def _put(store: Store, asker: Execution, request: SentRequest, *, is_urgent: bool) -> bool:
    """A reply that is about to be lost cannot wait for room, like the items of a stream."""
    size = len(request.value) if request.queue else request_bytes(request)
    if asker.table is not None and asker.table.request_bytes + size > _MAX_BYTES:
        return False
    store.will_change(asker)
    # `is_woken` lets the asker overdraw beside a holder that may sleep for days; see `overdraft`.
    has_room = backpressure.take_room(store, asker, size, is_woken=True)
    if not (has_room or (is_urgent and backpressure.overshoot(store, asker, size))):
        return False
    table_of(store, asker).put_request(request)
    store.recharge(asker)
    return True


def named_in(table: ExecutionTable, names: Iterable[str]) -> list[SentRequest]:
    """Return the requests whose waits have these messages."""
    keys = dict.fromkeys(map(awaited_by, names))
    return [table.requests[key] for key in keys if key is not None and key in table.requests]


def forget(store: Store, asker: Execution, requests: Iterable[SentRequest]) -> None:
    """Remove requests with their copies. The caller measures the execution again."""
    for request in list(requests):
        store.durable.discard_asker(asker, request.key)
        table_of(store, asker).remove_request(request.key)


def copies_of(store: Store, job_id: int, nominal_ms: int, message_id: str) -> list[SentRequest]:
    """Return the copies of a reply that unfinished executions have."""
    asked = waits.find(store, job_id, nominal_ms)
    is_one_shot = asked is not None and asked.job.recurrence is None  # it may be rescheduled
    found = store.durable.askers.get((job_id, message_id), ())
    requests = [table_of(store, asker).requests[key] for asker, key in found]
    return [x for x in requests if x.queue and (is_one_shot or x.nominal_ms == nominal_ms)]
