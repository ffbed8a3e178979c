"""The asker's side of a request: its typed reply, or the error that says why there is none."""

from datetime import timedelta
from typing import Any, overload

import msgspec

from timeball.client.api.sync_client import SyncClient, run_sync
from timeball.client.api.wait_reasons import REASON_TIMEOUT_MS, known_reason, with_reason
from timeball.client.definitions.times import duration_ms
from timeball.client.messages import TYPES_KEY, MessageSent, RequestView, WaitReason
from timeball.client.outbox.destination import wait_limit
from timeball.client.runtime.running import calling_execution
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


async def _ask(handle: Any, reply_type: Any, wait: timedelta | None, **message: Any) -> Any:
    call = handle._call
    kind = type_of(reply_type)  # a bad one must fail before the send
    wait_ms = duration_ms(wait_limit(None, wait), "wait")
    client = vars(handle).get("client")
    if wait_ms and isinstance(client, SyncClient):
        # Before the send, or each retry would leave a request.
        client._check_wait("wait_for_reply", {"wait_ms": wait_ms})
    sent: MessageSent = await call("send_request", **message)
    if wait_ms and (context := calling_execution()) is not None:
        # The warning must come before the wait, which may never end.
        request = await call("wait_for_reply", message_id=sent.message_id, wait_ms=0)
        # In the same queue, the asked job may need this slot. A durable task could suspend instead.
        is_risky = context.durable is not None or context.queue == request.queue
        if is_risky and request.status == "pending":
            context.warn(_KEEPS_SLOT)
    request = await call("wait_for_reply", message_id=sent.message_id, wait_ms=wait_ms)
    if wait_ms and request.status == "pending":
        reason = await known_reason(call("wait_reason", timeout_ms=REASON_TIMEOUT_MS))
        raise ReplyTimeout(request.execution_id, request.message_id, reason=reason)
    return reply_of(request, kind)


class SyncAsking:
    """A base of `SyncTaskJob`."""

    __slots__ = ()

    @overload
    def ask[T](
        self,
        topic: str,
        value: Any,
        reply_type: type[T],
        /,
        *,
        wait: timedelta | None = None,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> T: ...
    @overload
    def ask(
        self,
        topic: str,
        value: Any = None,
        reply_type: Any = ...,
        /,
        *,
        wait: timedelta | None = None,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> Any: ...
    def ask(
        self,
        topic: str,
        value: Any = None,
        reply_type: Any = Any,
        /,
        *,
        wait: timedelta | None = None,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> Any:
        """Send a request for the task's `receive_request`, and return its reply.

        Args:
            topic: The name that the task passes to `receive_request`.
            value: Anything that a message can be. `value_type` is as in `send_message`.
            reply_type: The annotation of the reply. One that does not fit raises TypeError.
            wait: The longest wait; zero only sends and checks. Default: no limit.
            message_id: A repeat with the same id gets the same reply. Default: random.

        Raises:
            RequestFailed: The task has rejected the request, or has ended without a reply.
            ReplyTimeout: It did not reply within `wait`. It keeps the request.
            Conflict: It had already ended, or has too many unread messages.
        """
        options = {"message_id": message_id, "value_type": value_type}
        return run_sync(_ask(self, reply_type, wait, name=topic, value=value, **options))


class Asking:
    """A base of `TaskJob`."""

    __slots__ = ()

    @overload
    async def ask[T](
        self,
        topic: str,
        value: Any,
        reply_type: type[T],
        /,
        *,
        wait: timedelta | None = None,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> T: ...
    @overload
    async def ask(
        self,
        topic: str,
        value: Any = None,
        reply_type: Any = ...,
        /,
        *,
        wait: timedelta | None = None,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> Any: ...
    async def ask(
        self,
        topic: str,
        value: Any = None,
        reply_type: Any = Any,
        /,
        *,
        wait: timedelta | None = None,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> Any:
        """Like `SyncTaskJob.ask`."""
        options = {"message_id": message_id, "value_type": value_type}
        return await _ask(self, reply_type, wait, name=topic, value=value, **options)
