"""Runs blocking code in simulated time. This module stands in for `threading`.

A simulated thread is a greenlet, which a task of its process drives. It runs until it blocks, and
the task then waits in its place. So it stops and dies with its process, and a run stays repeatable.
"""

import asyncio
import contextlib
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from greenlet import getcurrent, greenlet

Lock = threading.Lock
"""The product never blocks while it holds one of these."""


async def in_thread(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function that may `block`, and return its result."""
    thread = greenlet(function)
    step = thread.switch(*arguments)
    while not thread.dead:
        try:
            result = await step
        except BaseException as error:  # noqa: BLE001 — the thread gets it
            step = thread.throw(error)
        else:
            step = thread.switch(result)
    return step


def block(awaitable: Awaitable[Any]) -> Any:
    """Wait for a result, in a simulated thread."""
    return getcurrent().parent.switch(awaitable)


def sleep(seconds: float) -> None:
    block(asyncio.sleep(seconds))


class Thread:
    """A thread of the running process. What it raises is a failure of the run."""

    def __init__(self, target: Callable[[], object], **_: object) -> None:
        self._target = target
        self._ended = Event()

    def start(self) -> None:
        asyncio.get_running_loop().current.start(self._run())

    async def _run(self) -> None:
        await in_thread(self._target)
        self._ended.set()

    def join(self, timeout_s: float | None = None) -> None:
        self._ended.wait(timeout_s)


class Event(asyncio.Event):
    """Its `wait` blocks."""

    def wait(self, timeout_s: float | None = None) -> bool:
        if not self.is_set():
            block(self._wait(timeout_s))
        return self.is_set()

    async def _wait(self, timeout_s: float | None) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await super().wait()


class RLock:
    """No simulated thread takes it twice: only a signal handler would."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    def __enter__(self) -> None:
        block(self._lock.acquire())

    def __exit__(self, *_: object) -> None:
        self._lock.release()
