"""Lets any thread or event loop make calls in the event loop of a test's cluster."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from concurrent import futures
from functools import partial
from typing import Any, TypeVar

from timeball.client.hooks.registry import in_new_thread
from timeball.client.testing.virtual_time import OTHER_LOOP, TimeStood, start_from_thread
from timeball.client.transport.scopes import current_loop

T = TypeVar("T")

_POLL_S = 0.005
_MIN_TIMEOUT_S = 5.0
_WOULD_BLOCK = (
    "a blocking call would stop the event loop that runs the virtual cluster: await the async "
    "form (aenqueue, Client), wrap the code in asyncio.to_thread, or use ImmediateCluster"
)


async def in_other_loop(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, T]) -> T:
    """Await `work` in `loop`, which may be the running one."""
    if current_loop() is loop:
        return await work
    if not loop.is_running():
        work.close()
        raise RuntimeError(OTHER_LOOP)
    return await asyncio.wrap_future(start_from_thread(work, loop))


def wait_for_other_loop(
    loop: asyncio.AbstractEventLoop, timeout_s: float, work: Coroutine[Any, Any, T]
) -> T:
    """Block until `work` has run in `loop`. Raises RuntimeError if that would be a deadlock."""
    if current_loop() is not loop:
        responded = threading.Event()
        loop.call_soon_threadsafe(responded.set)
        if responded.wait(max(timeout_s, _MIN_TIMEOUT_S)):  # the test may be joining this thread
            return start_from_thread(work, loop).result()
    work.close()
    raise RuntimeError(_WOULD_BLOCK)


class SteppedLoop:
    """An event loop without a thread: it runs only during calls, in a thread that makes one."""

    def __init__(self) -> None:
        self._runner = asyncio.Runner(loop_factory=asyncio.SelectorEventLoop)
        self._driving = threading.Lock()

    @property
    def loop(self) -> asyncio.AbstractEventLoop:
        return self._runner.get_loop()

    def run(self, work: Coroutine[Any, Any, T], *, may_drive: bool = True) -> T:
        """Run a coroutine. Without `may_drive`, wait until another thread runs the loop."""
        if (running := current_loop()) is not None:
            if running is self.loop:
                work.close()
                raise RuntimeError(_WOULD_BLOCK)
            return in_new_thread(partial(self.run, work, may_drive=may_drive))
        if may_drive and self._driving.acquire(blocking=False):
            return self._drive(work)
        future = start_from_thread(work, self.loop)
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

    def _drive(self, work: Coroutine[Any, Any, T]) -> T:
        try:
            return self._runner.run(work)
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


async def _result_of(future: futures.Future[T]) -> T:
    return await asyncio.wrap_future(future)
