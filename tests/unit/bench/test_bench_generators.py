"""What the raw worker and submitter send, batch and retry, against scripted connections."""

import asyncio
import gc
import random
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from timeball.bench.chaos import load as chaos_load
from timeball.bench.load.generators.control import until_broken
from timeball.bench.load.generators.submitter import Jobs, Submitter
from timeball.bench.load.generators.worker import LoadWorker
from timeball.bench.load.plan import Plan, read_payload, write_payload
from timeball.bench.load.records import ACKNOWLEDGED, REFUSED, UNKNOWN
from timeball.client import InvalidRequest
from timeball.client.messages import (
    At,
    Claim,
    Claimed,
    Delivery,
    JobCreated,
    JobsCreated,
    NewJob,
    NewJobs,
    Report,
    Reports,
    Successes,
)

START_MS = 1_764_480_000_000
OVERLOADED = b'{"type": "urn:timeball:problem:overloaded"}'
encode = msgspec.msgpack.encode
decode = msgspec.msgpack.decode


class FakeLine:
    """A connection whose requests wait for the test to respond."""

    repeats = 0
    internal_errors = 0

    def __init__(self, respond: Callable[[bytes, bytes], tuple[int, bytes]] | None = None) -> None:
        self.respond = respond
        self.requests: list[tuple[bytes, bytes, bytes]] = []
        self.then: Callable[[int, bytes], None] | None = None

    def post(
        self, path: bytes, body: bytes, then: Callable[[int, bytes], None], extra: bytes = b""
    ) -> None:
        assert self.then is None, "one request at a time"
        self.requests.append((path, body, extra))
        self.then = then
        if self.respond is not None:
            self.answer(*self.respond(path, body))

    def answer(self, status: int, body: bytes) -> None:
        then, self.then = self.then, None
        assert then is not None
        then(status, body)


class Later:
    """Timers that the test fires."""

    def __init__(self) -> None:
        self.waiting: list[tuple[float, Callable[[], None]]] = []

    def __call__(self, delay_s: float, callback: Callable[[], None]) -> None:
        self.waiting.append((delay_s, callback))

    def fire(self) -> None:
        waiting, self.waiting = self.waiting, []
        for _, callback in waiting:
            callback()


def make_plan(**changes: object) -> Plan:
    fields: dict[str, object] = {
        "urls": ["http://127.0.0.1:1"],
        "name": "run",
        "queue": "bench",
        "total": 6,
        "rate": 1_000.0,
        "mode": "steady",
        "jobs_per_post": 2,
        "workers": 1,
        "executions_per_claim": 10,
    }
    return msgspec.convert({**fields, **changes}, Plan)


# --- the submitter -------------------------------------------------------------------------


@pytest.mark.parametrize("partition_key", ["", "100%"])
def test_raw_submitter_encodes_jobs_like_the_client_library(partition_key: str) -> None:
    jobs = Jobs(make_plan(partition_key=partition_key))
    for number, due_ms in ((0, START_MS), (9_999_999_999, 2**48 - 1), (17, START_MS + 1)):
        assert decode(jobs.one(number, due_ms), type=NewJob) == NewJob(
            queue="bench",
            payload=write_payload(number),
            schedule=At(due_ms),
            partition_key=partition_key,
        )
    dues_ms = list(range(START_MS, START_MS + 1_000))
    several = decode(jobs.several(range(1_000), dues_ms), type=list[NewJob])
    assert [read_payload(job.payload) for job in several] == list(range(1_000))
    assert [job.schedule for job in several] == [At(due_ms) for due_ms in dues_ms]


def test_keyed_jobs_each_get_a_distinct_36_character_key() -> None:
    jobs = Jobs(make_plan(keyed=True))
    several = decode(jobs.several(range(5), [START_MS] * 5), type=list[NewJob])
    keys = {job.idempotency_key for job in several}
    assert len(keys) == 5
    assert {len(key or "") for key in keys} == {36}


def created(statuses: list[str]) -> bytes:
    """Return the minimal response for jobs with these outcomes."""
    results = [
        JobCreated(status, place=place)  # type: ignore[arg-type]
        for place, status in enumerate(statuses)
        if status != "created"
    ]
    return encode(JobsCreated(results, 1))


async def test_rejected_jobs_are_counted_and_not_resent() -> None:
    def respond(path: bytes, body: bytes) -> tuple[int, bytes]:
        assert path == b"/v1/jobs/batch"
        first = read_payload(decode(body, type=NewJobs).jobs[0].payload)
        return {
            0: (200, created(["created", "refused"])),
            2: (429, OVERLOADED),
            4: (200, created(["duplicate", "created"])),
        }[first]

    line = FakeLine(respond)
    submitter = Submitter(make_plan(), 0, START_MS, [line], Later())
    await submitter.submit_all()
    assert len(line.requests) == 3
    requests = [decode(body, type=NewJobs).request_id for _, body, _ in line.requests]
    assert len(set(requests)) == 3
    outcomes = submitter.record.outcomes
    assert list(outcomes) == [
        *(ACKNOWLEDGED, REFUSED, REFUSED),
        *(REFUSED, ACKNOWLEDGED, ACKNOWLEDGED),
    ]
    assert submitter.acknowledged == 3
    assert submitter.record.sent_after_due == 6  # all were due long ago


@pytest.mark.parametrize(
    ("answer", "outcome"),
    [((201, b""), ACKNOWLEDGED), ((200, b""), ACKNOWLEDGED), ((503, OVERLOADED), REFUSED)],
)
async def test_raw_submitter_sends_the_request_id_of_a_single_job_in_a_header(
    answer: tuple[int, bytes], outcome: int
) -> None:
    line = FakeLine(lambda _path, _body: answer)
    submitter = Submitter(make_plan(jobs_per_post=1, total=2), 0, START_MS, [line], Later())
    await submitter.submit_all()
    assert [path for path, _, _ in line.requests] == [b"/v1/jobs"] * 2
    assert [extra for _, _, extra in line.requests] == [
        b"Timeball-Request-Id: run-s0-0\r\n",
        b"Timeball-Request-Id: run-s0-1\r\n",
    ]
    assert list(submitter.record.outcomes) == [outcome] * 2


async def test_submitter_sends_batches_without_waiting_for_earlier_responses() -> None:
    lines = [FakeLine(), FakeLine()]
    submitter = Submitter(make_plan(submitters=2, total=8), 1, START_MS, lines, Later())
    sending = asyncio.create_task(submitter.submit_all())
    await asyncio.sleep(0)
    firsts = [
        read_payload(decode(body, type=NewJobs).jobs[0].payload)
        for line in lines
        for _, body, _ in line.requests
    ]
    assert sorted(firsts) == [2, 6]
    lines[0].answer(200, created(["created", "created"]))
    await asyncio.sleep(0)
    assert not sending.done()
    lines[1].answer(200, created(["created", "created"]))
    await sending
    assert submitter.record.outcomes.count(UNKNOWN) == 4


async def test_preloaded_jobs_are_resent_when_the_node_is_overloaded() -> None:
    line, later = FakeLine(), Later()
    submitter = Submitter(make_plan(mode="preloaded", total=2), 0, START_MS, [line], later)
    sending = asyncio.create_task(submitter.submit_all())
    await asyncio.sleep(0)
    line.answer(503, OVERLOADED)
    assert len(line.requests) == 1
    later.fire()
    assert line.requests == [line.requests[0]] * 2  # under the same request id
    line.answer(200, created(["created", "created"]))
    await sending
    assert submitter.acknowledged == 2
    full = FakeLine(lambda _path, _body: (429, OVERLOADED))
    submitter = Submitter(make_plan(mode="preloaded", total=2), 0, START_MS, [full], later)
    await submitter.submit_all()
    assert list(submitter.record.outcomes) == [REFUSED] * 2


# --- the worker ----------------------------------------------------------------------------


class Bench:
    """A worker with two pollers and a number of reporters, and the timers it set."""

    def __init__(self, reporters: int = 2, **changes: Any) -> None:
        self.later = Later()
        self.pollers = [FakeLine(), FakeLine()]
        self.reporters = [FakeLine() for _ in range(reporters)]
        self.worker = LoadWorker(make_plan(**changes), 0, self.reporters, self.later)
        for line in self.pollers:
            self.worker.poll(line)

    def deliver(self, *executions: int) -> None:
        """Respond to the first poller's claim with these deliveries."""
        deliveries = [
            Delivery(
                execution_id=f"{100 + number}-{START_MS}",
                job_id=str(100 + number),
                queue="bench",
                token=1_000 + number,
                attempt=1,
                max_attempts=5,
                nominal_ms=START_MS,
                due_ms=START_MS,
                lease_ms=10_000,
                timeout_ms=0,
                idempotency_key="",
                payload=write_payload(number),
            )
            for number in executions
        ]
        self.pollers[0].answer(200, encode(Claimed("", deliveries)))

    @property
    def reports(self) -> list[list[int]]:
        """The tokens of all completions sent, by request."""
        return [
            [success.token for success in decode(body, type=Successes).items]
            for line in self.reporters
            for _, body, _ in line.requests
        ]

    def accept(self, line: FakeLine, *verdicts: str) -> None:
        reports = [
            Report("", verdict, 200, place)  # type: ignore[arg-type]
            for place, verdict in enumerate(verdicts)
            if verdict != "accepted"
        ]
        line.answer(200, encode(Reports(reports)))


def test_raw_worker_polls_on_every_connection_with_distinct_request_ids() -> None:
    bench = Bench()
    bench.deliver()
    claims = [decode(body, type=Claim) for line in bench.pollers for _, body, _ in line.requests]
    assert [claim.request_id for claim in claims] == [
        *("run-w0-0000000001", "run-w0-0000000003", "run-w0-0000000002"),
    ]
    assert {(claim.queue, claim.max_executions) for claim in claims} == {("bench", 10)}


async def test_load_generator_requests_create_no_reference_cycles() -> None:
    bench, line = Bench(reporters=1), FakeLine(lambda *_: (200, created([])))
    submitter = Submitter(make_plan(), 0, START_MS, [line], Later())
    while gc.collect():  # garbage from other tests may take several collections
        pass
    gc.disable()
    try:
        await submitter.submit_all()
        bench.deliver(0)
        bench.later.fire()
        bench.accept(bench.reporters[0])
        assert gc.collect() == 0
    finally:
        gc.enable()


def test_claim_rejected_for_overload_is_retried_later() -> None:
    bench = Bench()
    bench.pollers[0].answer(429, OVERLOADED)
    assert len(bench.pollers[0].requests) == 1
    bench.later.fire()
    assert len(bench.pollers[0].requests) == 2


def test_completions_are_batched_and_recorded_when_acknowledged() -> None:
    bench = Bench()
    bench.deliver(0, 1)
    bench.deliver(2)
    assert bench.reports == []
    bench.later.fire()
    assert bench.reports == [[1_000, 1_001, 1_002]]
    assert bench.worker.log.settled == 0
    bench.accept(bench.reporters[1], "accepted", "stale", "accepted")
    record = bench.worker.log
    assert list(record.accepted) == [0, 2]
    assert list(record.numbers) == [0, 1, 2]
    assert list(record.sizes) == [2, 1]
    assert list(record.jobs) == [100, 101, 102]
    assert record.verdicts == {"accepted": 2, "stale": 1}


def test_full_completion_batches_use_idle_connections_and_the_rest_wait_for_one() -> None:
    bench = Bench(reporters=1, completions_per_post=2)
    bench.deliver(0, 1, 2)
    bench.later.fire()
    assert bench.reports == [[1_000, 1_001]]
    bench.deliver(3)
    bench.accept(bench.reporters[0], "accepted", "accepted")
    assert bench.reports == [[1_000, 1_001], [1_002, 1_003]]
    bench.deliver(4)
    bench.later.fire()
    bench.accept(bench.reporters[0], "accepted", "accepted")
    bench.later.fire()
    assert bench.reports[-1] == [1_004]


def test_completions_rejected_for_overload_are_retried_unchanged() -> None:
    bench = Bench(reporters=1)
    bench.deliver(0, 1)
    bench.later.fire()
    bench.reporters[0].answer(503, OVERLOADED)
    bench.later.fire()
    assert bench.reports == [[1_000, 1_001]] * 2
    bench.accept(bench.reporters[0], "accepted", "accepted")
    assert bench.worker.log.settled == 2
    assert bench.worker.log.reports == 2


async def test_raw_worker_finishes_once_every_delivery_is_reported() -> None:
    bench = Bench(reporters=1)
    bench.deliver(0)
    finishing = asyncio.create_task(bench.worker.finish())
    await asyncio.sleep(0)
    bench.later.fire()
    bench.deliver()
    assert bench.pollers[0].then is None  # claims no more
    await asyncio.sleep(0)
    assert not finishing.done()
    bench.accept(bench.reporters[0], "accepted")
    await finishing
    await Bench().worker.finish()  # nothing was delivered


async def test_interrupted_raw_worker_has_recorded_every_delivery() -> None:
    bench = Bench()
    bench.deliver(0, 1)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0):
            await bench.worker.finish()
    record = bench.worker.log
    assert list(record.numbers) == [0, 1]


async def test_raw_worker_waits_for_outstanding_responses_before_finishing() -> None:
    bench = Bench()
    bench.deliver(0)
    bench.later.fire()
    finishing = asyncio.create_task(bench.worker.finish())
    await asyncio.sleep(0)
    assert not finishing.done()
    bench.accept(bench.reporters[1], "accepted")
    await finishing


@pytest.mark.parametrize("path", ["claim", "complete"])
def test_unexpected_response_status_raises_an_assertion_in_the_raw_worker(path: str) -> None:
    bench = Bench(reporters=1)
    bench.deliver(0)
    bench.later.fire()
    line = bench.pollers[0] if path == "claim" else bench.reporters[0]
    with pytest.raises(AssertionError, match=f"{path}: 422"):
        line.answer(422, b"")


async def test_exception_in_a_callback_stops_the_load_generator() -> None:
    def fail() -> None:
        raise ArithmeticError("in a callback")

    async def generate() -> None:
        asyncio.get_running_loop().call_soon(fail)
        await asyncio.Event().wait()

    with pytest.raises(ArithmeticError, match="in a callback"):
        await until_broken(generate())


async def test_chaos_submitter_goes_on_after_an_outage_has_outlasted_a_schedule(monkeypatch):
    monkeypatch.setattr(chaos_load, "_SHARES", (0, 0, 0, 0, 1))  # only recurring jobs
    stop, requests = asyncio.Event(), []

    async def submit(label, jobs, **_):
        requests.append(jobs)
        if len(requests) == 2:
            stop.set()
        raise InvalidRequest("schedule: has no future run time")

    recorder = SimpleNamespace(clock_us=lambda: 1_800_000_000_000_000)
    client = SimpleNamespace(submit=submit, name_request=lambda: "request", recorder=recorder)

    await chaos_load.Submitter(client, random.Random(1), 100.0, deque()).run(stop)

    assert len(requests) == 2
