"""Lets any thread or event loop make calls in the event loop of a test's cluster."""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent import futures
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from functools import partial
from typing import Any

from timeball.client.hooks.registry import in_new_thread, run_in_new_loop
from timeball.client.testing.virtual_time import (
    OTHER_LOOP,
    TimeStood,
    finish_queries,
    real_s,
    start_from_thread,
)
from timeball.client.transport.scopes import current_loop

_POLL_S = 0.005
_MIN_TIMEOUT_S = 5.0
_BLOCKS_TASK_LOOP: ContextVar[bool] = ContextVar("timeball_blocks_task_loop", default=False)
_WOULD_BLOCK = (
    "a blocking call would stop the event loop that runs the virtual cluster: await the async "
    "form (aenqueue, an ending's aresult, Client), wrap the code in asyncio.to_thread, or use "
    "ImmediateCluster"
)


async def in_other_loop[T](loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    """Await `work` in `loop`, which may be the running one."""
    if current_loop() is loop:
        return await work
    if not loop.is_running():
        work.close()
        raise RuntimeError(OTHER_LOOP)
    return await asyncio.wrap_future(start_from_thread(work, loop))


def responds(loop: asyncio.AbstractEventLoop, timeout_s: float) -> bool:
    """Wait for the test's loop to run. It never does if the test is joining this thread."""
    responded = threading.Event()
    loop.call_soon_threadsafe(responded.set)
    return responded.wait(max(timeout_s, _MIN_TIMEOUT_S))


def wait_for_other_loop[T](
    loop: asyncio.AbstractEventLoop, timeout_s: float, work: Coroutine[Any, Any, T]
) -> T:
    """Block until `work` has run in `loop`. Raises RuntimeError if that would be a deadlock."""
    if current_loop() is not loop and responds(loop, timeout_s):
        return start_from_thread(work, loop).result()
    work.close()
    raise RuntimeError(_WOULD_BLOCK)


class SteppedLoop:
    """An event loop without a thread: it runs only during calls, in a thread that makes one."""

    def __init__(
        self, factory: Callable[[], asyncio.AbstractEventLoop] = asyncio.SelectorEventLoop
    ) -> None:
        self._runner = asyncio.Runner(loop_factory=factory)
        self._driving = threading.Lock()

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        return self._runner.get_loop()

    def run[T](self, work: Coroutine[Any, Any, T], *, may_drive: bool = True) -> T:
        """Run a coroutine. Without `may_drive`, wait until another thread runs the loop."""
        if (running := current_loop()) is not None:
            if running is self.loop:
                work.close()
                raise RuntimeError(_WOULD_BLOCK)
            # asyncio refuses to run a loop in a thread in which another is running.
            return in_new_thread(partial(self.run, work, may_drive=may_drive))
        if may_drive and self._driving.acquire(blocking=False):
            return self._drive(work)
        future = start_from_thread(work, self.loop)
        # The other thread leaves the loop when its own call ends, which may be before this one.
        while may_drive and not futures.wait([future], _POLL_S).done:
            if self._driving.acquire(blocking=False):  # the other thread's call has ended
                return self._drive(_result_of(future))
        return future.result()

    def close(self) -> None:
        """Cancel what is left, and close the loop."""
        if current_loop() is None:
            self._runner.close()
        else:
            in_new_thread(self._runner.close)

    def _context(self) -> Context | None:
        """Return the context variables for a call. By default, all calls share theirs."""
        return None

    def _drive[T](self, work: Coroutine[Any, Any, T]) -> T:
        try:
            result = self._runner.run(work, context=self._context())
            # The next call may drive the loop from another thread, where no open query can resume.
            finish_queries(self._runner)
            return result
        except TimeStood:  # it comes from the loop, which leaves the call pending
            for task in asyncio.all_tasks(self.loop):
                if task.get_coro() is work:
                    task.cancel()
            raise
        except RuntimeError:
            work.close()  # the loop is closed, so it never started
            raise
        finally:
            self._driving.release()


class TaskLoop(SteppedLoop):
    """Runs the async code of an inline cluster's jobs, so that they can share connections."""

    def __init__(self) -> None:
        super().__init__(asyncio.new_event_loop)
        if isinstance(loop := self.loop, asyncio.BaseEventLoop):
            vars(loop)["time"] = real_s  # under freezegun, a sleep would never end

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine. It gets a new loop only if a task blocks this one to wait for it."""
        with self.blocking_call():
            if _BLOCKS_TASK_LOOP.get() or not self._responds():
                return run_in_new_loop(work)
            return self.run(work)

    @contextmanager
    def blocking_call(self) -> Iterator[None]:
        """If a task of this loop makes the call, note that for the threads that it waits for."""
        outer = _BLOCKS_TASK_LOOP.set(_BLOCKS_TASK_LOOP.get() or current_loop() is self.loop)
        try:
            yield
        finally:
            _BLOCKS_TASK_LOOP.reset(outer)

    def _responds(self) -> bool:
        """A task may be joining this thread."""
        responded = threading.Event()
        until_s = real_s() + _MIN_TIMEOUT_S
        self.loop.call_soon_threadsafe(responded.set)
        while self.loop.is_running() and not responded.wait(_POLL_S):
            if real_s() > until_s:
                return False
        return True

    def _context(self) -> Context:
        # Each job needs its caller's variables, and must leave none for the next job.
        return copy_context()


async def _result_of[T](future: futures.Future[T]) -> T:
    return await asyncio.wrap_future(future)
