"""Logic shared by both submitters: when each batch is sent, and recording its outcome.

In steady mode each batch is sent at its planned time, whether or not earlier ones have a response.
In preloaded mode a fixed number of batches is in flight.
"""

import asyncio
import time
from abc import ABC, abstractmethod
from bisect import bisect_left

from timeball.bench.load.generators.control import Control
from timeball.bench.load.plan import Plan
from timeball.bench.load.records import ACKNOWLEDGED, SubmitterRecord

PRELOADING = 8
"""Requests in flight in preloaded mode."""
MIN_SLEEP_S = 0.001
"""The loop's timers have whole milliseconds: it would spin in a shorter sleep."""
BEHIND_NS = 250_000_000
"""A submitter that is less late has not fallen behind. A fleet's last jobs are planned for the very
end of the window, so any wake-up would come too late for them."""


class Submissions(ABC):
    """One submitter's share of the batches. A subclass sends them."""

    def __init__(self, plan: Plan, number: int, start_ms: int, connections: int) -> None:
        self._plan = plan
        self._number = number
        self._start_ms = start_ms
        self._steady = plan.mode == "steady"
        self._capacity = connections if self._steady else min(connections, PRELOADING)
        self._in_flight = 0
        self._freed = asyncio.Event()
        self.record = SubmitterRecord(plan.total)
        self.acknowledged = 0

    @abstractmethod
    def _submit(self, batch: int, numbers: range, dues_ms: list[int], sent_ns: int) -> None:
        """Start sending a batch, and call `_answered` with its response."""

    def _answered(self, numbers: range, outcomes: bytes, sent_ns: int) -> None:
        """Record one outcome for each job of a batch."""
        assert len(outcomes) == len(numbers)
        self.record.latency_ns.append(time.time_ns() - sent_ns)
        self.record.outcomes[numbers.start : numbers.stop] = outcomes
        self.acknowledged += outcomes.count(ACKNOWLEDGED)
        self._in_flight -= 1
        self._freed.set()

    async def submit_all(self) -> None:
        """Send all batches and wait for every response."""
        plan = self._plan
        # Submitters take the batches in turn, so that each has an even load throughout the run.
        for batch in range(self._number, plan.batches, plan.submitters):
            planned_ns = plan.planned_ns(self._start_ms, batch) if self._steady else 0
            while (wait_ns := planned_ns - time.time_ns()) > 0:  # noqa: ASYNC110 - wall clock
                await asyncio.sleep(max(wait_ns / 1e9, MIN_SLEEP_S))
            await self._wait_for_fewer_than(self._capacity)
            sent_ns = time.time_ns()
            # A probe of too high a rate would otherwise go on submitting long after its window.
            is_over = plan.give_up_ms and sent_ns // 1_000_000 >= self._start_ms + plan.give_up_ms
            if is_over and sent_ns - planned_ns >= BEHIND_NS:
                break
            if planned_ns:
                self.record.lateness_ns.append(sent_ns - planned_ns)
            numbers = plan.numbers(batch)
            dues_ms = plan.dues_ms(self._start_ms, numbers)
            # The report uses this to tell the generator's own lag from the cluster's.
            self.record.sent_after_due += bisect_left(dues_ms, -(-sent_ns // 1_000_000))
            self._in_flight += 1
            self._submit(batch, numbers, dues_ms, sent_ns)
        await self._wait_for_fewer_than(1)

    async def _wait_for_fewer_than(self, in_flight: int) -> None:
        while self._in_flight >= in_flight:
            self._freed.clear()
            await self._freed.wait()

    async def run(self, control: Control) -> SubmitterRecord:
        """Submit, wait until the driver says stop, and return the record."""
        self.record.began_ns = time.time_ns()
        sending = asyncio.create_task(self.submit_all())
        stopped = asyncio.create_task(control.stopped(lambda: self.acknowledged))
        try:
            # The driver may say stop before all is sent, if the run has ceased to make progress.
            await asyncio.wait([sending, stopped], return_when=asyncio.FIRST_COMPLETED)
            if sending.done():
                sending.result()
                self.record.ended_ns = time.time_ns()
                control.sent(self.acknowledged)
            await stopped
        finally:
            sending.cancel()
            stopped.cancel()
        return self.record
