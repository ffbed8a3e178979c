"""What each public method of `Client` states about itself, with `@reads()` or `@changes()`.

A change goes through the enqueue log of the running execution, from which a durable task's replay
gets the earlier result; see `handlers.enqueue_log`. A call goes through the log once, in its
handler's process, however many clients pass it on. The stored log depends on a method's name and
on its `logged` and `takes`, so these must not change after a release.
"""

from __future__ import annotations

import functools
import inspect
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Literal, TypeVar, cast

from timeball.client.api import call_deadline
from timeball.client.definitions.times import Duration
from timeball.client.runtime.running import ON_CHANGE, calling_execution

Send = Callable[[Sequence[Any], Mapping[str, Any]], Awaitable[Any]]
"""Makes a call with these positional and keyword arguments."""
Method = TypeVar("Method", bound=Callable[..., Any])
T = TypeVar("T")

LOGGED: ContextVar[Any] = ContextVar("timeball_logged", default=None)
"""The execution whose log has already seen the current call."""


@dataclass(frozen=True, kw_only=True)
class Facts:
    """The facts of one method, and the decorator that records them."""

    changes: bool = False
    logged: bool = False
    """Whether a replay skips it. That is right for all changes but those of a worker or a relay."""
    waits: bool = False
    """Whether it can wait for more than a response, unless `wait_ms` is 0 or `follow` is False."""
    for_workers: bool = False
    """Whether its wait is a worker's poll, and not a wait for what a job does."""
    of_handle: bool = False
    """Whether a handle calls it with its id first, which may still name a row in an outbox."""
    takes: Literal["", "message", "limit"] = ""
    """Whether its third argument is the value of a message, or its first is a named limit."""
    shown_as: str = ""
    """Its name in warnings, if users call it by another."""
    one_deadline: bool = True
    """Whether its requests share a deadline; see `call_deadline`. False if it runs middleware, or
    takes as long as its work does. Iterators and the methods of workers never have one."""

    def __call__(self, method: Method) -> Method:
        FACTS[method.__name__], METHODS[method.__name__] = self, method
        is_of_worker = self.for_workers or (self.changes and not self.logged)
        if self.one_deadline and not is_of_worker and inspect.iscoroutinefunction(method):
            method = cast("Method", call_deadline.shared_by(method))
        return _logged(method) if self.logged else method


reads = functools.partial(Facts, changes=False)
changes = functools.partial(Facts, changes=True, logged=True)

FACTS: dict[str, Facts] = {}
METHODS: dict[str, Callable[..., Any]] = {}
"""Both are by name, because only the name of a call reaches another process."""
_PRIVATE = Facts()


def of(method: str) -> Facts:
    """Return the facts of a method. A private one that states none has the defaults."""
    return FACTS.get(method, _PRIVATE)


def wait_limit(method: str, kwargs: Mapping[str, Any]) -> Duration | None:
    """Return how long a method that `waits` may do so with these arguments; None is no limit."""
    keywords = {**(METHODS[method].__kwdefaults__ or {}), **kwargs}
    return keywords.get("wait_ms") if keywords.get("follow", True) else 0


def _logged(method: Method) -> Method:
    """Pass a method through the enqueue log. Its return annotation decodes the stored result."""

    @functools.wraps(method)
    async def call(client: Any, /, *args: Any, **kwargs: Any) -> Any:
        if calling_execution() is None and not ON_CHANGE:
            return await method(client, *args, **kwargs)

        def send(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
            return method(client, *args, **kwargs)

        is_transactional = getattr(client, "is_transactional", False)  # a handle has none
        blocking = getattr(client, "_is_blocking", True)
        return await through_log(method.__name__, args, kwargs, send, is_transactional, blocking)

    return cast("Method", call)


async def through_log(
    method: str,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    send: Send,
    is_transactional: bool = False,
    blocking: bool = True,
) -> Any:
    """Return what `send` returns, or what it has returned in an earlier run.

    `blocking` says that the caller may be unable to suspend.
    """
    context = calling_execution()
    if context is None and of(method).logged:
        ON_CHANGE.get(threading.current_thread(), lambda: None)()
    if context is None or LOGGED.get() is context or not of(method).logged:
        return await send(args, kwargs)
    outer = LOGGED.set(context)
    try:
        log = context.enqueues()
        return await log.start(method, args, kwargs, send, is_transactional, blocking)
    finally:
        with suppress(ValueError):  # an abandoned coroutine is closed in another context
            LOGGED.reset(outer)


async def change_found(
    subject: Sequence[str],
    find: Callable[[], Awaitable[str]],
    change: Callable[[str], Awaitable[T]],
) -> T:
    """Make a logged change to the id that `find` returns, or has returned in an earlier run.

    A replay recognises the change by that id, although the name in `subject` may now have another
    one, or none. The stored log depends on `subject`.
    """
    context = calling_execution()
    if context is None or LOGGED.get() is context:
        return await change(await find())
    return cast("T", await context.enqueues().change_found(subject, find, change))
