"""The asker's side of a request: its typed reply, or the error that says why there is none."""

from datetime import timedelta
from typing import Any

import msgspec

from timeball.client.api.blocking_waits import check_wait
from timeball.client.api.sync_client import SyncClient
from timeball.client.api.wait_reasons import REASON_TIMEOUT_MS, known_reason, with_reason
from timeball.client.definitions.times import duration_ms
from timeball.client.handlers.context import calling_context
from timeball.client.messages import TYPES_KEY, RequestView, WaitReason
from timeball.client.outbox.destination import wait_limit
from timeball.client.outbox.interface import Destination
from timeball.client.values.value_types import ValueType, decode_message
from timeball.client.values.value_types import value_type as type_of

_KEEPS_SLOT = (
    "the task waits in job.ask, which keeps its slot, and the asked job may need that slot. Write "
    "`await run.ask(name, job, …)` or `run.sync.ask`, which suspends instead"
)


class RequestFailed(Exception):
    """A task has replied to `ask` with an error, or will not reply.

    Attributes:
        status: "rejected" if it has replied with an error, "unanswered" if it has ended or
            restarted without a reply, and "expired" if the reply is no longer stored.
        error_type: The class name of that error, or of the last one of a dead task; else empty.
        message: That error's message.
        request: The `RequestView`, with the execution's `state` and the `message_id`.
    """

    def __init__(self, request: RequestView) -> None:
        super().__init__(request)
        self.request = request
        self.status = request.status
        self.error_type = request.error.error_type if request.error else ""
        self.message = request.error.message if request.error else ""

    def __str__(self) -> str:
        request = self.request
        if self.status == "rejected":
            what = "has rejected the request"
        elif self.status == "expired":
            what = "no longer has the reply to the request"
        elif request.state in ("succeeded", "dead", "cancelled", "skipped"):
            what = f"has ended ({request.state}) without replying to the request"
        else:
            what = "has restarted without replying to the request"
        text = f"execution {request.execution_id} {what} {request.message_id!r}"
        return ": ".join(filter(None, (text, self.error_type, self.message)))


class ReplyTimeout(TimeoutError):
    """A task has not replied within the `wait` of an `ask`. It still has the request.

    Attributes:
        execution_id: The execution that was asked.
        message_id: Pass this to `ask` to wait again for the same reply.
    """

    def __init__(
        self, execution_id: str, message_id: str, *, reason: WaitReason | None = None
    ) -> None:
        super().__init__()
        self._reason = reason
        self.execution_id = execution_id
        self.message_id = message_id

    def __reduce__(self) -> tuple[Any, ...]:
        # By default, unpickling would call the class with `args`, which is empty.
        return type(self), (self.execution_id, self.message_id), {"_reason": self._reason}

    def __str__(self) -> str:
        return with_reason(
            f"execution {self.execution_id} has not replied in time, but may still carry out the "
            f"request; to get that reply, ask again with message_id={self.message_id!r}",
            self._reason,
        )


def reply_of(
    request: RequestView, kind: ValueType, failed: type[RequestFailed] = RequestFailed
) -> Any:
    """Return the decoded reply, or raise why there is none."""
    if request.status == "pending":
        raise ReplyTimeout(request.execution_id, request.message_id)
    if request.status != "replied":
        raise failed(request)
    stored = request.result
    if request.result_types is not None:
        # The view has the type hints apart from the value,
        # but a message is decoded with them inside.
        stored = {TYPES_KEY: msgspec.to_builtins(request.result_types), "value": stored}
    try:
        return decode_message(kind, stored)
    except ValueError as error:
        raise TypeError(
            f"the reply of execution {request.execution_id} is not of the given type ({error}); to "
            f"read it as another, ask again with message_id={request.message_id!r}"
        ) from None


async def ask(
    destination: Destination, given: str, reply_type: Any, wait: timedelta | None, **message: Any
) -> Any:
    """Send a request to the job of a handle, and return its reply."""
    kind = type_of(reply_type)  # a bad one must fail before the send
    wait_ms = duration_ms(wait_limit(None, wait), "wait")
    if isinstance(destination.client, SyncClient):
        # Before the send, or each retry would leave a request.
        check_wait(wait_ms, destination.client._worker_loop)
    client, job, _ = await destination.locate(given, for_change=True)
    sent = await client.send_request(job, **message)
    if wait_ms and (context := calling_context()) is not None:
        # The warning must come before the wait, which may never end.
        request = await client.wait_for_reply(job, message_id=sent.message_id, wait_ms=0)
        # In the same queue, the asked job may need this slot. A durable task could suspend instead.
        is_risky = context.durable is not None or context.queue == request.queue
        if is_risky and request.status == "pending":
            context.warn(_KEEPS_SLOT)
    request = await client.wait_for_reply(job, message_id=sent.message_id, wait_ms=wait_ms)
    if wait_ms and request.status == "pending":
        reason = await known_reason(client.wait_reason(job, timeout_ms=REASON_TIMEOUT_MS))
        raise ReplyTimeout(request.execution_id, request.message_id, reason=reason)
    return reply_of(request, kind)
