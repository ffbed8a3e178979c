"""Validates a handler and decides where it runs.

async def …                       "loop"     a task in the worker's event loop
def …                             "thread"   a thread of a bounded pool
def …, with run_in="process"      "process"  a separate process

Context variables follow a handler into a thread, but not into a process. Middleware, which runs in
the worker, sets `PROCESS_SCOPE` instead, and the process enters that scope around the handler.
"""

from __future__ import annotations

import inspect
import pickle
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import partial
from typing import Any, Literal, NamedTuple, get_args

from timeball.client.handlers.context import CURRENT, ExecutionContext

RunIn = Literal["loop", "thread", "process"]

Handler = Callable[[ExecutionContext], Any]
"""A plain or async function that takes an `ExecutionContext`. Its return value is stored."""
Scope = Callable[[], AbstractContextManager[object]]
"""Must be picklable."""

PROCESS_SCOPE: ContextVar[Scope | None] = ContextVar("timeball.process_scope", default=None)


class HandlerSpec(NamedTuple):
    """A handler and where it runs."""

    function: Handler
    run_in: RunIn


def handling(function: Handler, run_in: RunIn | None, what: str = "the handler") -> HandlerSpec:
    """Decide where a handler runs. Raises TypeError or ValueError if it cannot run there."""
    if not callable(function):
        raise TypeError(
            f"{what} must be a function that takes an ExecutionContext, got {function!r}"
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(f"{what} is a generator, so its body would never run: replace `yield`")
    if run_in is None:
        run_in = "loop" if is_async(function) else "thread"
    if run_in not in get_args(RunIn):
        raise ValueError(f"run_in must be 'loop', 'thread' or 'process', got {run_in!r}")
    if run_in == "loop" and not is_async(function):
        raise TypeError(f"{what} is a plain function, which would block the loop: run it in a "
                        "'thread' or a 'process', or make it an async function")  # fmt: skip
    if run_in != "loop" and is_async(function):
        raise TypeError(f"{what} is an async function: it runs in the 'loop', not in a {run_in!r}")
    return HandlerSpec(function, run_in)


def is_async(function: Callable[..., object]) -> bool:
    """Return whether a function or callable object is async."""
    call = getattr(function, "__call__", None)  # noqa: B004 - inspected, not a callable check
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(call)


def check_importable(chosen: HandlerSpec, what: str = "the handler") -> HandlerSpec:
    """Return `chosen`. Raises TypeError if it runs in a process that could not import it."""
    if chosen.run_in == "process":
        try:
            pickle.dumps(chosen.function)
        except (pickle.PicklingError, AttributeError, TypeError) as error:
            raise TypeError(
                f"{what} cannot run in a process because it is not importable: define it at "
                f"the top level of a module ({error})"
            ) from error
    return chosen


def call_plain(function: Handler, context: ExecutionContext) -> object:
    """Call a plain handler in this thread, as the current execution."""
    CURRENT.set(context)
    result = function(context)
    if result is not None and inspect.iscoroutine(result):
        result.close()
        raise TypeError("the handler is a plain function that returned a coroutine: make it async")
    if context.durable is not None:
        context.durable.check()
    if context.follow_ups is not None:  # it may have added some in an event loop of its own
        context.follow_ups.finish_blocking()
    return result


def scoped(function: Handler) -> Handler:
    """Return the handler to send to a process: `function`, inside the current scope if any."""
    scope = PROCESS_SCOPE.get()
    return function if scope is None else partial(_call_in_scope, scope, function)


def _call_in_scope(scope: Scope, function: Handler, context: ExecutionContext) -> object:
    with scope():
        return function(context)
