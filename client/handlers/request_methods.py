"""The calls of an `ExecutionContext` for requests, and for ending without losing a message."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from datetime import timedelta
from typing import Any, Generic, TypeVar, overload

from timeball.client.handlers.durable_state import HasDurableState
from timeball.client.messages import JobCreated

# A replay finds the stored checkpoint by this name, so it must not change.
CLOSE = "close inbox"
"""The name of the checkpoint of `close_inbox`."""

T = TypeVar("T")
Respond = Callable[[Any, Any, BaseException | str | None], Any]
"""Makes the durable call that stores a value with its annotation, or an error."""


class _Received(Generic[T]):
    def __init__(self, message_id: str, value: T, respond: Respond) -> None:
        self.value = value
        self.id = message_id
        self._respond = respond

    def __repr__(self) -> str:
        return f"<request {self.id!r}>"


class TaskRequest(_Received[T]):
    """A request that `receive_request` has returned.

    Attributes:
        value: What the asker has sent.
        id: The request's `message_id`.
    """

    def reply(self, value: Any = None, *, value_type: Any = None) -> Coroutine[Any, Any, None]:
        """Store the reply, which the asker then gets. `value_type` is as in `send_message`."""
        call: Coroutine[Any, Any, None] = self._respond(value, value_type, None)
        return call

    def reject(self, error: BaseException | str) -> Coroutine[Any, Any, None]:
        """Reply with an error. The asker gets its class name and text in a `RequestFailed`."""
        # The error is never None, which would store a reply.
        call: Coroutine[Any, Any, None] = self._respond(None, None, error or "")
        return call


class SyncTaskRequest(_Received[T]):
    """A `TaskRequest` in a plain function. Its methods block."""

    def reply(self, value: Any = None, *, value_type: Any = None) -> None:
        """Like `TaskRequest.reply`."""
        self._respond(value, value_type, None)

    def reject(self, error: BaseException | str) -> None:
        """Like `TaskRequest.reject`."""
        self._respond(None, None, error or "")


class RequestMethods(HasDurableState):
    """A base of `ExecutionContext`."""

    # `ExecutionContext` has slots, and a base without them would give every context a dict.
    __slots__ = ()

    @overload
    def receive_request(
        self, name: str, value_type: type[T], /, *, timeout: timedelta | None = None
    ) -> Coroutine[Any, Any, TaskRequest[T]]: ...
    @overload
    def receive_request(
        self, name: str, value_type: Any = ..., /, *, timeout: timedelta | None = None
    ) -> Coroutine[Any, Any, TaskRequest[Any]]: ...
    def receive_request(
        self, name: str, value_type: Any = Any, /, *, timeout: timedelta | None = None
    ) -> Any:
        """Like `receive`, but return a `TaskRequest`, whose reply `job.ask` waits for.

        A request that does not fit `value_type` is rejected, and the wait begins again.

        Raises:
            ReceiveTimeout: None arrived within `timeout`.
        """
        # Here and below, the boolean that the durable state gets is `blocking`.
        return self.start_durable().receive_request(False, name, value_type, timeout)

    @overload
    def ask(
        self,
        name: str,
        job: JobCreated | str,
        topic: str,
        value: Any,
        reply_type: type[T],
        /,
        *,
        wait: timedelta | None = None,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def ask(
        self,
        name: str,
        job: JobCreated | str,
        topic: str,
        value: Any = None,
        reply_type: Any = ...,
        /,
        *,
        wait: timedelta | None = None,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> Coroutine[Any, Any, Any]: ...
    def ask(
        self,
        name: str,
        job: JobCreated | str,
        topic: str,
        value: Any = None,
        reply_type: Any = Any,
        /,
        *,
        wait: timedelta | None = None,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> Any:
        """Like `job.ask`, but send exactly once, suspend until the reply, and store it.

        `job` is a handle or its `id`. Uncaught, `RequestFailed` and `ReplyTimeout` are not retried.

        This job gets its own copy of the reply as soon as it is given, so the asked job is free to
        restart.
        """
        message = {
            "name": topic,
            "value": value,
            "message_id": message_id,
            "value_type": value_type,
        }
        return self.start_durable().ask(False, name, job, reply_type, wait, message)

    def close_inbox(self) -> Coroutine[Any, Any, bool]:
        """Stop accepting messages, unless one is unread. Return whether the inbox is closed.

        Return from the task after True, and go on receiving after False. Once it is closed,
        `send_message` raises, and `send_or_start` creates a job that begins after this one.
        """
        call: Coroutine[Any, Any, bool] = self.start_durable().start("close_inbox", False, CLOSE)
        return call


class BlockingRequestCalls:
    """A base of `BlockingCalls`."""

    __slots__ = ()

    _durable: Any

    @overload
    def receive_request(
        self, name: str, value_type: type[T], /, *, timeout: timedelta | None = None
    ) -> SyncTaskRequest[T]: ...
    @overload
    def receive_request(
        self, name: str, value_type: Any = ..., /, *, timeout: timedelta | None = None
    ) -> SyncTaskRequest[Any]: ...
    def receive_request(
        self, name: str, value_type: Any = Any, /, *, timeout: timedelta | None = None
    ) -> Any:
        """Like `ExecutionContext.receive_request`."""
        return self._durable.receive_request(True, name, value_type, timeout)

    def ask(
        self,
        name: str,
        job: JobCreated | str,
        topic: str,
        value: Any = None,
        reply_type: Any = Any,
        /,
        *,
        wait: timedelta | None = None,
        message_id: str | None = None,
        value_type: Any = None,
    ) -> Any:
        """Like `ExecutionContext.ask`."""
        message = {
            "name": topic,
            "value": value,
            "message_id": message_id,
            "value_type": value_type,
        }
        return self._durable.ask(True, name, job, reply_type, wait, message)

    def close_inbox(self) -> bool:
        """Like `ExecutionContext.close_inbox`."""
        is_closed: bool = self._durable.start("close_inbox", True, CLOSE)
        return is_closed
