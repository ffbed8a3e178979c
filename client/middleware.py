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

from collections.abc import Awaitable, Callable

from timeball.client.api.create_middleware import (
    Create,
    CreateMany,
    CreateManyMiddleware,
    CreateMiddleware,
    Given,
    Made,
    around_create_many,
    chain,
    for_create_many,
)
from timeball.client.handlers.context import ExecutionContext

__all__ = [
    "Create",
    "CreateMany",
    "CreateManyMiddleware",
    "CreateMiddleware",
    "Given",
    "Handle",
    "HandlerMiddleware",
    "Made",
    "around_create_many",
    "chain",
    "for_create_many",
]

Handle = Callable[[ExecutionContext], Awaitable[object]]
HandlerMiddleware = Callable[[ExecutionContext, Handle], Awaitable[object]]
"""Wraps a handler. It runs in the worker's event loop, wherever the handler itself runs."""
