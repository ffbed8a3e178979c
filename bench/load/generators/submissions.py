"""Logic shared by both submitters: when each batch is sent, and recording its outcome.

In steady mode each batch is sent at its planned time, whether or not earlier ones have a response.
In preloaded mode a fixed number of batches is in flight.
"""

from __future__ import annotations

import asyncio
import time
from abc import ABC, abstractmethod
from array import array
from bisect import bisect_left
from collections.abc import Sequence
from pathlib import Path

from timeball.bench.load.generators.control import Control
from timeball.bench.load.plan import Plan
from timeball.bench.load.records import ACKNOWLEDGED, SubmitterRecord, write_record

PRELOADING = 8
"""Requests in flight in preloaded mode."""
MIN_SLEEP_S = 0.001
"""The loop's timers have whole milliseconds: it would spin in a shorter sleep."""
MAX_US = 0xFFFF_FFFF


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
        self._outcomes = bytearray(plan.total)
        self._lateness_ns: array[int] = array("q")
        self._latency_ns: array[int] = array("q")
        self._sent_after_due = 0
        self.acknowledged = 0

    @abstractmethod
    def _submit(self, batch: int, numbers: range, dues_ms: list[int], sent_ns: int) -> None:
        """Start sending a batch, and call `_answered` with its response."""

    def _retries(self) -> tuple[int | None, int | None]:
        """Return the number of repeated requests and of internal errors; None if unknown."""
        return None, None

    def _answered(self, numbers: range, outcomes: bytes, sent_ns: int) -> None:
        """Record one outcome for each job of a batch."""
        assert len(outcomes) == len(numbers)
        self._latency_ns.append(time.time_ns() - sent_ns)
        self._outcomes[numbers.start : numbers.stop] = outcomes
        self.acknowledged += outcomes.count(ACKNOWLEDGED)
        self._in_flight -= 1
        self._freed.set()

    async def submit_all(self) -> None:
        """Send all batches and wait for every response."""
        plan = self._plan
        for batch in range(self._number, plan.batches, plan.submitters):
            planned_ns = plan.planned_ns(self._start_ms, batch) if self._steady else 0
            while (wait_ns := planned_ns - time.time_ns()) > 0:  # noqa: ASYNC110 - wall clock
                await asyncio.sleep(max(wait_ns / 1e9, MIN_SLEEP_S))
            await self._wait_for_fewer_than(self._capacity)
            sent_ns = time.time_ns()
            if plan.give_up_ms and sent_ns // 1_000_000 >= self._start_ms + plan.give_up_ms:
                break
            if planned_ns:
                self._lateness_ns.append(sent_ns - planned_ns)
            numbers = plan.numbers(batch)
            dues_ms = plan.dues_ms(self._start_ms, numbers)
            self._sent_after_due += bisect_left(dues_ms, -(-sent_ns // 1_000_000))
            self._in_flight += 1
            self._submit(batch, numbers, dues_ms, sent_ns)
        await self._wait_for_fewer_than(1)

    async def _wait_for_fewer_than(self, in_flight: int) -> None:
        while self._in_flight >= in_flight:
            self._freed.clear()
            await self._freed.wait()

    async def run(self, control: Control) -> None:
        """Submit, wait until the driver says stop, and write the record."""
        began_ns = time.time_ns()
        ended_ns = 0
        sending = asyncio.create_task(self.submit_all())
        reporting = asyncio.create_task(control.report(lambda: self.acknowledged))
        stopped = asyncio.create_task(control.stopped())
        try:
            await asyncio.wait([sending, stopped], return_when=asyncio.FIRST_COMPLETED)
            if sending.done():
                sending.result()
                ended_ns = time.time_ns()
                control.sent(self.acknowledged)
            await stopped
        finally:
            for task in (sending, reporting, stopped):
                task.cancel()
        path = Path(self._plan.directory) / f"submitter-{self._number}.record"
        write_record(path, self.record(began_ns, ended_ns))
        control.done(self.acknowledged)

    def record(self, began_ns: int, ended_ns: int) -> SubmitterRecord:
        """Return the record; `ended_ns` is 0 if the submitter was stopped before its end."""
        repeats, internal_errors = self._retries()
        return SubmitterRecord(
            outcomes=bytes(self._outcomes),
            lateness_us=_in_us(self._lateness_ns),
            latency_us=_in_us(self._latency_ns),
            sent_after_due=self._sent_after_due,
            began_ns=began_ns,
            ended_ns=ended_ns,
            repeats=repeats,
            internal_errors=internal_errors,
        )


def _in_us(spans_ns: Sequence[int]) -> bytes:
    return array("I", [min(max(0, span_ns // 1000), MAX_US) for span_ns in spans_ns]).tobytes()
