"""Refuses, or warns of, a blocking wait in an event loop, where it stops all async tasks.

In a worker's loop, a wait without a time limit is refused: it may need this worker to end. The
worker's own client also refuses bounded waits for jobs. Any other wait works, with a warning.
A wait for something that has already ended is no wait.
"""

import inspect
import sys
import traceback
from collections.abc import Callable
from contextvars import ContextVar
from itertools import takewhile

from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.messages import MAX_DELAY_MS
from timeball.client.runtime.mistakes import caller_level, warn_of_mistake
from timeball.client.runtime.running import EXECUTION
from timeball.client.transport.scopes import loop_and_thread

WORKER_LOOP: ContextVar[object] = ContextVar("timeball_worker_loop", default=None)
"""In a worker and its handlers, the worker's `loop_and_thread`."""
HOLDS_WORKER_LOOP: ContextVar[bool] = ContextVar("timeball_holds_worker_loop", default=False)
"""Whether another loop makes the current call, and the worker's loop is blocked until it ends."""


def is_in_worker_loop() -> bool:
    """Return whether this thread is running the event loop of the caller's worker."""
    here = loop_and_thread()
    return here is not None and here == WORKER_LOOP.get()


def check_wait(
    wait_ms: Duration | None,
    refused_in: object = None,
    has_ended: Callable[[], bool] = lambda: False,
) -> None:
    """Call this before a blocking wait. Raises RuntimeError.

    Args:
        wait_ms: The time limit, if it has one.
        refused_in: The `loop_and_thread` in which even a bounded wait is refused.
        has_ended: Finds out whether the call would return at once. It is called only if it matters.
    """
    here = loop_and_thread()
    if here is None:
        return
    limit_ms = MAX_DELAY_MS if wait_ms is None else duration_ms(wait_ms, "wait_ms")
    if limit_ms <= 0:
        return
    if here not in (refused_in, WORKER_LOOP.get()):
        if EXECUTION.get(None) is None and is_in_coroutine() and not has_ended():
            warn_of_mistake(
                "this wait blocks the event loop, and every request that it serves. Get the job "
                "with `await task.aenqueue(...)` or `await task.ajob(id)` and await its methods, "
                "or use asyncio.to_thread"
            )
        return
    # This may cost a request, so it comes after the cheap checks.
    if has_ended():
        return
    # `MAX_DELAY_MS` is a century, which callers pass for a wait without a limit.
    if limit_ms >= MAX_DELAY_MS or here == refused_in:
        raise RuntimeError(
            "this wait would block the worker's event loop, which may have to run the job that "
            "it waits for. Get the job with `await task.aenqueue(...)` or `await "
            "task.ajob(id)` and await its methods, or use current_client() or asyncio.to_thread"
        )
    warn_of_mistake(
        f"this wait blocks the worker's event loop, and all its async tasks, for up to "
        f"{limit_ms} ms. Await a method of current_client(), or use asyncio.to_thread",
        kind="blocking wait",
    )


def is_in_coroutine() -> bool:
    """Whether an async function of the user has made this call.

    A loop also counts as running while another greenlet runs it, as under Playwright.
    The search ends at top-level code, because a notebook runs its cells from a coroutine.
    """
    frames = traceback.walk_stack(sys._getframe(caller_level() - 1))
    flags = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
    codes = takewhile(lambda code: code.co_name != "<module>", (each.f_code for each, _ in frames))
    return any(code.co_flags & flags for code in codes)
