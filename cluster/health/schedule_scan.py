"""Reads all recurring jobs without delaying the node's other work."""

import asyncio
from collections.abc import Iterable
from typing import Final, Self

from timeball.cluster.runtime.time_slice import SLICE_S
from timeball.cluster.state.indexes.listings import listing_key
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.queries import StateReader

HEALTH_US: Final = 20
"""About how long it takes to judge one schedule."""
MAX_SCAN_S = 6.0
"""After this time a summary reports what it has, because clients wait for ten seconds."""
_SLICE_US: Final = 100
"""A delivery takes about ten loop iterations, and each may have to wait for one slice."""
_CHUNK: Final = 200


class ScheduleScan:
    """One pass over the schedules by name. Its user adds the cost of its own work to `spent_us`."""

    def __init__(self, state: StateReader, after: str = "") -> None:
        """The scan begins after this `listing_key`. The state may change between any two jobs."""
        self._state = state
        self._after = after
        self._jobs: list[Job] = []
        self._slice_us = _SLICE_US
        self._clock = asyncio.get_running_loop().time
        self.spent_us = 0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Job:
        while True:
            # Costs are estimates, so that no job needs a read of the clock.
            self.spent_us += 2
            if self.spent_us >= self._slice_us:
                await self._yield_now()
            if not self._jobs:
                # The scan resumes by key, because an iterator would not survive changes of the
                # index.
                self._jobs = self._state.recurring.after(self._after, _CHUNK)[::-1]
                if not self._jobs:
                    raise StopAsyncIteration
                self._after = listing_key(self._jobs[0])
            # The schedule may have ended since its chunk was read.
            if not (job := self._jobs.pop()).timetable_ended:
                return job

    async def run(self, steps: Iterable[int]) -> None:
        """Run a calculation that yields the microseconds of its steps."""
        for cost_us in steps:
            self.spent_us += cost_us
            if self.spent_us >= self._slice_us:
                await self._yield_now()

    async def _yield_now(self) -> None:
        """On a busy node the slices grow with the loop's iterations, so that the scan ends."""
        self.spent_us = 0
        left_s = self._clock()
        await asyncio.sleep(0)
        self._slice_us = max(int(min((self._clock() - left_s) / 4, SLICE_S) * 1e6), _SLICE_US)
