"""The calls of an `ExecutionContext` that use named limits: `acquire` and `hold_limit`."""

from __future__ import annotations

from collections.abc import Coroutine, Sequence
from datetime import datetime, timedelta
from typing import Any, Protocol, Self

from timeball.client.api.sync_client import run_sync
from timeball.client.definitions.named_limits import AnyLimit
from timeball.client.handlers.durable_state import HasDurableState
from timeball.client.transport.scopes import current_loop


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


class RunLimits(Protocol):
    """The named limits of one lease; see `durable.methods.acquisitions.Acquisitions`."""

    def acquire(self, name: str, limits: Sequence[AnyLimit], blocking: bool) -> Any: ...
    def hold_limit(
        self, limit: AnyLimit, until: timedelta | datetime, blocking: bool
    ) -> Coroutine[Any, Any, None]: ...


class _HasLimits(Protocol):
    @property
    def acquisitions(self) -> RunLimits: ...


class NamedLimitMethods(HasDurableState):
    """A base of `ExecutionContext`."""

    __slots__ = ()

    def acquire(self, name: str, /, *limits: AnyLimit) -> Coroutine[Any, Any, Acquired]:
        """Take from all these limits for the step that follows. Suspend until they all allow it.

        A replay pays again only if that step has no stored outcome, and so runs again. A place in a
        `max_concurrency` is kept until the result is settled, or the job ends. `Limit.per` refers
        to the arguments of this task.

        It waits in the same line as the jobs that need those keys to start.

        Raises:
            CheckpointError: A cost can never fit, or the API key may not use a limit.
        """
        acquisitions = self.start_durable().acquisitions
        call: Coroutine[Any, Any, Acquired] = acquisitions.acquire(name, limits, False)
        return call

    def hold_limit(
        self, limit: AnyLimit, until: timedelta | datetime, /
    ) -> Coroutine[Any, Any, None]:
        """Keep all jobs and steps that share a limit from starting, as a 429 response asks.

        With `Limit.per` or `Limit.key` it holds that key, and otherwise every key. It never
        shortens an earlier hold, and a replay does not repeat it. This task goes on.

        A hold lasts at most 31 days. The call takes up to 150 ms, during which workers may still
        start the jobs that they had prefetched. Outside a task, use `Client.hold_limit`.
        """
        # A plain function that forgot `sync` would get a coroutine, and silently hold nothing.
        if current_loop() is None:
            raise TypeError(
                "run.hold_limit is async; in a plain function, write run.sync.hold_limit"
            )
        # A hold stores nothing, so a batch function may make one. `start_durable` would refuse it.
        holder: RunLimits = self.limit_holder()
        return holder.hold_limit(limit, until, False)


class BlockingNamedLimitMethods:
    """A base of `BlockingCalls`."""

    __slots__ = ("_context",)

    def __init__(self, durable: NamedLimitMethods) -> None:
        """`durable` is the context. Its durable state starts with the first call that needs it."""
        self._context = durable

    @property
    def _durable(self) -> _HasLimits:
        # This is lazy, so that a batch function, which has no durable state, can
        # use `sync.hold_limit`.
        durable: _HasLimits = self._context.start_durable()
        return durable

    def acquire(self, name: str, /, *limits: AnyLimit) -> SyncAcquired:
        """Like `ExecutionContext.acquire`."""
        acquired: SyncAcquired = self._durable.acquisitions.acquire(name, limits, True)
        return acquired

    def hold_limit(self, limit: AnyLimit, until: timedelta | datetime, /) -> None:
        """Like `ExecutionContext.hold_limit`."""
        run_sync(self._context.limit_holder().hold_limit(limit, until, True))
