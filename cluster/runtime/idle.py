"""Slows down the periodic checks of an idle node.

Waking up costs more CPU time than most checks do. So while a node is idle, the checks that wait
through its `IdlePacer` have no timers. They run together every `REST_S`, and as soon as the node
is found busy. Nothing that delivers a job may wait this way.
"""

import asyncio
from collections.abc import Callable

from timeball.cluster.runtime.timers import Handle

REST_S = 5.0
"""A node is idle after this time without work, and then runs its checks this often."""


class _Waiting:
    def __init__(self, callback: Callable[[], None]) -> None:
        self._callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self._callback = None

    def run(self) -> None:
        if self._callback is not None:
            self._callback()


class IdlePacer:
    """The timers of a node's periodic checks. They are ordinary ones unless `note` is called."""

    def __init__(self) -> None:
        self.is_idle = False
        self._progress: int | None = None
        self._rest_until_s = 0.0
        self._waiting: list[_Waiting] = []

    def note(self, progress: int | None, now_s: float) -> None:
        """Run the checks that are due. Call it several times a second.

        `progress` changes with all work, and is None while the node must stay alert.
        """
        # The node passes its applied index. It passes None if it has peers, which must be watched,
        # or if it is not serving.
        is_busy = progress is None or progress != self._progress
        if is_busy or now_s >= self._rest_until_s:
            self.is_idle = not is_busy
            self._progress = progress
            self._rest_until_s = now_s + REST_S
            while self._waiting:
                # They run later, so that a check that waits again does not keep this loop going.
                asyncio.get_running_loop().call_soon(self._waiting.pop().run)

    def call_later(self, period_s: float, callback: Callable[[], None]) -> Handle:
        """Call after `period_s`, or with the other checks if the node is idle."""
        if not self.is_idle:
            return asyncio.get_running_loop().call_later(period_s, callback)
        waiting = _Waiting(callback)
        # Raft's own tick waits here too, which is safe only because a node with peers is never
        # idle.
        self._waiting.append(waiting)
        return waiting

    async def sleep(self, period_s: float) -> None:
        """Wait as long as `call_later` does."""
        due = asyncio.Event()
        timer = self.call_later(period_s, due.set)
        try:
            await due.wait()
        finally:
            timer.cancel()
