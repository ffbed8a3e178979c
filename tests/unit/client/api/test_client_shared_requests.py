"""Concurrent creates share requests by default, and each call still behaves as if it were alone."""

import asyncio
import os
import signal
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import pytest
from freezegun import freeze_time

from timeball.client import (
    Client,
    Idempotency,
    InvalidRequest,
    OutcomeUnknown,
    Overloaded,
    Retry,
    SoftTimeout,
    SyncClient,
    Unavailable,
)
from timeball.client.api import batching
from timeball.client.api.batching import MAX_HOLD_MS, MAX_IN_FLIGHT
from timeball.client.messages import JobCreated
from timeball.client.testing import VirtualCluster
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply
from timeball.client.transport.sync_pool import SyncConnection
from timeball.cluster.state.schema.operations import CreateJobs

ONE, BATCH = "/v1/jobs", "/v1/jobs/batch"
SENT_ALONE = 1 + MAX_IN_FLIGHT  # the first call is not counted


def created(job):
    return {"status": "created", "job_id": str(job["payload"])}


def serve(kit, peer, stalled: asyncio.Event):
    """Create every job, with its payload as its id. One named "stalled" waits for the event."""

    async def one(seen):
        if seen.body["payload"] == "stalled":
            await stalled.wait()
        return kit.Answer(201, created(seen.body))

    async def batch(seen):
        return kit.Answer(200, {"results": [*map(created, seen.body["jobs"])], "applied_index": 1})

    peer.usual |= {ONE: one, BATCH: batch}


@asynccontextmanager
async def busy_client(kit, **options):
    """Yield a client with as many stalled requests as it sends alone, and its peer."""
    async with kit.peers(1) as [peer], Client(peer.url, **options) as client:
        serve(kit, peer, asyncio.Event())
        calls = [asyncio.create_task(client.create(payload="stalled")) for _ in range(SENT_ALONE)]
        await asyncio.sleep(0)
        yield client, peer
        for call in calls:
            call.cancel()
        await asyncio.gather(*calls, return_exceptions=True)


def create_all(client, *payloads):
    return asyncio.gather(*[client.create(payload=p) for p in payloads], return_exceptions=True)


def payloads_in(request):
    return [job["payload"] for job in request.body["jobs"]]


def test_calls_that_arrive_while_requests_are_in_flight_share_the_next(kit):
    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            serve(kit, peer, asyncio.Event())
            began_s = asyncio.get_running_loop().time()
            jobs = await create_all(client, *range(50))
            await client.create(payload="alone")
            assert asyncio.get_running_loop().time() == began_s, "no call waits for a timer"
        assert [job.job_id for job in jobs] == [str(number) for number in range(50)]
        assert [payloads_in(seen) for seen in peer.to(BATCH)] == [list(range(SENT_ALONE, 50))]
        assert len(peer.to(ONE)) == SENT_ALONE + 1

    kit.run(scenario())


def test_stalled_requests_delay_other_calls_once_and_briefly(kit):
    async def scenario():
        clock = asyncio.get_running_loop().time
        async with busy_client(kit) as (client, _):
            began_s = clock()
            await create_all(client, 1, 2)
            assert (waited_s := clock() - began_s) <= (MAX_HOLD_MS + 1) / 1_000
            await client.create(payload=3)
            assert clock() - began_s == waited_s

    kit.run(scenario())


def test_a_cancelled_call_is_left_out_and_does_not_cancel_the_others(kit):
    async def scenario():
        async with busy_client(kit) as (client, peer):
            peer.then(BATCH, None)
            calls = [asyncio.create_task(client.create(payload=n)) for n in range(3)]
            await asyncio.sleep(0)
            calls[0].cancel()
            await peer.until(lambda: peer.to(BATCH))
            calls[1].cancel()
            assert (await calls[2]).job_id == "2"
        lost, repeated = peer.to(BATCH)
        assert payloads_in(lost) == [1, 2]
        assert repeated.body == lost.body

    kit.run(scenario())


def test_a_batch_is_not_retried_when_all_its_callers_have_left(kit):
    async def scenario():
        async with busy_client(kit) as (client, peer):
            peer.then(BATCH, kit.Answer(503, kit.problem("overloaded", 503, retry_after_ms=500)))
            calls = create_all(client, 1, 2)
            await peer.until(lambda: peer.to(BATCH))
            calls.cancel()
            await asyncio.wait([calls])
            assert isinstance(calls.exception(), asyncio.CancelledError)
            await asyncio.sleep(2)
        assert len(peer.to(BATCH)) == 1

    kit.run(scenario())


def test_the_wait_for_a_batch_counts_against_the_time_limit(kit):
    async def scenario():
        async def hang(_):
            await asyncio.sleep(60)

        clock = asyncio.get_running_loop().time
        async with busy_client(kit, timeout_ms=1_000) as (client, peer):
            peer.then(BATCH, kit.Answer(503, kit.problem("no-leader", 503)), *[hang] * 9)
            began_s = clock()
            answers = await create_all(client, 1, 2)
            assert 0.95 <= clock() - began_s <= 1.002
        assert [type(answer) for answer in answers] == [OutcomeUnknown] * 2

    kit.run(scenario())


def test_a_batch_that_never_reaches_a_leader_is_certainly_not_applied(kit):
    async def scenario():
        async with busy_client(kit, timeout_ms=500) as (client, peer):
            peer.then(BATCH, *[kit.Answer(503, kit.problem("no-leader", 503))] * 100)
            assert [type(one) for one in await create_all(client, 1, 2)] == [Unavailable] * 2

    kit.run(scenario())


def refusals(kit):
    full = {"status": "refused", "problem": kit.problem("overloaded", 429)}
    return {
        "rejected": kit.Answer(400, kit.problem("invalid-request", 400)),
        "denied": kit.Answer(403, kit.problem("permission-denied", 403)),
        "full": kit.Answer(200, {"results": [full, full], "applied_index": 1}),
    }


def sent_alone(peer):
    """Return the payloads that were sent alone, each with whether it had the first batch's id."""
    first = peer.to(BATCH)[0].body["request_id"]
    return [
        (seen.body["payload"], seen.headers["timeball-request-id"] == first)
        for seen in peer.to(ONE)
        if seen.body["payload"] != "stalled"
    ]


@pytest.mark.parametrize("refusal", ["rejected", "full"])
def test_jobs_of_a_lost_request_are_never_sent_under_another_id(kit, refusal):
    async def scenario():
        async with busy_client(kit) as (client, peer):
            peer.then(BATCH, None, *[refusals(kit)[refusal]] * 1_000)
            await peer.until(lambda: len(peer.to(ONE)) == SENT_ALONE)
            peer.then(ONE, *[kit.Answer(422, kit.problem("idempotency-key-reused", 422))] * 2)
            assert [type(one) for one in await create_all(client, 1, 2)] == [OutcomeUnknown] * 2
        assert all(same_id for _, same_id in sent_alone(peer))
        assert all(seen.body == peer.to(BATCH)[0].body for seen in peer.to(BATCH))

    kit.run(scenario())


@pytest.mark.parametrize(
    ("refusal", "alone"),
    [("rejected", [(1, True), (2, False)]), ("denied", [(1, True), (2, False)]), ("full", [])],
)
def test_calls_outlast_the_refusal_of_a_repeated_request(kit, refusal, alone):
    async def scenario():
        async with busy_client(kit) as (client, peer):
            peer.then(BATCH, None, refusals(kit)[refusal])
            assert [job.job_id for job in await create_all(client, 1, 2)] == ["1", "2"]
        assert sent_alone(peer) == alone

    kit.run(scenario())


def test_calls_are_not_sent_alone_when_an_overloaded_node_has_used_up_their_time(kit):
    async def scenario():
        async with busy_client(kit, timeout_ms=500) as (client, peer):
            peer.then(BATCH, *[kit.Answer(429, kit.problem("overloaded", 429))] * 100)
            assert [type(one) for one in await create_all(client, 1, 2)] == [Overloaded] * 2
        assert not sent_alone(peer)

    kit.run(scenario())


def test_jobs_of_a_batch_that_a_proxy_rejects_are_sent_alone(kit):
    async def scenario():
        async with busy_client(kit) as (client, peer):
            peer.then(BATCH, kit.Answer(413, b"too large", content_type="text/plain"))
            assert [job.job_id for job in await create_all(client, 1, 2)] == ["1", "2"]

    kit.run(scenario())


# --- against a real node, whose client shares every request --------------------------------------

REJECT = Idempotency(on_duplicate="reject")
ODD_JOBS = [
    {"priority": 99},
    {"payload": "x" * 1_100_000},
    {"queue": "no spaces"},
    {"queue": "draining"},
    {"idempotency_key": "key", "idempotency": REJECT},
    {"idempotency_key": "key", "payload": "another"},
]


@pytest.mark.parametrize("odd", [*([job] for job in ODD_JOBS), ODD_JOBS * 3])
async def test_a_bad_job_gets_the_error_that_it_gets_alone_and_fails_no_other(odd):
    async with VirtualCluster(temporary_store=False) as cluster:
        alone, sharing = cluster.client(), cluster.client(gather_creates_ms=0)
        await alone.drain_queue("draining")
        await alone.create(idempotency_key="key", idempotency=REJECT)
        jobs = [{"queue": "good"}, *odd, {"queue": "good"}]
        first, *errors, last = await asyncio.gather(
            *[sharing.create(**job) for job in jobs], return_exceptions=True
        )
        stored = {job.job_id async for job in alone.jobs(queue="good")}
        assert stored == {first.job_id, last.job_id}
        for job, error in zip(odd, errors, strict=True):
            with pytest.raises(type(error)) as expected:
                await alone.create(**job)
            assert error.problem() == expected.value.problem()


async def test_a_job_for_a_full_queue_waits_for_room_and_delays_no_other():
    async with VirtualCluster() as cluster:
        client = cluster.client(gather_creates_ms=0, timeout_ms=5_000)
        await client.update_queue("full", max_pending=1)
        blocker = await client.create(queue="full")
        waiting = [asyncio.create_task(client.create(queue="full")) for _ in range(2)]
        await client.create(queue="other")
        assert not any(call.done() for call in waiting)
        await client.cancel(blocker.job_id)
        await cluster.advance(seconds=6)
        assert {type(call.exception()) for call in waiting} == {type(None), Overloaded}


def lose_first_response(client, monkeypatch):
    """Let the first request of a client reach the node, and its response get lost."""
    drive, lost = client._transport.drive, []

    def losing(steps):
        reply = None
        try:
            while True:
                reply = yield steps.send(reply)
                if not lost:
                    lost.append(reply)
                    reply = NoReply(FailureKind.BROKEN, "reset")
        except StopIteration as stop:
            return stop.value

    monkeypatch.setattr(client._transport, "drive", lambda steps: drive(losing(steps)))


@pytest.mark.parametrize(
    "queues", [["full", "full"], ["full", "good"], ["no spaces", "good", "full", "no spaces"]]
)
async def test_each_job_is_created_once_after_a_lost_response_and_a_refusal(queues, monkeypatch):
    async with VirtualCluster() as cluster:
        admin, client = cluster.client(), cluster.client(gather_creates_ms=0)
        await admin.update_queue("full", max_pending=1)
        blocker = await admin.create(queue="full")
        lose_first_response(client, monkeypatch)
        calls = asyncio.gather(*[client.create(queue=q) for q in queues], return_exceptions=True)
        await cluster.advance(seconds=2)
        await admin.update_queue("full", max_pending=10)
        await cluster.advance(seconds=10)
        outcomes = await calls
        expected = [InvalidRequest if " " in queue else JobCreated for queue in queues]
        assert [type(one) for one in outcomes] == expected
        acknowledged = {one.job_id for one in outcomes if type(one) is JobCreated}
        assert {job.job_id async for job in admin.jobs()} == acknowledged | {blocker.job_id}


@pytest.mark.parametrize(
    "job",
    [
        {},
        {"payload": "x" * 20_000},
        {"payload": {"task": "t" * 100, "args": {}}, "concurrency_key": "k" * 255},
        {"retry": Retry(non_retryable_errors=[f"{number:0100}" for number in range(16)])},
    ],
)
async def test_a_node_never_splits_a_shared_request(job, monkeypatch):
    parts, count = [], CreateJobs.item_count

    def counting(operation):
        parts.append(operation)
        return count(operation)

    monkeypatch.setattr(CreateJobs, "item_count", counting)
    async with VirtualCluster() as cluster:
        client = cluster.client(gather_creates_ms=0)
        await asyncio.gather(*[client.create(**job) for _ in range(300)])
    assert max(len(part.jobs) for part in parts) > 1
    assert [part.request_id for part in parts if "/" in part.request_id] == []


# --- threads -------------------------------------------------------------------------------------


@pytest.fixture
def busy_threads(kit, monkeypatch):
    """A blocking client whose requests stall, its peer, threads, and what ends the stall."""
    monkeypatch.setattr(batching, "MAX_HOLD_MS", 60_000)
    limits = {"timeout_ms": 2_000_000, "attempt_timeout_ms": 100_000}
    with (
        kit.serving() as peer,
        SyncClient(peer.url, **limits) as client,
        ThreadPoolExecutor(20) as threads,
    ):
        serve(kit, peer, asyncio.Event())
        respond, go = peer.usual[ONE], threading.Event()

        async def stall(seen):
            await asyncio.to_thread(go.wait)
            return await respond(seen)

        peer.then(ONE, *[stall] * SENT_ALONE)
        for _ in range(SENT_ALONE):
            threads.submit(client.create, payload="first")
        until(lambda: len(peer.seen) == SENT_ALONE)

        def join(count, earlier=0):
            calls = [threads.submit(client.create, payload=number) for number in range(count)]
            batcher = client.stepped._batchers.get()
            until(lambda: batcher._open is not None and batcher._open.joined == earlier + count)
            return calls

        try:
            yield client, peer, join, go
        finally:
            go.set()


def until(condition):
    while not condition():
        time.sleep(0.001)


def test_threads_share_a_request(busy_threads):
    _, peer, join, go = busy_threads
    calls = join(10)
    go.set()
    assert [call.result().job_id for call in calls] == [str(number) for number in range(10)]
    assert len(peer.to(BATCH)) == 1


def test_another_thread_repeats_the_request_of_one_that_is_interrupted(busy_threads, monkeypatch):
    client, peer, join, go = busy_threads
    transport = client.stepped._transport
    send = transport.send

    async def interrupted_once(request):
        reply = await send(request)
        if request.path == BATCH and len(peer.to(BATCH)) == 1:
            raise KeyboardInterrupt
        return reply

    monkeypatch.setattr(transport, "send", interrupted_once)
    calls = join(3)
    go.set()
    assert sum(call.exception() is None for call in calls) == 2
    first, repeated = peer.to(BATCH)
    assert repeated.body == first.body


@pytest.fixture
def interrupt_sender(busy_threads):
    """Let a signal handler raise while the main thread sends for eight others. Return theirs."""
    client, peer, join, go = busy_threads
    batcher, previous = client.stepped._batchers.get(), signal.getsignal(signal.SIGUSR1)

    def is_led():
        if (batch := batcher._open) is None:
            return False
        if is_free := batch.sending.acquire(blocking=False):
            batch.sending.release()
        return not is_free

    def follow():
        until(is_led)
        calls = join(8, earlier=1)
        go.set()
        return calls

    async def send_signal(_):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        await asyncio.sleep(1)

    def interrupt(error, *later_responses):
        def handler(*_):
            raise error

        signal.signal(signal.SIGUSR1, handler)
        peer.then(BATCH, send_signal, *later_responses)
        with ThreadPoolExecutor(1) as thread:
            followers = thread.submit(follow)
            with pytest.raises(type(error)) as raised:
                client.create(payload="main")
        outcomes = [call.exception() or call.result().job_id for call in followers.result()]
        assert raised.value is error, outcomes
        return outcomes

    yield interrupt
    signal.signal(signal.SIGUSR1, previous)


@pytest.mark.parametrize(
    "kind",
    [RuntimeError, TimeoutError, InterruptedError, InvalidRequest, SoftTimeout, KeyboardInterrupt],
)
def test_only_the_main_thread_raises_the_error_of_a_signal_handler(
    busy_threads, interrupt_sender, kind
):
    _, peer, _, _ = busy_threads
    assert interrupt_sender(kind("from the handler")) == [str(number) for number in range(8)]
    first, repeated = peer.to(BATCH)
    assert repeated.body == first.body
    assert len(peer.to(ONE)) == SENT_ALONE


@pytest.mark.parametrize(
    ("code", "status"), [("no-leader", 503), ("overloaded", 429), ("not-caught-up", 503)]
)
def test_the_outcome_is_unknown_if_an_interrupted_request_cannot_be_repeated(
    kit, interrupt_sender, code, status, monkeypatch
):
    limits_ms = [200, 60_000]
    monkeypatch.setattr(batching._Batch, "left_ms", lambda *_: limits_ms.pop())
    refusal = kit.Answer(status, kit.problem(code, status, retry_after_ms=1_000))
    outcomes = interrupt_sender(KeyboardInterrupt(), *[refusal] * 100)
    assert [type(one) for one in outcomes] == [OutcomeUnknown] * 8


@pytest.mark.filterwarnings("ignore:.*multi-threaded.*:DeprecationWarning")
def test_a_forked_child_neither_waits_for_nor_sends_the_jobs_of_its_parent(busy_threads):
    client, peer, join, go = busy_threads
    calls = join(2)
    if not (pid := os.fork()):
        try:
            client.create(payload="child")
        finally:
            os._exit(0)
    os.waitpid(pid, 0)
    assert peer.to(ONE)[-1].body["payload"] == "child"
    go.set()
    assert [call.result().job_id for call in calls] == ["0", "1"]
    assert len(peer.to(BATCH)) == 1


def test_a_socket_timeout_is_retried_while_a_test_has_frozen_the_clock(kit):
    with kit.serving() as peer, SyncClient(peer.url, attempt_timeout_ms=100) as client:
        serve(kit, peer, asyncio.Event())
        peer.then(ONE, lambda _: asyncio.sleep(1))
        with freeze_time(real_asyncio=True):
            assert client.create(payload="sent").job_id == "sent"


def test_a_connection_error_without_a_number_is_retried(kit, monkeypatch):
    def fail_once(*_):
        monkeypatch.delattr(socket.socket, "connect")
        raise OSError("the proxy is down")  # as the sockets of PySocks do

    with kit.serving() as peer, SyncClient(peer.url) as client:
        serve(kit, peer, asyncio.Event())
        monkeypatch.setattr(socket.socket, "connect", fail_once)
        assert client.create(payload="sent").job_id == "sent"


async def test_a_shared_request_says_that_its_virtual_cluster_has_shut_down():
    async with VirtualCluster() as cluster:
        client = cluster.client(gather_creates_ms=1)
    with pytest.raises(RuntimeError, match=r"shut down|closed"):
        await client.create()


def test_an_interruption_right_after_connecting_is_raised_as_it_is(monkeypatch):
    def interrupt(*_):
        raise SoftTimeout

    monkeypatch.setattr(SyncConnection, "request", interrupt)
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        SyncClient(f"http://127.0.0.1:{server.getsockname()[1]}") as client,
        pytest.raises(SoftTimeout),
    ):
        client.create()
