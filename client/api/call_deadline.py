"""The one deadline that all requests of a client method share.

A method may need several requests: it looks up a job's execution, or follows an id that was
rescheduled. Its first request sets the deadline, and later ones get the time that is left. So do
the methods that it calls. Work that grows with the data, such as a page or a batch, `renew`s it.
"""

import functools
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import Any

from msgspec import Struct

from timeball.client.transport.scopes import ContextValue


class _Deadline(Struct):
    at_ms: int | None = None
    """None until a request sets it."""
    is_active: bool = True
    """False once the method has ended. A task that it has started still has it in its context."""
    frozen_ms: int = 0
    """The total of the freezes that have moved it."""

    def excuse(self, frozen_ms: int) -> None:
        self.frozen_ms += frozen_ms
        if self.at_ms is not None:
            self.at_ms += frozen_ms


_CURRENT: ContextVar[_Deadline | None] = ContextVar("timeball_call_deadline", default=None)


def _active() -> _Deadline | None:
    deadline = _CURRENT.get()
    return deadline if deadline is not None and deadline.is_active else None


def shared_by[T](method: Callable[..., Awaitable[T]]) -> Callable[..., Awaitable[T]]:
    """Give each call of a method a deadline, unless its caller has one."""

    @functools.wraps(method)
    async def call(*args: Any, **kwargs: Any) -> T:
        # With a deadline each, nested methods could take a multiple of the client's timeout.
        if _active() is not None:
            return await method(*args, **kwargs)
        deadline = _Deadline()
        try:
            with ContextValue(_CURRENT, deadline):
                return await method(*args, **kwargs)
        finally:
            deadline.is_active = False

    return call


def limit(wanted_ms: int) -> int:
    """Return the earlier of this time and the deadline. Without a deadline yet, it becomes that."""
    if (deadline := _active()) is None:
        return wanted_ms
    if deadline.at_ms is None:
        deadline.at_ms = wanted_ms
    # Each request passes its own full timeout, so a later one is cut to the time that is left.
    return min(wanted_ms, deadline.at_ms)


def on_freeze() -> Callable[[int], None]:
    """Return a function that moves the deadline by a freeze, even if the deadline is hidden."""
    # A freeze is a time in which this process did not run, which is no node's fault. The deadline
    # is bound now, because the retry loop calls the returned function under `hidden_from`.
    return (_active() or _Deadline()).excuse


def frozen_ms() -> int:
    """Return the total of the freezes that the method has met."""
    return (_active() or _Deadline()).frozen_ms


def renew() -> None:
    """Let the next request set a new deadline."""
    if (deadline := _active()) is not None:
        deadline.at_ms = None


def renewing[T](parts: Iterable[T]) -> Iterator[T]:
    """Yield the parts of some work, and renew the deadline between them."""
    for index, part in enumerate(parts):
        if index:
            renew()
        yield part


def hidden_from[T](sending: Awaitable[T]) -> Awaitable[T]:
    """Keep the deadline from what a transport runs: that of a test cluster runs whole jobs."""
    return sending if _CURRENT.get() is None else _without_deadline(sending)


async def _without_deadline[T](sending: Awaitable[T]) -> T:
    with ContextValue(_CURRENT, None):
        return await sending
