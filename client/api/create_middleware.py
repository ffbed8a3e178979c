"""What surrounds the client calls that change something: middleware, and the enqueue log.

`timeball.client.middleware` describes and exports the middleware. The log is that of the running
execution. A durable task's replay gets the calls' earlier results from it; see
`handlers.enqueue_log`. A call goes through the log once, in its handler's process, however many
clients pass it on.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeVar, cast

from timeball.client.messages import JobCreated, NewJob
from timeball.client.runtime.running import ON_CHANGE, calling_execution

Given = TypeVar("Given")
Made = TypeVar("Made")

Create = Callable[[NewJob], Awaitable[JobCreated]]
CreateMiddleware = Callable[[NewJob, Create], Awaitable[JobCreated]]
"""Wraps `Client.create`, and therefore `Task.submit`."""

CreateMany = Callable[[Sequence[NewJob]], Awaitable[list[JobCreated]]]
CreateManyMiddleware = Callable[[Sequence[NewJob], CreateMany], Awaitable[list[JobCreated]]]
Send = Callable[[Sequence[Any], Mapping[str, Any]], Awaitable[Any]]
"""Makes a call with these positional and keyword arguments."""
Method = TypeVar("Method", bound=Callable[..., Awaitable[Any]])

LOGGED: ContextVar[Any] = ContextVar("timeball_logged", default=None)
"""The execution whose log has already seen the current call."""

REPLAYABLE: dict[str, Callable[..., Any]] = {}
"""The methods of `Client` that a durable task calls once, by name."""


def for_create_many(
    middleware: CreateMiddleware,
) -> Callable[[CreateManyMiddleware], CreateManyMiddleware]:
    """Return a decorator that registers the batch form of `middleware`, for `create_many`.

    `create_many` and `Task.submit_many` skip middleware that has no batch form.
    """

    def register(function: CreateManyMiddleware) -> CreateManyMiddleware:
        vars(middleware)["around_create_many"] = function
        return function

    return register


def around_create_many(middleware: Sequence[CreateMiddleware]) -> list[CreateManyMiddleware]:
    """Return the functions that `for_create_many` has registered for this middleware, in order."""
    return [one.around_create_many for one in middleware if hasattr(one, "around_create_many")]


def chain(
    middleware: Sequence[Callable[[Given, Callable[[Given], Awaitable[Made]]], Awaitable[Made]]],
    last: Callable[[Given], Awaitable[Made]],
) -> Callable[[Given], Awaitable[Made]]:
    """Compose middleware around `last` into one function; the first is the outermost."""
    for one in reversed(middleware):
        last = _before(one, last)
    return last


def _before(
    one: Callable[[Given, Callable[[Given], Awaitable[Made]]], Awaitable[Made]],
    following: Callable[[Given], Awaitable[Made]],
) -> Callable[[Given], Awaitable[Made]]:
    async def call(given: Given) -> Made:
        return await one(given, following)

    return call


def replayable(method: Method) -> Method:
    """Pass a method through the enqueue log. Its return annotation decodes the stored result."""
    REPLAYABLE[method.__name__] = method

    @functools.wraps(method)
    async def call(client: Any, /, *args: Any, **kwargs: Any) -> Any:
        if calling_execution() is None and not ON_CHANGE:
            return await method(client, *args, **kwargs)

        def send(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Awaitable[Any]:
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
    if context is None and method in REPLAYABLE:
        ON_CHANGE.get(threading.current_thread(), lambda: None)()
    if context is None or LOGGED.get() is context or method not in REPLAYABLE:
        return await send(args, kwargs)
    outer = LOGGED.set(context)
    try:
        log = context.enqueues()
        return await log.start(method, args, kwargs, send, is_transactional, blocking)
    finally:
        with suppress(ValueError):  # an abandoned coroutine is closed in another context
            LOGGED.reset(outer)
