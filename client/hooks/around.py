"""Runs a task's function inside its `around_run` hooks, as nested `with` blocks would.

A hook runs in the function's own thread or asyncio task, because a session or a lock must be closed
where it was opened. Only an async hook of a plain task cannot; see `_InEventLoop`. Unlike a `with`
block, a hook cannot suppress an error: the job would succeed without a result.
"""

import asyncio
import inspect
import threading
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager
from contextvars import Context, copy_context
from functools import cache, partial
from typing import Any, Protocol

from timeball.client.api.running_job import CURRENT_JOB, RunningJob
from timeball.client.hooks.registry import Hook, adopt, call_blocking, name_of
from timeball.client.runtime.django_project import closing_connections
from timeball.client.transport.scopes import current_loop


class HookedRun(Protocol):
    """What this module uses of a `TaskRun`."""

    result: Any
    error: BaseException | None

    @property
    def context(self) -> RunningJob: ...


def as_context_manager(made: Any) -> Any:
    """Convert what a generator hook returns. One with `@contextmanager` needs no conversion."""
    if inspect.isasyncgen(made):
        return asynccontextmanager(lambda: made)()
    return contextmanager(lambda: made)() if inspect.isgenerator(made) else made


def enter_blocking(
    stack: ExitStack | AsyncExitStack, hooks: Sequence[Hook], run: HookedRun
) -> None:
    """Run the hooks of a plain task up to their `yield`. `stack` runs the rest."""
    for hook in hooks:
        block = _Block(hook, run)
        stack.enter_context(_InEventLoop(block) if block.is_async else block)
    # It is pushed last and so runs first, and every hook sees its error.
    stack.push(partial(_fail_if_lost, run))


async def enter_async(stack: AsyncExitStack, hooks: Sequence[Hook], run: HookedRun) -> None:
    """Like `enter_blocking`, for an async task."""
    for hook in hooks:
        if (block := _Block(hook, run)).is_async:
            await stack.enter_async_context(block)
        else:
            stack.enter_context(block)
    stack.push(partial(_fail_if_lost, run))


def _fail_if_lost(run: HookedRun, kind: object, *_: object) -> None:
    """A task that returns after its timeout has failed, so its hooks must not commit."""
    if kind is None:
        run.context.raise_if_lost()


class _Block:
    """One call of a hook. It suppresses no error."""

    def __init__(self, hook: Hook, run: HookedRun) -> None:
        self._hook = hook
        self._run = run
        self._manager = as_context_manager(hook(run))
        self.is_async = hasattr(self._manager, "__aenter__")

    def __enter__(self) -> None:
        try:
            self._manager.__enter__()
        except RuntimeError as error:
            self._explain(error)
            raise

    def __exit__(self, *error: object) -> None:
        self._note(error[1])
        self._manager.__exit__(*error)

    async def __aenter__(self) -> None:
        try:
            await self._manager.__aenter__()
        except RuntimeError as error:
            self._explain(error)
            raise

    async def __aexit__(self, *error: object) -> None:
        self._note(error[1])
        await self._manager.__aexit__(*error)

    def _note(self, error: Any) -> None:
        if error is not None:
            # A hook may read `run.error` after its `yield`, to choose between commit and rollback.
            self._run.result = None
            self._run.error = error

    def _explain(self, error: RuntimeError) -> None:
        """The traceback of a generator that has returned does not show it."""
        if isinstance(error.__context__, StopIteration | StopAsyncIteration):
            error.add_note(f"The around_run hook {name_of(self._hook)} must yield once, or raise.")


@cache
def _process_loop() -> asyncio.AbstractEventLoop:
    """One loop for all jobs of a task's process, so that its hooks can pool connections."""
    loop = asyncio.new_event_loop()
    # By the prefix "timeball-", `handlers.threads` tells the threads of this file from a handler's.
    threading.Thread(target=loop.run_forever, name="timeball-hook-loop", daemon=True).start()
    return loop


class _InEventLoop:
    """Holds an async hook open while this thread runs a plain task, which sees its variables.

    Both halves run in one asyncio task, as cancel scopes and the tokens of variables require.
    """

    def __init__(self, block: _Block) -> None:
        self._block = block
        self._opened: Future[Context] = Future()
        self._task_ended: Future[tuple[object, ...]] = Future()
        self._task_ended.set_running_or_notify_cancel()  # a cancelled wait must not cancel it
        self._closed: Future[None] = Future()

    def __enter__(self) -> None:
        # `call_blocking` returns only when the hook has ended, so another thread makes that call. A
        # loop that runs in this thread is about to be blocked, so the hook cannot use it.
        wait = partial(copy_context().run, self._wait, current_loop() is None)
        threading.Thread(target=wait, name="timeball-around-run", daemon=True).start()
        self._tokens = adopt(self._opened.result())

    def __exit__(self, *error: object) -> None:
        for token in self._tokens:
            token.var.reset(token)
        self._task_ended.set_result(error)
        self._closed.result()

    def _wait(self, in_worker_loop: bool) -> None:
        try:
            if CURRENT_JOB.get().proxy_target is None:  # no worker runs in this process
                keeping_open = self._keep_open(self._block)
                asyncio.run_coroutine_threadsafe(keeping_open, _process_loop()).result()
            else:
                # With Django, the hook's queries run in this thread, which ends with the hook.
                with closing_connections():
                    call_blocking(self._keep_open, self._block, in_worker_loop)
        except BaseException as error:  # noqa: BLE001 (the task's thread raises it)
            (self._closed if self._opened.done() else self._opened).set_exception(error)
        else:
            self._closed.set_result(None)

    async def _keep_open(self, block: _Block) -> None:
        async with AsyncExitStack() as if_cancelled:
            await if_cancelled.enter_async_context(block)
            self._opened.set_result(copy_context())
            error = await asyncio.wrap_future(self._task_ended)
            if_cancelled.pop_all()
        await block.__aexit__(*error)
