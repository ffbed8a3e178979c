"""Gives each task of a Django project what Django gives a request.

A thread keeps its database connections for `CONN_MAX_AGE`, and drops broken ones before and after
every task. An async task's synchronous calls share one thread, whose connections are closed when
the task ends. A task's cache connections are closed when it ends.

Under a bare `Worker`, that thread is the one that the program's own async code uses, so all async
tasks share it. Their transactions then never overlap, which SQLite would refuse.
"""

import asyncio
import inspect
import os
import pickle
import threading
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from contextvars import ContextVar
from functools import partial
from typing import Any

import django
from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.apps import apps
from django.core.cache import caches
from django.db import Error, close_old_connections, connections, reset_queries

from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.executors import Handler, HandlerSpec
from timeball.client.middleware import Handle, HandlerMiddleware
from timeball.client.runtime.django_project import SETTINGS_VARIABLE
from timeball.client.runtime.lasting_pool import (
    MAIN_THREAD_HAS_ENDED,
    LastingPool,
    is_of_closed_pool,
)
from timeball.client.tasks import Task
from timeball.client.transport.scopes import ContextValue

_TAKES_POOL = "executor" in inspect.signature(ThreadSensitiveContext).parameters
_HAS_THREAD = ContextVar("timeball_has_django_thread", default=False)


def as_requests(tasks: list[Task[..., Any]], share_thread: bool = False) -> list[Task[..., Any]]:
    """Return copies of the tasks whose handlers manage Django's connections."""
    return [_managed(task, share_thread) for task in tasks]


def with_connections(
    middleware: list[HandlerMiddleware], share_thread: bool
) -> list[HandlerMiddleware]:
    """Return a worker's middleware, preceded by one that closes the connections that it opens."""
    around = _around_shared if share_thread else around_middleware
    return middleware if not middleware or around in middleware else [around, *middleware]


async def around_middleware(context: ExecutionContext, call_next: Handle) -> object:
    """Close the connections that other middleware opens. This must be the outermost."""
    async with _OwnThread() as scope:
        try:
            return await call_next(context)
        finally:
            if scope in SyncToAsync.context_to_thread_executor:  # else it has used no thread
                await _clean_up(sync_to_async(close_all)())


async def _around_shared(context: ExecutionContext, call_next: Handle) -> object:
    return await _await_shared(call_next, context)


def _managed(task: Task[..., Any], share_thread: bool = False) -> Task[..., Any]:
    function, run_in = task.handling
    wrapper = getattr(function, "func", None)
    # A task may get here twice, from `discover` and from its worker, and is wrapped only once.
    if isinstance(function, _ProcessHandler) or wrapper in (_await, _await_shared, _call):
        return task
    # This makes a copy: the program and its other workers still use the original.
    managed = task.with_options()
    if run_in == "process":
        managed.handling = HandlerSpec(_ProcessHandler(function), run_in)
    elif run_in == "loop":
        around = _await_shared if share_thread else _await
        managed.handling = HandlerSpec(partial(around, function), run_in)
    else:
        managed.handling = HandlerSpec(partial(_call, function), run_in)
    return managed


def _call(function: Handler, context: ExecutionContext) -> object:
    reset_queries()  # with DEBUG, the query log would grow
    close_old_connections()
    try:
        return function(context)
    finally:
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block:  # closing alone would fail this thread's later tasks
                connection.close()
                del connections[connection.alias]
        close_old_connections()
        caches.close_all()


async def _await(function: Handler, context: ExecutionContext) -> object:
    async with _OwnThread():
        try:
            return await function(context)
        finally:
            # Connections belong to their thread, so only it can close them, and it ends with the
            # task.
            await _clean_up(sync_to_async(close_all)())


class _OwnThread:
    """Gives a task's synchronous calls one thread. A nested block shares the outer one's.

    Python closes asgiref's own kind of pool when the main thread ends. Newer versions of asgiref
    accept ours. With older ones, a task that needs the thread is then left to other workers.
    """

    async def __aenter__(self) -> ThreadSensitiveContext:
        self._exits = AsyncExitStack()
        scope = ThreadSensitiveContext()
        if MAIN_THREAD_HAS_ENDED.is_set() and _TAKES_POOL and not _HAS_THREAD.get():
            pool = LastingPool(1, "timeball-django")
            self._exits.callback(pool.shutdown, wait=False)
            scope = ThreadSensitiveContext(executor=pool)
        self._exits.enter_context(ContextValue(_HAS_THREAD, True))
        await self._exits.enter_async_context(scope)
        return scope

    async def __aexit__(self, *_: object) -> None:
        await _clean_up(self._exits.aclose())


async def _clean_up(step: Awaitable[object]) -> None:
    """A closed pool's thread has ended, and its connections with it. That must not fail the job."""
    try:
        await step
    except RuntimeError as error:
        if not is_of_closed_pool(error):
            raise


async def _await_shared(function: Handler, context: ExecutionContext) -> object:
    try:
        _submit(_shared.enter)
        await asyncio.sleep(0)  # so that this call is queued before the task's own
        return await function(context)
    finally:
        _submit(_shared.leave)


def _submit(function: Callable[[], None]) -> None:
    """Queue a call for the shared thread. Waiting would delay tasks that do not need the thread."""
    call = asyncio.create_task(sync_to_async(function)())
    _submitted.add(call)
    call.add_done_callback(_submitted.discard)


class _SharedConnections(threading.local):
    """Closes the connections of a shared thread, but none that other code may have a cursor of."""

    def __init__(self) -> None:
        self._running = 0
        self._of_program: set[str] = set()
        """The aliases of the connections that were open before the running tasks began."""

    def enter(self) -> None:
        reset_queries()
        opened = [x for x in connections.all(initialized_only=True) if x.connection is not None]
        for connection in opened:
            # An open transaction is another task's or the program's, which must see its own error.
            if not connection.in_atomic_block and _is_broken(connection):
                connection.close()
        if not self._running:
            self._of_program = {x.alias for x in opened if x.connection is not None}
        self._running += 1

    def leave(self) -> None:
        self._running -= 1
        # The tasks share these connections, so only the last one to end may close them.
        if not self._running:
            for connection in connections.all(initialized_only=True):
                if connection.alias not in self._of_program:
                    connection.close()
        caches.close_all()  # each task has its own


_shared = _SharedConnections()
_submitted: set[asyncio.Task[None]] = set()
"""The event loop holds only weak references to its tasks."""


def _is_broken(connection: Any) -> bool:
    try:
        connection.cursor().close()  # SQLite's `is_usable` checks nothing
    except Error:
        return True
    return not connection.is_usable()


def close_all() -> None:
    """Close this thread's connections to databases and caches."""
    connections.close_all()
    caches.close_all()


class _ProcessHandler:
    """Loads when it is unpickled, so that all jobs inherit the context variables of the imports."""

    def __init__(self, function: Handler) -> None:
        self._pickled = pickle.dumps(function)

    def __reduce__(self) -> tuple[Any, ...]:
        return _load, (self._pickled,)

    def __call__(self, context: ExecutionContext) -> object:
        return _load(self._pickled)(context)


def _load(pickled: bytes) -> Handler:
    """Set Django up in a handler's new process, before the task's module imports its models."""
    if not apps.ready and os.environ.get(SETTINGS_VARIABLE):
        django.setup()
    function: Handler = pickle.loads(pickled)  # without the variable, this may configure Django
    return partial(_call, function) if apps.ready else function
