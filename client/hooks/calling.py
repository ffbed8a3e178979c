"""Calls a plain or async hook from plain or async code. The caller sees its context variables.

| hook | from plain code | from async code |
|---|---|---|
| plain | in place | in a thread; with Django, the one that `sync_to_async` uses |
| async | in the worker's event loop, or else in a new one | in place |

With Django, the queries of an async hook run in the thread of the plain code that calls it. They
use that thread's connection and transaction.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
import threading
from collections.abc import Awaitable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from typing import Any

from timeball.client.hooks.registry import Hook
from timeball.client.running import EXECUTION
from timeball.client.transport.scopes import current_loop

_MISSING = object()


def uses_django() -> bool:
    """Whether Django is set up. A library may have imported it in a program that has no project."""
    registry = getattr(sys.modules.get("django.apps"), "apps", None)
    return registry is not None and bool(registry.ready)


def call_blocking(hook: Hook, argument: object, in_worker_loop: bool = True) -> None:
    """Call a hook, and wait for it."""
    result = hook(argument)
    if result is None or not inspect.isawaitable(result):
        return
    loop = _worker_loop() if in_worker_loop else None
    if loop is not None and not loop.is_running():
        loop = None
    if uses_django() and current_loop() is None:
        _await_with_asgiref(result, loop)
        return
    ended: list[Context] = []
    waiting = _await(result, ended)
    try:
        if loop is not None and loop is not current_loop():
            asyncio.run_coroutine_threadsafe(waiting, loop).result()
        elif current_loop() is None:
            _run_in_new_loop(waiting)
        else:
            with ThreadPoolExecutor(1) as thread:
                thread.submit(copy_context().run, _run_in_new_loop, waiting).result()
    finally:
        for variables in ended:
            _adopt(variables)


class AsyncCaller:
    """Calls hooks from async code.

    Its plain hooks share one `Context`, so that one can reset a variable with another's token.
    """

    def __init__(self) -> None:
        self._shared = Context()
        self._lock = threading.Lock()
        """A thread continues when its caller is cancelled."""

    async def call(self, hook: Hook, argument: object) -> None:
        """Call a hook without blocking the event loop."""
        result: object
        if inspect.iscoroutinefunction(hook):
            result = hook(argument)
        elif "django.db" in sys.modules:
            from asgiref.sync import sync_to_async

            result = await sync_to_async(self._call_plain)(hook, argument)
        else:
            loop, variables = asyncio.get_running_loop(), copy_context()
            try:
                result = await loop.run_in_executor(
                    None, variables.run, self._call_plain, hook, argument
                )
            finally:
                _adopt(variables)
        if inspect.isawaitable(result):
            await result

    def _call_plain(self, hook: Hook, argument: object) -> object:
        with self._lock:
            self._shared.run(_adopt, copy_context())
            try:
                return self._shared.run(hook, argument)
            except StopIteration as error:  # a future cannot carry it, and would never end
                raise RuntimeError("the hook raised StopIteration") from error
            finally:
                _adopt(self._shared)


def _worker_loop() -> asyncio.AbstractEventLoop | None:
    access = getattr(EXECUTION.get(None), "worker_access", None)
    return None if access is None or access.target is None else access.target.loop


async def _await(result: Awaitable[object], ended: list[Context]) -> None:
    try:
        await result
    finally:
        ended.append(copy_context())


def _await_with_asgiref(result: Awaitable[object], loop: asyncio.AbstractEventLoop | None) -> None:
    """Await in `loop`, or else in one of asgiref's choice. `sync_to_async` calls run here."""
    from asgiref.sync import SyncToAsync, async_to_sync

    state = vars(SyncToAsync.threadlocal)  # where `async_to_sync` looks for its loop
    before, error = dict(state), sys.exception()
    frames = None if error is None else error.__traceback__
    if loop is not None:
        state.update(main_event_loop=loop, main_event_loop_pid=os.getpid())
    try:
        async_to_sync(_await)(result, [])
    finally:
        state.clear()
        state.update(before)
        if error is not None:  # asgiref raises the task's error again, which adds a frame
            error.__traceback__ = frames


def _run_in_new_loop(waiting: Coroutine[Any, Any, None]) -> None:
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:  # keeps the thread's loop
        runner.run(waiting)


def _adopt(variables: Context) -> None:
    for variable, value in variables.items():
        if variable.get(_MISSING) is not value:
            variable.set(value)
