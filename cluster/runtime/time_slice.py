"""Sharing the node's one loop: long work for requests lets everything else run in between."""

# Compiled with mypyc.

from __future__ import annotations

import asyncio

SLICE_S = 0.002
"""A heartbeat is late by at most this, and what is done between two looks at the clock."""


class TimeSlice:
    """What all requests together take of the loop before they let others run.

    Many connections may bring a batch each in one turn of the loop, so they share one bound.
    `await turns.begin()` before the work, and look after each item of it that may take long, and
    after a few that do not: `if turns.clock() >= turns.ends_s: await turns.yield_now()`.
    """

    __slots__ = ("_active", "clock", "ends_s")

    def __init__(self) -> None:
        """To be used within one loop."""
        self._active = False
        self.clock = _never
        self.ends_s = 0.0

    async def begin(self) -> None:
        """Take part in this turn of the loop, or in the next one if this one is over."""
        self._join()
        if self.clock() >= self.ends_s:
            await self.yield_now()

    async def yield_now(self) -> None:
        """Let others run, and go on in a later turn."""
        await asyncio.sleep(0)
        self._join()

    def _join(self) -> None:
        if not self._active:
            self._active = True
            loop = asyncio.get_running_loop()
            self.clock = loop.time
            self.ends_s = loop.time() + SLICE_S
            loop.call_soon(self._end)

    def _end(self) -> None:
        self._active = False


def _never() -> float:
    raise AssertionError("begin comes first")
