"""The raw submitter process.

It fills in pre-encoded jobs and sends them on its own connections, to cost as little as possible.
"""

import asyncio
from collections.abc import Callable, Sequence
from itertools import chain
from typing import Literal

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
from timeball.bench.load.generators.submissions import PRELOADING, Submissions
from timeball.bench.load.plan import APP, LIMIT, NUMBER_DIGITS, Plan, write_payload
from timeball.bench.load.records import ACKNOWLEDGED, REFUSED
from timeball.client.definitions.headers import APP_HEADER
from timeball.client.messages import At, Every, LimitUse

NUMBER_SAMPLE = 7_000_000_007
DUE_SAMPLE_MS = 2**48 + 0x0102_0304_0506
"""Values that no other part of an encoded job contains."""
DAILY = Every(interval_ms=86_400_000, anchor=DUE_SAMPLE_MS, overlap="skip", max_runs=2)
"""It ends, so that it does not stay in an existing cluster."""
KEY_CHARACTERS = 36
OK = (200, 201)
UNAVAILABLE = 503
BUSY_PAUSE_S = 0.05
"""In preloaded mode, the delay before retrying a create that was rejected for overload."""

CallLater = Callable[[float, Callable[[], None]], object]


class _Job(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    queue: str
    payload: str
    schedule: At | Every
    partition_key: str
    idempotency_key: str | None = None
    limits: tuple[LimitUse, ...] = ()


class _Jobs(msgspec.Struct, frozen=True, gc=False):
    jobs: msgspec.Raw
    request_id: str


class _NotCreated(msgspec.Struct, frozen=True, gc=False):
    status: Literal["duplicate", "refused"]
    place: int


class _Answer(msgspec.Struct, frozen=True, gc=False):
    results: list[_NotCreated]


_encoder = msgspec.msgpack.Encoder()
_answer = msgspec.msgpack.Decoder(_Answer)


class Jobs:
    """Encodes jobs quickly by substituting the varying fields into one encoded template."""

    def __init__(self, plan: Plan) -> None:
        digits = f"{NUMBER_SAMPLE:0{NUMBER_DIGITS}d}"
        sample = _encoder.encode(
            _Job(
                queue=plan.queue,
                payload=write_payload(NUMBER_SAMPLE),
                schedule=DAILY if plan.recurring else At(DUE_SAMPLE_MS),
                partition_key=plan.partition_key,
                idempotency_key=f"{plan.name}-{digits}".ljust(KEY_CHARACTERS, "k")
                if plan.keyed
                else None,
                limits=(LimitUse(LIMIT, digits),) if plan.limit_keys else (),
            )
        )
        # The template is a format string, and any encoded byte may happen to be a `%`.
        parts = sample.replace(b"%", b"%%").replace(digits.encode(), b"%010d")
        # The sample is so large that MessagePack gives it eight bytes, which fit any due time.
        self._template = parts.replace(DUE_SAMPLE_MS.to_bytes(8, "big"), b"%b")
        """With places for the number, the due time and the numbers of the keys."""
        self._keyed = plan.keyed
        self._limit_keys = plan.limit_keys
        self._calls: list[bytes] = []
        """For a fleet, a template for each task."""
        for task in plan.fleet.task_names if plan.fleet else ():
            call = {"task": task, "args": {"payload": digits}, "headers": {APP_HEADER: APP}}
            encoded = _encoder.encode({"queue": plan.queue, "payload": call})
            self._calls.append(encoded.replace(b"%", b"%%").replace(digits.encode(), b"%010d"))

    def one(self, number: int, due_ms: int) -> bytes:
        """One job."""
        # A fleet's jobs are due at once, so they have no due time to fill in.
        if self._calls:
            return self._calls[number % len(self._calls)] % number
        values = (number, due_ms.to_bytes(8, "big"), *((number,) if self._keyed else ()))
        return self._template % (
            (*values, number % self._limit_keys) if self._limit_keys else values
        )

    def several(self, numbers: range, dues_ms: Sequence[int]) -> bytes:
        """An array of jobs."""
        dues = [due_ms.to_bytes(8, "big") for due_ms in dues_ms]
        columns: list[Sequence[object]] = (
            [numbers, dues, numbers] if self._keyed else [numbers, dues]
        )
        if self._limit_keys:
            columns.append([number % self._limit_keys for number in numbers])
        values = tuple(chain.from_iterable(zip(*columns, strict=True)))
        # 0xDC starts a MessagePack array with a 16-bit length.
        return b"\xdc" + len(dues).to_bytes(2, "big") + self._template * len(dues) % values


class Submitter(Submissions):
    """Sends each batch on a free connection, from callback to callback."""

    def __init__(
        self,
        plan: Plan,
        number: int,
        start_ms: int,
        lines: Sequence[LeaderConnection],
        call_later: CallLater,
    ) -> None:
        super().__init__(plan, number, start_ms, len(lines))
        # This is an argument so that tests and `make cost` can drive the class without real timers.
        self._call_later = call_later
        self._name = f"{plan.name}-s{number}"
        self._free = list(lines[: self._capacity])
        self._jobs = Jobs(plan)

    def _submit(self, batch: int, numbers: range, dues_ms: list[int], sent_ns: int) -> None:
        # `LeaderConnection` repeats a request whose outcome is unknown, which this id makes safe.
        request_id = f"{self._name}-{batch}"
        if self._plan.jobs_per_post == 1:
            path = b"/v1/jobs"
            body = self._jobs.one(batch, dues_ms[0])
            extra = b"Timeball-Request-Id: %b\r\n" % request_id.encode()
        else:
            jobs = msgspec.Raw(self._jobs.several(numbers, dues_ms))
            path = b"/v1/jobs/batch"
            body = _encoder.encode(_Jobs(jobs, request_id))
            extra = MINIMAL
        self._send(self._free.pop(), numbers, (path, body, extra), sent_ns)

    def _send(
        self,
        line: LeaderConnection,
        numbers: range,
        request: tuple[bytes, bytes, bytes],
        sent_ns: int,
    ) -> None:
        def answered(status: int, answer: bytes) -> None:
            if status == UNAVAILABLE and not self._steady:  # no deadline, and every job must exist
                self._call_later(BUSY_PAUSE_S, lambda: self._send(line, numbers, request, sent_ns))
                return
            self._free.append(line)
            self._answered(numbers, self._read_outcomes(len(numbers), status, answer), sent_ns)

        path, body, extra = request
        line.post(path, body, answered, extra)

    def _read_outcomes(self, count: int, status: int, answer: bytes) -> bytes:
        """Return the outcome of each job. In an open loop, a refused job is not sent again."""
        if status not in OK:
            assert status in BUSY, f"create: {status} {answer[:500]!r}"
            return bytes([REFUSED]) * count
        outcomes = bytearray([ACKNOWLEDGED]) * count
        if self._plan.jobs_per_post > 1:
            # With `MINIMAL`, only jobs that were not created are listed. A duplicate exists, so it
            # counts as acknowledged.
            for result in _answer.decode(answer).results:
                if result.status == "refused":
                    outcomes[result.place] = REFUSED
        return bytes(outcomes)


async def submit(plan: Plan, number: int, control: Control) -> None:
    """Submit from the driver's start signal until every request has a response."""
    leaders = Leaders(plan.urls)
    lines = [LeaderConnection(leaders) for _ in range(plan.submitter_connections)]
    async with watching(lines):
        # Preloaded mode uses only these connections. Any other opens with its first request.
        # A fleet has hundreds, whose handshakes would count as lag.
        for line in lines[:PRELOADING] if plan.fleet is None else lines:
            await line.connect()
        start_ms = await control.ready()
        loop = asyncio.get_running_loop()
        submitter = Submitter(plan, number, start_ms, lines, call_later=loop.call_later)
        record = await submitter.run(control)
    count_retries(record, lines)
    control.done(record)
