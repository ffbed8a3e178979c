"""Passes the client calls that start work through the enqueue log of the running execution.

A durable task's replay then gets their earlier results; see `durable.enqueues`. A call
goes through the log once, in its handler's process, however many clients pass it on.
"""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, TypeVar, cast

from timeball.client import messages
from timeball.client.running import EXECUTION

Send = Callable[[Sequence[Any], Mapping[str, Any]], Awaitable[Any]]
"""Makes a call with these positional and keyword arguments."""
Method = TypeVar("Method", bound=Callable[..., Awaitable[Any]])

LOGGED: ContextVar[Any] = ContextVar("timeball_logged", default=None)
"""The execution whose log has already seen the current call."""

RESULT_TYPES: dict[str, type] = {
    "create": messages.JobCreated,
    "create_many": messages.JobCreated,
    "create_workflow": messages.WorkflowCreated,
    "rerun": messages.JobCreated,
    "trigger_job": messages.JobTriggered,
}
"""The methods of `Client` that start work, and what they return for each job or workflow."""


def replayable(method: Method) -> Method:
    """Decorate one of those methods."""

    @functools.wraps(method)
    async def call(client: Any, /, *args: Any, **kwargs: Any) -> Any:
        if EXECUTION.get(None) is None:
            return await method(client, *args, **kwargs)

        def send(args: Sequence[Any], kwargs: Mapping[str, Any]) -> Awaitable[Any]:
            return method(client, *args, **kwargs)

        return await through_log(method.__name__, args, kwargs, send, client.is_transactional)

    return cast("Method", call)


async def through_log(
    method: str,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    send: Send,
    is_transactional: bool = False,
) -> Any:
    """Return what `send` returns, or what it has returned in an earlier run."""
    context = EXECUTION.get(None)
    if context is None or LOGGED.get() is context or method not in RESULT_TYPES:
        return await send(args, kwargs)
    outer = LOGGED.set(context)
    try:
        return await context.enqueues().start(method, args, kwargs, send, is_transactional)
    finally:
        with suppress(ValueError):  # an abandoned coroutine is closed in another context
            LOGGED.reset(outer)
