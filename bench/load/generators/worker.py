"""The raw worker process.

It keeps several claims waiting. A delivery is timestamped once its response is decoded, which is
when a handler could start. Completions are sent in batches, several at a time.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterable

import msgspec

from timeball.bench.load.generators.control import Control
from timeball.bench.load.generators.http_client import (
    BUSY,
    MINIMAL,
    LeaderConnection,
    Leaders,
    count_retries,
    watching,
)
from timeball.bench.load.plan import NUMBER_DIGITS, Plan
from timeball.bench.load.records import Delivered, WorkerRecord
from timeball.client.messages import Claim, ReportVerdict

OK = 200
REQUEST_DIGITS = 10
BUSY_PAUSE_S = 0.05
"""Delay before retrying a request that was rejected for overload."""
FINISH_S = 10.0
"""How long the last completions may take after the stop signal."""


class _Claimed(msgspec.Struct, frozen=True, gc=False):
    executions: list[Delivered]


class Success(msgspec.Struct, frozen=True, gc=False):
    """The least that reports a success."""

    execution_id: str
    token: int


class _Successes(msgspec.Struct, frozen=True, gc=False):
    items: list[Success]


class _NotAccepted(msgspec.Struct, frozen=True, gc=False):
    place: int
    verdict: ReportVerdict


class Reports(msgspec.Struct, frozen=True, gc=False):
    """The minimal response to reports."""

    results: list[_NotAccepted]


_encoder = msgspec.msgpack.Encoder()
_claimed = msgspec.msgpack.Decoder(_Claimed)
_reports = msgspec.msgpack.Decoder(Reports)


class LoadWorker:
    """Claims, stamps and completes; from callback to callback, with no task of its own."""

    def __init__(
        self,
        plan: Plan,
        number: int,
        reporters: Iterable[LeaderConnection],
        call_later: Callable[[float, Callable[[], None]], object],
    ) -> None:
        self._plan = plan
        self._name = f"{plan.name}-w{number}"
        # This is an argument so that tests and `make cost` can drive the class without real timers.
        self._call_later = call_later
        claim = Claim(
            queue=plan.queue,
            worker=self._name,
            max_executions=plan.executions_per_claim,
            wait_ms=plan.wait_ms,
            lease_ms=plan.lease_ms,
            request_id=f"{self._name}-{0:0{REQUEST_DIGITS}d}",
        )
        fields = msgspec.to_builtins(claim)  # without the fields that are unset
        fields["request_id"] = fields.pop("request_id")  # now the last
        self._claim_head = _encoder.encode(fields)[:-REQUEST_DIGITS]
        """A claim up to the number that ends its request id."""
        self.log = WorkerRecord()
        self._arrived: list[Delivered] = []
        """Timestamped deliveries that are not recorded yet. Recording in batches is cheaper."""
        self._numbers: list[int] = []
        self._successes: list[Success] = []
        """Completions that are not reported yet. Their numbers are kept alongside."""
        self._gathering = False
        self._free = list(reporters)
        self._reporters = len(self._free)
        self._stopping = False
        self._finished = asyncio.Event()

    def poll(self, line: LeaderConnection) -> None:
        """Claim repeatedly on this connection until `finish`."""

        def claim() -> None:
            if self._stopping:
                return
            self.log.claims += 1
            # Each claim needs a new request id: a repeated one would get the same leases again.
            line.post(b"/v1/claims", b"%b%010d" % (self._claim_head, self.log.claims), answered)

        def answered(status: int, body: bytes) -> None:
            if status == OK:
                executions = _claimed.decode(body).executions
                if executions:
                    self._deliver(executions)
                claim()
            else:
                assert status in BUSY, f"claim: {status} {body[:500]!r}"
                self._call_later(BUSY_PAUSE_S, claim)

        claim()

    async def finish(self) -> None:
        """Claim no more, and wait until everything that was delivered is completed."""
        self._stopping = True
        self._check_finished()
        try:
            await self._finished.wait()
        finally:
            # A timeout may cancel the wait, and the record must still have every delivery.
            self._record_deliveries()

    def _deliver(self, executions: list[Delivered]) -> None:
        self.log.arrived(time.time_ns(), len(executions))
        self._arrived += executions
        if not self._gathering:
            self._gathering = True
            self._call_later(self._plan.gather_ms / 1000, self._report)

    def _record_deliveries(self) -> None:
        executions = self._arrived
        self._arrived = []
        numbers = [int(execution.payload[:NUMBER_DIGITS]) for execution in executions]
        self.log.delivered(numbers, executions)
        self._numbers += numbers
        self._successes += [Success(e.execution_id, e.token) for e in executions]

    def _report(self) -> None:
        """Send gathered completions on the free reporters. Busy ones continue when they finish."""
        self._record_deliveries()
        limit = self._plan.completions_per_post
        self._gathering = False
        while self._successes and self._free:
            body = _encoder.encode(_Successes(self._successes[:limit]))
            self._complete(self._free.pop(), self._numbers[:limit], body)
            del self._numbers[:limit], self._successes[:limit]
        # While this stays true, `_deliver` sets no timer: the next free reporter sends the rest.
        self._gathering = bool(self._successes)

    def _complete(self, line: LeaderConnection, numbers: list[int], body: bytes) -> None:
        def answered(status: int, answer: bytes) -> None:
            if status != OK:
                assert status in BUSY, f"complete: {status} {answer[:500]!r}"
                self._call_later(BUSY_PAUSE_S, lambda: self._complete(line, numbers, body))
                return
            # With `MINIMAL`, the response lists only the reports that were not accepted.
            others = {each.place: each.verdict for each in _reports.decode(answer).results}
            self.log.reported(numbers, others)
            self._free.append(line)
            # All reporters were busy, so completions may be waiting that no timer will send.
            if len(self._free) == 1 and self._gathering:
                self._report()
            self._check_finished()

        self.log.reports += 1
        line.post(b"/v1/executions/complete", body, answered, MINIMAL)

    def _check_finished(self) -> None:
        unreported = self._arrived or self._successes
        if self._stopping and not unreported and len(self._free) == self._reporters:
            self._finished.set()


async def work(plan: Plan, number: int, control: Control) -> None:
    """Work from the driver's start signal to its stop signal."""
    leaders = Leaders(plan.urls)
    # A claim occupies its connection while it waits, so completions have their own.
    pollers = [LeaderConnection(leaders) for _ in range(plan.pollers)]
    reporters = [LeaderConnection(leaders) for _ in range(plan.reporters)]
    lines = [*pollers, *reporters]
    async with watching(lines):
        for line in lines:
            await line.connect()
        worker = LoadWorker(plan, number, reporters, asyncio.get_running_loop().call_later)
        await control.ready()
        for line in pollers:
            worker.poll(line)
        await control.stopped(lambda: worker.log.settled)
        with contextlib.suppress(TimeoutError):  # the accounting reports what is missing
            async with asyncio.timeout(FINISH_S):
                await worker.finish()
    count_retries(worker.log, lines)
    control.done(worker.log)
