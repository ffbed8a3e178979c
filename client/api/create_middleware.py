"""The middleware around creates, which `timeball.client.middleware` describes and exports."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

from timeball.client.messages import JobCreated, NewJob

Given = TypeVar("Given")
Made = TypeVar("Made")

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
        # As an attribute, the batch form comes with its middleware, so a client needs only one
        # list.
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
        # A closure in this loop would see only the last values of its variables.
        last = _before(one, last)
    return last


def _before(
    one: Callable[[Given, Callable[[Given], Awaitable[Made]]], Awaitable[Made]],
    following: Callable[[Given], Awaitable[Made]],
) -> Callable[[Given], Awaitable[Made]]:
    async def call(given: Given) -> Made:
        return await one(given, following)

    return call
