"""Calls a task's handler in the thread of the code that enqueued it.

    caller     task     runs
    blocking   plain    directly
    blocking   async    in the cluster's `TaskLoop`
    async      plain    directly
    async      async    in the caller's event loop; with start-up hooks, in the `TaskLoop`

Django ties a database connection, and so a test's transaction, to one thread, and refuses queries
in a thread that runs an event loop. In a Django project the calls therefore go through `asgiref`,
which keeps all synchronous code in the test's thread.
"""

import asyncio
import contextvars
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from queue import SimpleQueue
from typing import Any

from timeball.client.durable.direct_call import CallPlain, PlainCall, call_handler
from timeball.client.handlers.context import ExecutionContext
from timeball.client.handlers.executors import HandlerSpec, call_plain
from timeball.client.hooks.registry import RUN_ASYNC_HOOK, await_with_asgiref
from timeball.client.middleware import HandlerMiddleware
from timeball.client.runtime import django_project
from timeball.client.testing.loops import TaskLoop
from timeball.client.transport.scopes import current_loop


def call_blocking(
    handler: HandlerSpec,
    middleware: Sequence[HandlerMiddleware],
    context: ExecutionContext,
    loop: TaskLoop,
) -> object:
    """Run a handler to its end, and return its result."""
    call: PlainCall
    if handler.run_in != "loop" and not middleware:
        call = partial(call_plain, handler.function, context)
    elif django_project.is_ready():
        call = partial(
            _through_asgiref, loop, call_handler(handler, middleware, context, _with_asgiref)
        )
    elif handler.run_in == "loop":
        call = partial(loop.call, call_handler(handler, middleware, context, _directly))
    else:
        # Middleware is async, but the plain task must stay in this thread, outside any event loop.
        call = partial(_beside_loop, loop, partial(call_handler, handler, middleware, context))
    with loop.blocking_call():
        # The handler's context variables must not leak into the code that enqueued it.
        variables = contextvars.copy_context()
    # A plain task's async hooks run in the worker's loop, and an inline cluster has no worker.
    variables.run(RUN_ASYNC_HOOK.set, loop.call)
    call = partial(variables.run, call)
    if current_loop() is not None and django_project.is_ready():
        return _in_database_thread(call)
    return call()


async def call_async(
    handler: HandlerSpec, middleware: Sequence[HandlerMiddleware], context: ExecutionContext
) -> object:
    """Await a handler in a task of its own, so that its context variables stay its own."""
    plain = _with_asgiref if django_project.is_ready() else _directly
    return await asyncio.create_task(call_handler(handler, middleware, context, plain))


async def _directly(call: PlainCall) -> object:
    return call()


def _beside_loop(loop: TaskLoop, run: Callable[[CallPlain], Coroutine[Any, Any, object]]) -> object:
    """Run middleware in another thread, and its blocking calls in this thread."""
    calls: SimpleQueue[tuple[PlainCall, Future[object]] | None] = SimpleQueue()

    def hand_back(call: PlainCall) -> Awaitable[object]:
        future: Future[object] = Future()
        calls.put((partial(contextvars.copy_context().run, call), future))
        return asyncio.wrap_future(future)

    with ThreadPoolExecutor(1) as executor:
        variables = contextvars.copy_context()
        ended = executor.submit(variables.run, loop.call, run(hand_back))
        ended.add_done_callback(lambda _: calls.put(None))
        for call, future in iter(calls.get, None):
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                except BaseException as error:  # noqa: BLE001 (the middleware gets it)
                    future.set_exception(error)
        return ended.result()


async def _with_asgiref(call: PlainCall) -> object:
    from asgiref.sync import sync_to_async

    return await sync_to_async(call)()


def _through_asgiref(loop: TaskLoop, work: Coroutine[Any, Any, object]) -> object:
    """Run `loop` in another thread, and the `sync_to_async` calls of `work` in this one."""
    results = []

    async def keep_result() -> None:
        results.append(await work)

    async def run(call_here: CallPlain) -> None:
        await call_here(partial(await_with_asgiref, keep_result(), asyncio.get_running_loop()))

    _beside_loop(loop, run)
    return results[0]


def _in_database_thread(call: PlainCall) -> object:
    """Block the running event loop while the thread of its `sync_to_async` calls makes this one."""
    from asgiref.sync import AsyncToSync, SyncToAsync

    def forgetting_loop() -> object:
        SyncToAsync.threadlocal.main_event_loop = None  # or `async_to_sync` would wait for it
        return call()

    # This is the thread that asgiref itself would choose, and so has the test's connection.
    executor = (
        getattr(AsyncToSync.executors, "current", None)
        or AsyncToSync.loop_thread_executors.get(asyncio.get_running_loop())
        or SyncToAsync.single_thread_executor
    )
    return executor.submit(forgetting_loop).result()
