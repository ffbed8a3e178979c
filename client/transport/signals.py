"""Wakes one waiting caller, whether it is a task of an event loop or a thread."""

import asyncio
import sys
import threading
from importlib import import_module
from typing import Protocol

from timeball.client.runtime.running import SLICE_S, periodic_check


class Signal(Protocol):
    """Wakes one waiting caller."""

    def set(self) -> None:
        """End the current wait, or else the next one."""

    async def wait(self, seconds: float) -> bool:
        """Wait for `set`, and reset the signal. Return False if the time is up instead."""


class LoopSignal:
    """The `Signal` of a task."""

    def __init__(self) -> None:
        self._is_set = False
        self._woken: asyncio.Future[None] | None = None

    def set(self) -> None:
        self._is_set = True
        self._wake()

    async def wait(self, seconds: float) -> bool:
        if not self._is_set:
            loop = asyncio.get_running_loop()
            self._woken = loop.create_future()
            timer = loop.call_later(seconds, self._wake)
            try:
                await self._woken
            finally:
                timer.cancel()
        was_set = self._is_set
        self._is_set = False
        return was_set

    def _wake(self) -> None:
        woken = self._woken
        # The loop of an abandoned wait may be closed, and `set_result` would then raise.
        if woken is not None and not woken.done() and not woken.get_loop().is_closed():
            woken.set_result(None)


class ThreadSignal:
    """The `Signal` of a thread. It blocks, and never suspends; see `SyncClient`."""

    def __init__(self) -> None:
        # gevent may have patched sockets but not threads. A real lock would stop all greenlets.
        monkey = sys.modules.get("gevent.monkey")
        is_green = monkey is not None and monkey.is_module_patched("socket")
        self._event: threading.Event = (
            import_module("gevent.event") if is_green else threading
        ).Event()

    def set(self) -> None:
        self._event.set()

    async def wait(self, seconds: float) -> bool:
        return self.block(seconds)

    def block(self, seconds: float) -> bool:
        """Like `wait`, for a caller that is no coroutine."""
        # The wait is cut into slices if a watch must run meanwhile, or if this system handles
        # Ctrl-C only between two waits.
        if (check := periodic_check()) is not None:
            while seconds > SLICE_S and not self._event.wait(SLICE_S):
                seconds -= SLICE_S
                check()
        if was_set := self._event.wait(min(seconds, threading.TIMEOUT_MAX)):
            self._event.clear()
        return was_set
