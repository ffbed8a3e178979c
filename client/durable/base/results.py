"""What `receive_request` and `acquire` return."""

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol, Self

from timeball.client.api.sync_client import run_sync
from timeball.client.definitions.named_limits import AnyLimit

Respond = Callable[[Any, Any, BaseException | str | None], Coroutine[Any, Any, None]]
"""Makes the durable call that stores a value with its annotation, or an error."""


class _Received[T]:
    def __init__(self, message_id: str, value: T, respond: Respond) -> None:
        self.value = value
        self.id = message_id
        self._respond = respond

    def __repr__(self) -> str:
        return f"<request {self.id!r}>"


class TaskRequest[T](_Received[T]):
    """A request that `receive_request` has returned.

    Attributes:
        value: What the asker has sent.
        id: The request's `message_id`.
    """

    def reply(self, value: Any = None, *, value_type: Any = None) -> Coroutine[Any, Any, None]:
        """Store the reply, which the asker then gets. `value_type` is as in `send_message`."""
        return self._respond(value, value_type, None)

    def reject(self, error: BaseException | str) -> Coroutine[Any, Any, None]:
        """Reply with an error. The asker gets its class name and text in a `RequestFailed`."""
        # The error is never None, which would store a reply.
        return self._respond(None, None, error or "")


class SyncTaskRequest[T](_Received[T]):
    """A `TaskRequest` in a plain function. Its methods block."""

    def reply(self, value: Any = None, *, value_type: Any = None) -> None:
        """Like `TaskRequest.reply`."""
        run_sync(self._respond(value, value_type, None))

    def reject(self, error: BaseException | str) -> None:
        """Like `TaskRequest.reject`."""
        run_sync(self._respond(None, None, error or ""))


class Share(Protocol):
    """What one acquisition has taken; see `durable.methods.acquisitions`."""

    def settle(self, limits: Sequence[AnyLimit], blocking: bool) -> Coroutine[Any, Any, None]: ...
    async def leave(self, has_raised: bool, blocking: bool) -> None: ...


class Acquired:
    """What `ExecutionContext.acquire` has taken. An `async with` block settles it when it ends."""

    def __init__(self, share: Share) -> None:
        self._share = share

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, *_: object) -> None:
        # After an error the places are kept for its retry, unless the task goes
        # on to another durable call.
        await self._share.leave(kind is not None, False)

    def settle(self, *limits: AnyLimit) -> Coroutine[Any, Any, None]:
        """Give back the places in `max_concurrency`, and correct costs: ``settle(tokens.cost(n))``.

        The difference to the estimate is given back, or charged even if that exceeds the rate.
        Limits that are left out keep their cost. It never waits, and a replay does not repeat it.

        Raises:
            ValueError: It is settled already, or a limit is not one of those acquired.
        """
        return self._share.settle(limits, False)


class SyncAcquired:
    """What `BlockingCalls.acquire` has taken. A `with` block settles it when it ends."""

    def __init__(self, share: Share) -> None:
        self._share = share

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        run_sync(self._share.leave(kind is not None, True))

    def settle(self, *limits: AnyLimit) -> None:
        """Like `Acquired.settle`."""
        run_sync(self._share.settle(limits, True))
