"""One client under many long polls, many calls, and several event loops."""

import asyncio
import gc
from concurrent.futures import ThreadPoolExecutor

import pytest

from timeball.client import Client, Hold, Success, SyncClient, Unavailable
from timeball.client.testing import VirtualCluster
from timeball.client.transport.flow import flow

CREATED = {"status": "created", "job_id": "7", "execution_id": "7-1"}
EXECUTION = "/v1/executions/7-1"
VIEW = {
    "execution_id": "7-1", "job_id": "7", "queue": "q", "state": "running", "reason": "",
    "origin": None, "nominal_at": "", "due_at": "", "due": True, "finished_at": None,
    "attempts_used": 1, "max_attempts": 1, "cancel_requested": False, "result": None,
    "attempts": [],
}  # fmt: skip


def ends_at(kit, ended: asyncio.Event):
    async def respond(seen):
        if "prefer" in seen.headers:
            await ended.wait()
        return kit.Answer(200, {**VIEW, "state": "succeeded" if ended.is_set() else "running"})

    return respond


def creates(kit):
    async def respond(seen):
        if "jobs" in seen.body:
            results = [{**CREATED, "job_id": job["payload"]} for job in seen.body["jobs"]]
            return kit.Answer(200, {"results": results, "applied_index": 1})
        return kit.Answer(201, {**CREATED, "job_id": seen.body["payload"]})

    return {"/v1/jobs": respond, "/v1/jobs/batch": respond}


@pytest.mark.parametrize("waits", [100, 300])
@pytest.mark.usefixtures("many_open_files")
def test_open_long_polls_starve_neither_heartbeats_nor_each_other(kit, waits) -> None:
    async def scenario() -> None:
        ended = asyncio.Event()
        async with kit.peers(1) as [peer], Client(peer.url) as client, asyncio.timeout(15):
            peer.usual |= {EXECUTION: ends_at(kit, ended), **creates(kit)}
            waiting = []
            for count in range(50, waits + 1, 50):  # the peer's listen queue is short
                waiting += [asyncio.create_task(client.wait("7-1")) for _ in range(50)]
                await peer.until(lambda count=count: len(peer.seen) >= count)
            before_s = asyncio.get_running_loop().time()
            await client.heartbeat([Hold("7-1", 1)])
            await client.complete([Success("7-1", 1)])
            await client.create(payload="1")
            assert asyncio.get_running_loop().time() - before_s < 1
            ended.set()
            assert {view.state for view in await asyncio.gather(*waiting)} == {"succeeded"}

    kit.run(scenario())


def test_waits_beyond_a_quarter_of_the_file_descriptor_limit_poll_instead(kit, monkeypatch) -> None:
    async def scenario() -> None:
        ended = asyncio.Event()
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            peer.usual[EXECUTION] = ends_at(kit, ended)
            waiting = asyncio.gather(*(client.wait("7-1") for _ in range(5)))
            await asyncio.sleep(3)
            assert sum("prefer" in seen.headers for seen in peer.seen) == 3
            assert 10 < len(peer.seen) < 30, "two calls poll, less and less often"
            ended.set()
            assert {view.state for view in await waiting} == {"succeeded"}

    monkeypatch.setattr("os.sysconf", lambda name: 12)
    kit.run(scenario())


def test_calls_queue_for_connections_and_heartbeats_bypass_the_queue(kit) -> None:
    async def scenario() -> None:
        async def slowly(seen):
            await asyncio.sleep(4)
            return kit.Answer(201, CREATED)

        async with kit.peers(1) as [peer], Client(peer.url, connections=2) as client:
            peer.usual["/v1/jobs"] = slowly
            creating = asyncio.gather(*(client.create(request_id=str(n)) for n in range(8)))
            await asyncio.sleep(1)
            assert len(peer.seen) == 2
            await client.heartbeat([Hold("7-1", 1)], timeout_ms=1_000)
            await client.release([Hold("7-1", 1)], timeout_ms=1_000)
            await creating
            assert len(peer.to("/v1/jobs")) == 8, "time in the queue used up no attempt"

    kit.run(scenario())


def test_a_call_that_never_gets_a_connection_is_certainly_not_applied(kit) -> None:
    async def scenario() -> None:
        async def hang(seen):
            await asyncio.sleep(3_600)

        async with kit.peers(1) as [peer], Client(peer.url, connections=1) as client:
            peer.then("/v1/executions/heartbeat", hang)
            stuck = asyncio.create_task(client.heartbeat([Hold("7-1", 1)]))
            await peer.until(lambda: peer.seen)
            with pytest.raises(Unavailable, match="all 1 connections were busy"):
                await client.release([Hold("7-1", 1)], timeout_ms=1_000)
            stuck.cancel()
            await client.release([Hold("7-1", 1)], timeout_ms=1_000)

    kit.run(scenario())


@pytest.mark.parametrize("end", ["cancel", "close"])
def test_cancelled_claim_closes_its_connection(kit, end) -> None:
    async def scenario() -> None:
        gone = asyncio.Event()

        async def hold(seen):
            try:
                await asyncio.sleep(3_600)
            finally:
                gone.set()

        async with kit.peers(1) as [peer], Client(peer.url) as client, asyncio.timeout(5):
            peer.then("/v1/claims", hold)
            claim = asyncio.create_task(client.claim(worker="w", wait_ms=20_000))
            await peer.until(lambda: peer.seen)
            if end == "cancel":
                claim.cancel()
            else:
                await client.close()
                with pytest.raises(RuntimeError, match="the client is closed"):
                    await claim
            await gone.wait()

    kit.run(scenario())


@pytest.mark.parametrize("gather_creates_ms", [None, 1])
def test_a_client_works_in_successive_loops_and_in_several_threads(kit, gather_creates_ms) -> None:
    async def create(name: str) -> None:
        names = [f"{name}{number}" for number in range(5)]
        jobs = await asyncio.gather(*(client.create(payload=each) for each in names))
        assert [job.job_id for job in jobs] == names

    with kit.serving() as peer, ThreadPoolExecutor(3) as threads:
        peer.usual |= creates(kit)
        client = Client(peer.url, connections=2, gather_creates_ms=gather_creates_ms)
        asyncio.run(create("first"))
        asyncio.run(create("second"))
        list(threads.map(lambda name: asyncio.run(create(name)), "abcdef"))
        asyncio.run(client.close())
    client = None
    gc.collect()  # a socket left open would warn, which fails the test


def test_using_the_wrong_kind_of_client_gives_an_error_naming_the_right_one() -> None:
    async def enter() -> None:
        async with SyncClient():
            raise AssertionError("the block must not run")

    with pytest.raises(TypeError, match="`async with`, or use SyncClient"), Client():
        raise AssertionError("the block must not run")
    with pytest.raises(TypeError, match="`with`, or use Client"):
        asyncio.run(enter())
    with pytest.raises(RuntimeError, match=r"asyncio.run\(\), or use SyncClient"):
        Client().cluster().send(None)


def test_a_sync_client_works_inside_a_running_loop(kit) -> None:
    async def create(url: str) -> str:
        with SyncClient(url) as client:
            return client.create(payload="9").job_id

    with kit.serving() as peer:
        peer.usual |= creates(kit)
        assert asyncio.run(create(peer.url)) == "9"


def test_middleware_of_a_sync_client_may_not_suspend() -> None:
    async def suspend(job, call_next):
        await asyncio.sleep(0)

    with SyncClient(middleware=[suspend]) as client, pytest.raises(RuntimeError, match="call_next"):
        client.create()


async def test_batched_create_on_a_closed_client_raises() -> None:
    client = Client("http://127.0.0.1:1", gather_creates_ms=0)
    await client.close()
    with pytest.raises(RuntimeError, match="the client is closed"):
        await client.create()


def test_rounding_a_wait_up_to_seconds_does_not_extend_its_deadline(kit, monkeypatch) -> None:
    limits_ms = []

    def recording(call, policy, timeout_ms, attempt_timeout_ms):
        limits_ms.append(call.wait_ms + timeout_ms)
        return flow(call, policy, timeout_ms, attempt_timeout_ms)

    async def scenario() -> None:
        (ended := asyncio.Event()).set()
        async with kit.peers(1) as [peer], Client(peer.url, timeout_ms=8_000) as client:
            peer.usual[EXECUTION] = ends_at(kit, ended)
            await client.wait("7-1", wait_ms=4_500)

    monkeypatch.setattr("timeball.client.api.base.flow", recording)
    kit.run(scenario())
    assert limits_ms[-1] <= 12_500


@pytest.mark.parametrize(("wait_ms", "timeout_ms"), [(100, 200), (1_100, 500), (1_100, 1_500)])
async def test_wait_with_a_short_timeout_ends_within_its_limit(monkeypatch, wait_ms, timeout_ms):
    deadlines_ms = []

    def recording(call, policy, timeout_ms, attempt_timeout_ms):
        deadlines_ms.append(policy.now_ms() + call.wait_ms + timeout_ms)
        return flow(call, policy, timeout_ms, attempt_timeout_ms)

    async with VirtualCluster() as cluster:
        client = cluster.client(timeout_ms=timeout_ms)
        job = await client.create()
        monkeypatch.setattr("timeball.client.api.base.flow", recording)
        by_ms = client._policy.now_ms() + wait_ms
        assert (await client.wait(job.execution_id, wait_ms=wait_ms)).state == "scheduled"
        assert by_ms <= client._policy.now_ms() <= by_ms + timeout_ms
        assert max(deadlines_ms) <= by_ms + timeout_ms + 1  # a timer may be a millisecond late
