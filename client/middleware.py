"""Middleware: async functions that wrap a worker's handlers or a client's creates.

    async def timed(context, call_next):
        began = time.monotonic()
        try:
            return await call_next(context)
        finally:
            print(context.execution_id, time.monotonic() - began)

    Worker(client, "mail", send, middleware=[timed])

The first middleware is the outermost. It may pass on a different value, call `call_next` several
times or not at all, and change the result. An exception that it raises counts as the handler's.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from timeball.client.handlers.context import ExecutionContext
from timeball.client.messages import JobCreated, NewJob

Given = TypeVar("Given")
Made = TypeVar("Made")

Handle = Callable[[ExecutionContext], Awaitable[object]]
HandlerMiddleware = Callable[[ExecutionContext, Handle], Awaitable[object]]
"""Wraps a handler. It runs in the worker's event loop, wherever the handler itself runs."""

Create = Callable[[NewJob], Awaitable[JobCreated]]
CreateMiddleware = Callable[[NewJob, Create], Awaitable[JobCreated]]
"""Wraps `Client.create`, and therefore `Task.submit`."""

CreateMany = Callable[[Sequence[NewJob]], Awaitable[list[JobCreated]]]
CreateManyMiddleware = Callable[[Sequence[NewJob], CreateMany], Awaitable[list[JobCreated]]]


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
