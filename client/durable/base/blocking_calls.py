"""`run.sync`: the durable calls of a plain function."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager
from datetime import date, datetime, timedelta
from typing import Any, Concatenate, TypeForm, overload

from timeball.client.api.sync_client import run_sync
from timeball.client.definitions.named_limits import AnyLimit
from timeball.client.definitions.times import Duration
from timeball.client.durable.base.interface import (
    ANY_TYPE,
    AsyncResult,
    Call,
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
        return run_sync(self._durable.checkpoint(name, (function, args, kwargs), blocking=True))

    def sleep(self, name: str, duration: timedelta | datetime, /) -> None:
        """Like `ExecutionContext.sleep`."""
        run_sync(self._durable.sleep(name, duration, blocking=True))

    def receive[T = Any](
        self,
        name: str,
        value_type: TypeForm[T] = ANY_TYPE,
        /,
        *,
        timeout: timedelta | None = None,
        timeout_ms: Duration | None = None,
    ) -> T:
        """Like `ExecutionContext.receive`."""
        limit = either("timeout", timeout, timeout_ms)
        call: Call[T] = self._durable.receive(name, (value_type, limit), blocking=True)
        return run_sync(call)

    def call[T = Any](
        self,
        name: str,
        job: Step[T] | NewJob,
        /,
        *,
        inherit: bool = False,
        streams: StreamNames = (),
    ) -> T:
        """Like `ExecutionContext.call`."""
        call: Call[T] = self._durable.call(name, job, inherit, streams, blocking=True)
        return run_sync(call)

    @overload
    def wait_for[T](self, name: str, job: AsyncResult[T], /) -> T: ...
    @overload
    def wait_for[T](self, name: str, job: SyncResult[T], /) -> T: ...
    @overload
    def wait_for(self, name: str, job: JobCreated | str, /) -> Any: ...
    @overload
    def wait_for[T](self, name: str, job: Callable[..., Awaitable[T]], /, *, at: date) -> T: ...
    @overload
    def wait_for[T](self, name: str, job: Callable[..., T], /, *, at: date) -> T: ...
    @overload
    def wait_for(self, name: str, job: str, /, *, at: date) -> Any: ...
    def wait_for(self, name: str, job: Any, /, *, at: date | None = None) -> Any:
        """Like `ExecutionContext.wait_for`."""
        return run_sync(self._durable.wait_for(name, job, at, blocking=True))

    def receive_request[T = Any](
        self, name: str, value_type: TypeForm[T] = ANY_TYPE, /, *, timeout: timedelta | None = None
    ) -> SyncTaskRequest[T]:
        """Like `ExecutionContext.receive_request`."""
        call: Call[SyncTaskRequest[T]] = self._durable.receive_request(
            name, (value_type, timeout), blocking=True
        )
        return run_sync(call)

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
        sent = topic, value, message_id, value_type
        return run_sync(self._durable.ask(name, job, sent, (reply_type, wait), blocking=True))

    def close_inbox(self) -> bool:
        """Like `ExecutionContext.close_inbox`."""
        return run_sync(self._durable.close_inbox(blocking=True))

    def acquire(self, name: str, /, *limits: AnyLimit) -> SyncAcquired:
        """Like `ExecutionContext.acquire`."""
        call: Call[SyncAcquired] = self._durable.acquisitions.acquire(name, limits, blocking=True)
        return run_sync(call)

    def hold_limit(self, limit: AnyLimit, until: timedelta | datetime, /) -> None:
        """Like `ExecutionContext.hold_limit`."""
        run_sync(self._context.limit_holder().hold_limit(limit, until, blocking=True))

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
        return run_sync(
            self._durable.transaction(name, database, (function, args, kwargs), blocking=True)
        )

    def first(self, waits: Callable[[], Iterable[Awaitable[Any]]], /) -> tuple[str, Any]:
        """Like `ExecutionContext.first`, with a function that returns the async calls."""
        if not callable(waits):
            raise TypeError('write run.sync.first(lambda: [run.receive("a"), run.receive("b")])')
        # Python evaluates arguments first, so only a function lets these async calls be made
        # without an event loop.
        with ContextValue(COLLECTING, True):
            calls = list(waits())
        return run_sync(self._durable.first(calls, blocking=True))

    def timeout(self, name: str, duration: timedelta | datetime, /) -> AbstractContextManager[None]:
        """Like `ExecutionContext.timeout`, for a `with` block.

        A thread cannot be interrupted, so the limit ends a wait, or the block's next durable call.
        """
        return self._durable.timeout(name, duration)

    def patched(self, name: str, /) -> bool:
        """Like `ExecutionContext.patched`."""
        return run_sync(self._durable.patched(name, blocking=True))
