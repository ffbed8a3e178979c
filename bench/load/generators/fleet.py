"""A process that imitates many Python workers of one app, whose jobs take some time.

Real workers would need far more CPU time than the leader does. Each imitation claims and reports by
the rules of `client/worker/`, for jobs that are neither prefetched nor long enough for a heartbeat.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Callable
from functools import partial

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
from timeball.bench.load.generators.worker import BUSY_PAUSE_S, FINISH_S, OK, Reports, Success
from timeball.bench.load.plan import APP, Fleet, Plan, read_payload
from timeball.bench.load.records import Delivered, WorkerRecord
from timeball.client.transport.flow import DIRECT_WAIT_MS
from timeball.client.worker.fetcher import FEW_OPEN_CLAIMS, MAX_OPEN_CLAIMS, MIN_CLAIM_SIZE
from timeball.client.worker.gathering import HOLD_S, rest_after
from timeball.cluster.runtime.resources import raise_open_files_limit

# Without `share=1`, the first claim in line would take all the jobs that it can.
_PREFERENCES = b"Prefer: lease=reserved, share=1, apps=%b\r\n" % APP.encode()
_GATHER_S = 0.002
_CONNECTIONS = 2 * FEW_OPEN_CLAIMS
"""How many are opened for each imitation before the load."""
_COMMIT_S = 0.007
"""What a real worker would measure as the time of a commit."""


class _Call(msgspec.Struct, frozen=True, gc=False):
    args: dict[str, str]


class _Delivered(Delivered, frozen=True, gc=False):
    payload: _Call  # type: ignore[assignment]


class _Claimed(msgspec.Struct, frozen=True, gc=False):
    executions: list[_Delivered]
    crowded: bool = False
    others_wait: bool = False


_encode = msgspec.msgpack.Encoder().encode
_decode_claimed = msgspec.msgpack.Decoder(_Claimed).decode
_decode_reports = msgspec.msgpack.Decoder(Reports).decode


class FleetWorker:
    """One imitation. It runs from callback to callback, and `connect` gives it a connection."""

    def __init__(
        self, plan: Plan, name: str, log: WorkerRecord, connect: Callable[[], LeaderConnection]
    ) -> None:
        assert plan.fleet is not None
        self._plan = plan
        self._fleet: Fleet = plan.fleet
        self._name = name
        self._log = log
        self._connect = connect
        self._loop = asyncio.get_running_loop()
        self._random = random.Random(name)
        self._tasks = msgspec.Raw(_encode(self._fleet.task_names))
        self._idle: list[LeaderConnection] = []
        self._free_slots = self._fleet.slots
        """The slots that have no job, and that no open claim is for."""
        self._open_claims = 0
        self._max_open = 1
        self._is_busy = False
        self._is_crowded = False
        self._rested_s = 0.0
        self._ended: list[tuple[int, Success]] = []
        self._is_reporting = False
        self.held = 0
        """The jobs whose reports are not acknowledged."""

    def claim(self) -> None:
        """Open claims for the free slots."""
        part = max(-(-self._fleet.slots // self._max_open), MIN_CLAIM_SIZE)
        while self._open_claims < self._max_open:
            size = min(part, self._free_slots)
            # While another claim is open, a small one is not worth its request.
            if size < (part // 2 if self._open_claims else 1):
                return
            self._open_claims += 1
            self._free_slots -= size
            self._log.claims += 1
            body = {
                "queue": self._plan.queue,
                "worker": self._name,
                "max_executions": size,
                "wait_ms": DIRECT_WAIT_MS if self._is_busy else self._plan.wait_ms,
                "request_id": f"{self._name}-{self._log.claims}",
                "tasks": self._tasks,
            }
            claimed = partial(self._claimed, size, self._loop.time())
            self._post(b"/v1/claims", _encode(body), _PREFERENCES, claimed)

    def _claimed(self, size: int, sent_s: float, body: bytes) -> None:
        claimed = _decode_claimed(body)
        granted = len(claimed.executions)
        waited_s = self._loop.time() - sent_s
        self._free_slots += size - granted
        self._is_busy = granted > 0 and waited_s < DIRECT_WAIT_MS / 1_000
        self._is_crowded = claimed.crowded
        if granted:
            self._start(claimed.executions)
        # This follows `client/worker/fetcher.py`, which gives the reasons. Change them together.
        if not granted or self._fleet.slots == 1 or (claimed.crowded and self._is_busy):
            self._max_open = 1
        elif not self._is_busy:
            self._max_open = max(self._max_open - 1, 2)
        else:
            limit = FEW_OPEN_CLAIMS if granted >= size else MAX_OPEN_CLAIMS
            if self._max_open < limit:
                self._max_open += 1
            elif self._max_open > limit:
                self._max_open -= 1
        idle_s = self._rested_s + waited_s
        self._rested_s = 0.0
        if claimed.others_wait and self._is_busy and self._open_claims == 1:
            self._rested_s = rest_after(idle_s, _COMMIT_S)
            self._loop.call_later(self._rested_s, self._close_claim)
        else:
            self._close_claim()

    def _close_claim(self) -> None:
        self._open_claims -= 1
        self.claim()

    def _start(self, executions: list[_Delivered]) -> None:
        numbers = [read_payload(one.payload.args["payload"]) for one in executions]
        self._log.arrived(time.time_ns(), len(executions))
        self._log.delivered(numbers, executions)
        self.held += len(executions)
        for number, one in zip(numbers, executions, strict=True):
            # The durations vary, or the jobs of one claim would all end and be reported together.
            job_s = self._fleet.job_ms / 1_000 * (0.5 + self._random.random())
            self._loop.call_later(job_s, self._end, number, Success(one.execution_id, one.token))

    def _end(self, number: int, success: Success) -> None:
        self._free_slots += 1
        self._ended.append((number, success))
        self._gather()
        self.claim()

    def _gather(self) -> None:
        if self._ended and not self._is_reporting:
            self._is_reporting = True
            self._loop.call_later(HOLD_S if self._is_crowded else _GATHER_S, self._report)

    def _report(self) -> None:
        numbers, items = zip(*self._ended, strict=True)
        self._ended = []
        self._log.reports += 1
        body = _encode({"items": items})
        self._post(b"/v1/executions/complete", body, MINIMAL, partial(self._reported, numbers))

    def _reported(self, numbers: tuple[int, ...], body: bytes) -> None:
        # With `MINIMAL`, the response lists only the reports that were not accepted.
        others = {each.place: each.verdict for each in _decode_reports(body).results}
        self._log.reported(numbers, others)
        self.held -= len(numbers)
        self._is_reporting = False
        self._gather()

    def _post(self, path: bytes, body: bytes, extra: bytes, then: Callable[[bytes], None]) -> None:
        # A connection carries one request at a time, and a waiting claim must not delay a report.
        line = self._idle.pop() if self._idle else self._connect()

        def answered(status: int, answer: bytes) -> None:
            self._idle.append(line)
            if status == OK:
                then(answer)
            else:
                assert status in BUSY, f"{path!r}: {status} {answer[:500]!r}"
                self._loop.call_later(BUSY_PAUSE_S, self._post, path, body, extra, then)

        line.post(path, body, answered, extra)


async def work(plan: Plan, number: int, control: Control) -> None:
    """Run this process's share of the fleet, from the driver's start signal to its stop signal."""
    assert plan.fleet is not None
    # Each of hundreds of imitations has several connections.
    raise_open_files_limit()
    leaders = Leaders(plan.urls)
    log = WorkerRecord()
    places = range(number, plan.fleet.workers, plan.workers)
    lines = [LeaderConnection(leaders) for _ in range(_CONNECTIONS * len(places))]
    unused = list(lines)

    def connect() -> LeaderConnection:
        if unused:
            return unused.pop()
        lines.append(LeaderConnection(leaders))
        return lines[-1]

    workers = [FleetWorker(plan, f"{plan.name}-w{place}", log, connect) for place in places]
    async with watching(lines):
        # Real workers connect at different times, and each on a CPU of its own.
        for line in lines:
            await line.connect()
        await control.ready()
        for worker in workers:
            worker.claim()
        await control.stopped(lambda: log.settled)
        with contextlib.suppress(TimeoutError):  # the accounting reports what is missing
            async with asyncio.timeout(FINISH_S):
                while any(worker.held for worker in workers):  # noqa: ASYNC110
                    await asyncio.sleep(HOLD_S)
    count_retries(log, lines)
    control.done(log)
