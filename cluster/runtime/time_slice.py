"""Limits how long request handlers hold the event loop before they yield."""

# Compiled with mypyc.

import asyncio

SLICE_S = 0.002
"""The most that a heartbeat is delayed, plus the work between two checks of the clock."""
LONG_S = 0.02
"""A slice that has overrun by this much has held a long step, such as decoding a large value."""
_REST_ITERATIONS = 8
"""Nothing follows a long step for this many loop iterations, in which Raft's messages move."""


class TimeSlice:
    """The time that all requests together may use in one loop iteration.

    Many connections may each deliver a batch in the same iteration, so they share one limit. Call
    `await time_slice.begin()` before the work and between its items. A loop over very fast items
    saves that coroutine: it calls `yield_now` only if `time_slice.clock() >= time_slice.ends_s`.
    """

    def __init__(self) -> None:
        """An instance must be used within one event loop."""
        self._active = False
        # There may be no running loop yet. `_join` takes the loop's clock, which tests can replace.
        self.clock = _never
        self.ends_s = 0.0

    async def begin(self) -> None:
        """Join the current slice, or wait for the next one if it is used up."""
        self._join()
        if self.clock() >= self.ends_s:
            await self.yield_now()

    async def wait_for_time(self) -> None:
        """Wait until a slice has time left. Callers proceed in order, as many as fit in a slice.

        With `begin`, all that wait proceed in the next iteration, which suits only small steps.
        """
        while self._active and self.clock() >= self.ends_s:  # noqa: ASYNC110
            await asyncio.sleep(0)
        self._join()

    async def yield_now(self) -> None:
        """Let other work run, and continue in a later loop iteration."""
        await asyncio.sleep(0)
        while self._active and self.clock() >= self.ends_s + LONG_S:  # noqa: ASYNC110
            await asyncio.sleep(0)
        self._join()

    def _join(self) -> None:
        if not self._active:
            self._active = True
            loop = asyncio.get_running_loop()
            self.clock = loop.time
            self.ends_s = loop.time() + SLICE_S
            # A loop has no hook for the end of an iteration, but this callback runs in the next
            # one.
            loop.call_soon(self._end, _REST_ITERATIONS)

    def _end(self, rest: int) -> None:
        # After a long step, the slice stays used up for several iterations, because a Raft message
        # needs more than one to be read, synced and answered.
        if rest and self.clock() >= self.ends_s + LONG_S:
            asyncio.get_running_loop().call_soon(self._end, rest - 1)
        else:
            self._active = False


def _never() -> float:
    raise AssertionError("begin comes first")
