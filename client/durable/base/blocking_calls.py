"""`run.sync`: the durable calls of a plain function."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager
from datetime import datetime, timedelta
from typing import Any, Concatenate, overload

from timeball.client.api.sync_client import run_sync
from timeball.client.definitions.named_limits import AnyLimit
from timeball.client.definitions.times import Duration
from timeball.client.durable.base.interface import (
    CLOSE_NAME,
    AsyncResult,
    Durable,
    HasDurable,
    StreamNames,
    SyncResult,
)
from timeball.client.durable.base.results import SyncAcquired, SyncTaskRequest
from timeball.client.durable.base.variables import COLLECTING
from timeball.client.messages import JobCreated, NewJob
from timeball.client.messages.durations import either
from timeball.client.transport.scopes import ContextValue
from timeball.client.workflows.steps import Step


class BlockingCalls:
    """`ExecutionContext.sync`: the durable calls of a handler in a thread or process."""

    __slots__ = ("_context",)

    def __init__(self, durable: HasDurable) -> None:
        self._context = durable

    @property
    def _durable(self) -> Durable:
        # This is lazy, so that a batch function, which has no durable state, can use `hold_limit`.
        return self._context.start_durable()

    @overload
    def checkpoint[**P, T](
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    def checkpoint[**P, T](
        self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    def checkpoint(
        self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Like `ExecutionContext.checkpoint`. A plain function runs in this thread."""
        return self._durable.start("checkpoint", True, name, function, args, kwargs)

    def sleep(self, name: str, duration: timedelta | datetime, /) -> None:
        """Like `ExecutionContext.sleep`."""
        self._durable.start("sleep", True, name, duration)

    @overload
    def receive[T](
        self,
        name: str,
        value_type: type[T],
        /,
        *,
        timeout: timedelta | None = None,
        timeout_ms: Duration | None = None,
    ) -> T: ...
    @overload
    def receive(
        self,
        name: str,
        value_type: Any = ...,
        /,
        *,
        timeout: timedelta | None = None,
        timeout_ms: Duration | None = None,
    ) -> Any: ...
    def receive(
        self,
        name: str,
        value_type: Any = Any,
        /,
        *,
        timeout: timedelta | None = None,
        timeout_ms: Duration | None = None,
    ) -> Any:
        """Like `ExecutionContext.receive`."""
        limit = either("timeout", timeout, timeout_ms)
        return self._durable.start("receive", True, name, value_type, limit)

    @overload
    def call[T](
        self, name: str, job: Step[T], /, *, inherit: bool = False, streams: StreamNames = ()
    ) -> T: ...
    @overload
    def call(
        self, name: str, job: NewJob, /, *, inherit: bool = False, streams: StreamNames = ()
    ) -> Any: ...
    def call(
        self,
        name: str,
        job: Step[Any] | NewJob,
        /,
        *,
        inherit: bool = False,
        streams: StreamNames = (),
    ) -> Any:
        """Like `ExecutionContext.call`."""
        return self._durable.start("call", True, name, job, inherit, streams)

    @overload
    def wait_for[T](self, name: str, job: AsyncResult[T], /) -> T: ...
    @overload
    def wait_for[T](self, name: str, job: SyncResult[T], /) -> T: ...
    @overload
    def wait_for(self, name: str, job: JobCreated | str, /) -> Any: ...
    def wait_for(self, name: str, job: Any, /) -> Any:
        """Like `ExecutionContext.wait_for`."""
        return self._durable.start("wait_for", True, name, job)

    @overload
    def receive_request[T](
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
        message = topic, value, message_id, value_type
        return self._durable.ask(True, name, job, reply_type, wait, message)

    def close_inbox(self) -> bool:
        """Like `ExecutionContext.close_inbox`."""
        is_closed: bool = self._durable.start("close_inbox", True, CLOSE_NAME)
        return is_closed

    def acquire(self, name: str, /, *limits: AnyLimit) -> SyncAcquired:
        """Like `ExecutionContext.acquire`."""
        acquired: SyncAcquired = self._durable.acquisitions.acquire(name, limits, True)
        return acquired

    def hold_limit(self, limit: AnyLimit, until: timedelta | datetime, /) -> None:
        """Like `ExecutionContext.hold_limit`."""
        run_sync(self._context.limit_holder().hold_limit(limit, until, True))

    @overload
    def transaction[**P, T](
        self,
        name: str,
        database: object,
        function: Callable[Concatenate[Any, P], Awaitable[T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    @overload
    def transaction[**P, T](
        self,
        name: str,
        database: object,
        function: Callable[Concatenate[Any, P], T],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...
    def transaction(
        self, name: str, database: object, function: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Like `ExecutionContext.transaction`. A plain function runs in this thread."""
        return self._durable.transaction(True, name, database, function, args, kwargs)

    def first(self, waits: Callable[[], Iterable[Awaitable[Any]]], /) -> tuple[str, Any]:
        """Like `ExecutionContext.first`, with a function that returns the async calls."""
        if not callable(waits):
            raise TypeError('write run.sync.first(lambda: [run.receive("a"), run.receive("b")])')
        # Python evaluates arguments first, so only a function lets these async calls be made
        # without an event loop.
        with ContextValue(COLLECTING, True):
            calls = list(waits())
        winner: tuple[str, Any] = self._durable.first(calls, True)
        return winner

    def timeout(self, name: str, duration: timedelta | datetime, /) -> AbstractContextManager[None]:
        """Like `ExecutionContext.timeout`, for a `with` block.

        A thread cannot be interrupted, so the limit ends a wait, or the block's next durable call.
        """
        limit: AbstractContextManager[None] = self._durable.timeout(name, duration)
        return limit

    def patched(self, name: str, /) -> bool:
        """Like `ExecutionContext.patched`."""
        answer: bool = self._durable.patched(name, True)
        return answer
