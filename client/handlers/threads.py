"""Records the threads that a handler starts, and the work that it gives to a pool.

Python keeps no such record, so `Thread.start` and `ThreadPoolExecutor.submit` are wrapped in a
process that runs handlers. The context variables that the work sees stay those of the pool.
"""

import asyncio
import functools
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, copy_context
from threading import Thread
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary, ref

from timeball.client.durable.base.task_tree import ORIGINS, TICKS
from timeball.client.durable.base.variables import INSIDE, SCOPE
from timeball.client.handlers.context import CURRENT, ExecutionContext, calling_context
from timeball.client.handlers.thread_maskers import pass_masker_to, with_masker
from timeball.client.runtime.running import POOL_THREAD, STARTERS
from timeball.client.transport.scopes import current_loop

PREFIX = "timeball"
"""Starts the name of each of Timeball's context variables."""
HANDLER_THREADS: dict[ExecutionContext, Thread] = {}
"""The threads in which plain handlers are running."""
_STARTED: WeakKeyDictionary[Thread, object] = WeakKeyDictionary()
"""The `identity` of the context whose handler has started each thread."""
_SUBMITTED: WeakValueDictionary[object, WeakSet[Any]] = WeakValueDictionary()
"""By its context's `identity`, the futures of a handler's work. They keep their set alive."""
_lock = threading.Lock()


class PoolWork:
    """One function that a handler has submitted to a pool.

    Attributes:
        submitter: An asyncio task, other work, or a thread.
        scope: The innermost `run.scope` in which it was submitted.
        tick: The value of `TICKS` when it was submitted.
        read_tick: The value of `TICKS` when its error was first taken from its future.
    """

    def __init__(self, context: ExecutionContext) -> None:
        self.context = context
        self.submitter = running_branch()
        self.scope = SCOPE.get()
        self.tick = next(TICKS)
        self.read_tick: int | None = None
        self.has_returned = False

    def lineage(self) -> Iterator[PoolWork]:
        """Yield this work, the work that has submitted it, and so on."""
        work: object = self
        while isinstance(work, PoolWork):
            yield work
            work = work.submitter

    def run(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call the function in the pool's thread."""
        IN_POOL.work = self
        POOL_THREAD.execution = self.context
        try:
            value = function(*args, **kwargs)
        finally:
            IN_POOL.work = None
            POOL_THREAD.execution = None
        self.has_returned = True
        return value


class _InPool(threading.local):
    work: PoolWork | None = None
    """What this thread is running."""
    is_submitting = False


IN_POOL = _InPool()


class _PoolFuture(Future[Any]):
    """Records when the handler learns that its work has raised, or stops waiting for it."""

    work: PoolWork | None
    """None for the work of a checkpoint's function."""
    is_abandoned = False

    def cancel(self) -> bool:
        self.is_abandoned = True
        return super().cancel()

    def result(self, timeout: float | None = None) -> Any:
        self.exception(timeout)
        try:
            return super().result()
        finally:
            del self  # the error's traceback has this frame, which would make a cycle

    def exception(self, timeout: float | None = None) -> BaseException | None:
        self.is_abandoned = True  # this counts only if the wait ends before the work does
        error = super().exception(timeout)
        if error is not None and self.work is not None and self.work.read_tick is None:
            self.work.read_tick = next(TICKS)
        return error

    def _get_snapshot(self) -> Any:
        """From Python 3.15, asyncio reads the outcome with this method instead of `exception`."""
        if self.done() and not self.cancelled():
            self.exception()
        return super()._get_snapshot()  # type: ignore[misc]

    def add_done_callback(self, fn: Callable[[Future[Any]], object]) -> None:
        is_of_asyncio = getattr(fn, "__module__", None) == asyncio.wrap_future.__module__
        if is_of_asyncio and self.work is not None:
            fn = functools.partial(_copy_outcome_later, fn)
        super().add_done_callback(fn)


def _copy_outcome_later(copy: Callable[[Future[Any]], object], future: Future[Any]) -> None:
    """Let asyncio copy an outcome to its own future only after the running task has yielded.

    That copy counts as reading the error. If the work ends quickly, Python copies
    inside `run_in_executor`, so the next work would count as a reaction to the error.
    """
    if (loop := current_loop()) is None:
        copy(future)
    else:
        loop.call_soon(copy, future)


@functools.cache
def observe_threads() -> None:
    """Record the threads and the work of handlers from now on."""
    start = Thread.start
    submit: Callable[..., Any] = ThreadPoolExecutor.submit

    @functools.wraps(submit)
    def submitting(pool: ThreadPoolExecutor, function: Any, /, *args: Any, **kwargs: Any) -> Any:
        if _is_of_interpreters(pool):
            return submit(pool, function, *args, **kwargs)
        function = with_masker(function)
        if (context := calling_context()) is None:
            return submit(pool, function, *args, **kwargs)
        work = None
        # A replay skips a checkpoint's function, so what that function starts is no branch.
        if INSIDE.get() is None:
            work = PoolWork(context)
            function = functools.partial(work.run, function)
        IN_POOL.is_submitting = True
        try:
            future: Any = submit(pool, function, *args, **kwargs)
        finally:
            IN_POOL.is_submitting = False
        if type(future) is Future:  # a pool cannot be told which class to use
            vars(future)["work"] = work
            future.__class__ = _PoolFuture
            with _lock:
                lease = context.identity()
                vars(future)["siblings"] = siblings = _SUBMITTED.setdefault(lease, WeakSet())
                siblings.add(future)
        return future

    @functools.wraps(start)
    def recording(thread: Thread) -> None:
        context = CURRENT.get(None)
        if context is not None and INSIDE.get() is None and not _is_own(thread):
            with _lock:
                if not IN_POOL.is_submitting:  # a pool's work has its own record
                    STARTERS[thread] = _starter_of(context)
                # An async handler's daemon thread is a library's, and must not delay its waits.
                if context in HANDLER_THREADS or not (IN_POOL.is_submitting or thread.daemon):
                    _STARTED[thread] = context.identity()
        if not (IN_POOL.is_submitting or _is_own(thread)):
            pass_masker_to(thread)
        if sys.flags.thread_inherit_context:  # the default of free-threaded builds
            _context_to_inherit().run(start, thread)
        else:
            start(thread)

    Thread.start = recording  # type: ignore[method-assign, assignment]
    ThreadPoolExecutor.submit = submitting  # type: ignore[method-assign, assignment]


def _context_to_inherit() -> Context:
    """Return what a new thread may copy: the application's variables, unless it is a pool's.

    A thread may outlast its job, or serve many. With the job's own variables it would then enqueue
    for the first job's tenant, and stop at that job's cancellation.
    """
    context = Context()
    if not IN_POOL.is_submitting:
        for variable, value in copy_context().items():
            if not variable.name.startswith(PREFIX):
                context.run(variable.set, value)
    return context


def _is_own(thread: Thread) -> bool:
    return thread.name.startswith(("timeball-", "soft-timeout"))


def _starter_of(context: ExecutionContext) -> Callable[[], ExecutionContext | None]:
    """Return an entry of `STARTERS`. The thread may never end, so it keeps no context alive."""
    lease = context.identity()
    branch = running_branch()
    while isinstance(branch, PoolWork):
        branch = branch.submitter
    root = None
    if isinstance(branch, asyncio.Task) and context not in HANDLER_THREADS:
        root = ORIGINS[branch].root if branch in ORIGINS else ref(branch)

    def running() -> ExecutionContext | None:
        if root is None:
            return next((x for x in list(HANDLER_THREADS) if x.identity() is lease), None)
        task = root()
        return None if task is None or task.done() else task.get_context().get(CURRENT)

    return running


def _is_of_interpreters(pool: ThreadPoolExecutor) -> bool:
    """That subclass pickles each function, and `PoolWork` cannot be pickled."""
    return any(each.__name__ == "InterpreterPoolExecutor" for each in type(pool).__mro__)


def running_branch() -> object:
    """Return the caller's asyncio task, or else its `PoolWork`, or else its thread."""
    task = current_loop() and asyncio.current_task()
    return task or IN_POOL.work or threading.current_thread()


def unfinished_futures(context: ExecutionContext) -> list[Any]:
    """Return what a handler has submitted to pools, unless it has ended or was cancelled."""
    if not _SUBMITTED:
        return []
    with _lock:
        if not (futures := _SUBMITTED.get(context.identity())):
            return []
        futures -= {each for each in futures if each.done()}
        return list(futures)


def outlasting_work(context: ExecutionContext, outcome: object) -> list[Future[Any]]:
    """Return the work of an ended handler for which its lease must last. No thread can be stopped.

    After an interruption, or the failure of a job with a concurrency key, that is all of it: the
    retry or the key's next job would run beside it. Otherwise a job with a key waits only for what
    it has begun to wait for, because a library's background work may never end.
    """
    has_key = bool(context.delivery.concurrency_key)
    if context.must_stop or (has_key and isinstance(outcome, Exception)):
        return unfinished_futures(context)
    return [each for each in unfinished_futures(context) if has_key and each.is_abandoned]


def wait_for_outlasting_work(context: ExecutionContext, outcome: object) -> None:
    """Block until `outlasting_work` has ended."""
    while futures := outlasting_work(context, outcome):
        with suppress(CancelledError):
            Future.exception(futures[0])  # the subclass's method would count as the handler's read


def has_busy_threads(context: ExecutionContext) -> bool:
    """Whether a handler has unfinished work in a pool, or a live thread outside one."""
    # A pool's threads are not in `STARTERS`. They stay alive while idle, so only their work
    # counts.
    own = (thread for thread in threads_of(context) if thread in STARTERS)
    has_work = any(each.work is not None for each in unfinished_futures(context))
    return has_work or any(thread.is_alive() for thread in own)


def threads_of(context: ExecutionContext) -> list[Thread]:
    """Return the threads that a handler has started. Timeball's own are left out."""
    if not _STARTED:
        return []
    with _lock:
        started = list(_STARTED.items())
    return [thread for thread, lease in started if lease is context.identity()]
