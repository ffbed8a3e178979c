"""The running execution, for the layers below handlers, which cannot import its class.

Nothing can wake a thread that is blocked. So a blocking call that a task makes waits in short
slices, and asks its `Watch` between them whether the task should stop.
"""

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent import futures
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from timeball._system import interrupts


class RunningExecution(Protocol):
    """What the lowest layers use of an `ExecutionContext`. `api.running_job` describes more."""

    must_stop: bool
    task_call: tuple[Any, Mapping[str, Any]] | None

    def log_fields(self) -> dict[str, object]: ...
    def raise_if_cancelled(self) -> None: ...


EXECUTION: ContextVar[RunningExecution | None] = ContextVar("timeball_execution")
"""The same variable as `handlers.context.CURRENT`."""
SOFT_TIMEOUT: ContextVar[Callable[[], None]] = ContextVar("timeball_soft_timeout_check")
"""Raises `SoftTimeout` if that of the running task is due."""

IN_HOOKS_NOTE = "in hooks"
"""Whether hooks or middleware are running, and not the task."""
BATCH_NOTE = "batch"
"""In the notes of a context, the contexts of the jobs that share its call."""

SLICE_S = 0.05
GRACE_S = 2.0
"""How long a call of an interrupted task may block. The worker waits longer for the task."""


class _PoolThread(threading.local):
    execution: RunningExecution | None = None


POOL_THREAD = _PoolThread()
"""Has the execution whose work this thread of a pool is running, if any."""
STARTERS: WeakKeyDictionary[threading.Thread, Callable[[], RunningExecution | None]] = (
    WeakKeyDictionary()
)
"""For a thread that a handler has started, returns that execution; None once it has ended."""


def calling_execution() -> RunningExecution | None:
    """Return the running execution, or else the one that has given this thread work, or None."""
    # A pool's thread does not inherit the context variables of the code that submits to it.
    return EXECUTION.get(None) or POOL_THREAD.execution


def is_in_thread_of_task() -> bool:
    """Whether a task has started this thread, or has given it its current work."""
    return calling_execution() is not None or threading.current_thread() in STARTERS


class Watch:
    """Ends one blocking call of a task that has been interrupted.

    A wait for another job ends at once. A request gets `GRACE_S`, so that its outcome is usually
    known. So does any call that begins after the interruption, because it is part of the clean-up.
    """

    def __init__(self, execution: RunningExecution, is_wait: bool) -> None:
        self.execution = execution
        self.is_wait = is_wait
        self._until_s = time.monotonic() + GRACE_S if execution.must_stop else None

    def check(self) -> None:
        """Raise `ExecutionCancelled`, `LeaseLost` or `SoftTimeout` if the call must end."""
        if self.execution.must_stop:
            if self._until_s is None:
                self._until_s = time.monotonic() + (0 if self.is_wait else GRACE_S)
            if time.monotonic() >= self._until_s:
                self.execution.raise_if_cancelled()
        elif self.is_wait and (raise_if_due := SOFT_TIMEOUT.get(None)) is not None:
            raise_if_due()


WATCH: ContextVar[Watch | None] = ContextVar("timeball_watch", default=None)
"""That of the blocking call in progress, if a task has made it."""


def watch_for_call(*, is_wait: bool) -> Watch | None:
    """Return the watch of a call that begins now. A call inside another shares the outer one's."""
    if (execution := EXECUTION.get(None)) is None:
        return None
    outer = WATCH.get()
    # A new watch would restart the grace period at each inner call.
    return outer if outer and outer.execution is execution else Watch(execution, is_wait)


@contextmanager
def watching(watch: Watch | None) -> Iterator[None]:
    """Check a watch, and apply it to the block."""
    if watch is not None:
        watch.check()
    previous = WATCH.set(watch)
    try:
        yield
    finally:
        WATCH.reset(previous)


def periodic_check() -> Callable[[], None] | None:
    """Return what a blocking wait calls every `SLICE_S`, or None if it need not wake up."""
    if (watch := WATCH.get()) is not None:
        return watch.check
    if interrupts.must_poll():
        return lambda: None  # Python handles Ctrl-C between two waits
    return None


def result_of[T](future: futures.Future[T], *, may_cancel: bool = False) -> T:
    """Wait for a future. With `may_cancel`, a wait for another job that is given up cancels it."""
    if (check := periodic_check()) is not None:
        try:
            # `futures.wait` does not count a cancelled future as done until its executor has
            # noticed.
            while not futures.wait([future], SLICE_S).done and not future.cancelled():
                check()
        finally:
            if may_cancel and (watch := WATCH.get()) is not None and watch.is_wait:
                future.cancel()
    return future.result()


def sleep(seconds: float, pause: Callable[[float], None] | None = None) -> None:
    """Sleep, by default with `time.sleep`."""
    pause = pause or time.sleep
    if (watch := WATCH.get()) is not None:
        while seconds > SLICE_S:
            pause(SLICE_S)
            seconds -= SLICE_S
            watch.check()
    pause(seconds)
    if watch is not None:
        watch.check()
