"""A burst of calls waits in the client, and is not taken for an outage."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from timeball.client import Client, Hold, SyncClient, TimeballError
from timeball.client.transport.async_pool import AsyncPool
from timeball.client.transport.sync_pool import SyncPool

CREATED = {"status": "created", "job_id": "7", "execution_id": "7-1"}


def creating(kit, seconds):
    async def respond(seen):
        await asyncio.sleep(seconds)
        return kit.Answer(201, CREATED)

    return {"/v1/jobs": respond}


def burst(client, count):
    """Each has its own request id, so they share no request."""
    calls = (client.create(request_id=str(number)) for number in range(count))
    return asyncio.gather(*calls, return_exceptions=True)


def failures(results):
    return [each for each in results if isinstance(each, Exception)]


def test_burst_that_outlasts_the_failover_wait_succeeds(kit, caplog):
    async def scenario():
        async with (
            kit.peers(1) as [peer],
            Client(peer.url, failover_wait_ms=3_000, connections=10) as client,
        ):
            peer.usual |= creating(kit, 0.8)
            peer.then("/v1/jobs", *[peer.usual["/v1/jobs"]] * 60, None)  # a late call must retry
            assert not failures(await burst(client, 70))
            await client.create()

    kit.run(scenario())
    assert "fail at once" not in caplog.text


def test_burst_that_holds_its_own_loop_beyond_the_failover_wait_succeeds(kit):
    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url, failover_wait_ms=3_000) as client:
            peer.usual |= creating(kit, 0)
            calls = burst(client, 150)
            await asyncio.sleep(0)
            asyncio.get_running_loop()._virtual.now += 4
            assert not failures(await calls)

    kit.run(scenario())


def test_burst_that_outlasts_the_timeout_fails_in_time_but_is_no_outage(kit, caplog):
    async def scenario():
        options = {"failover_wait_ms": 3_000, "timeout_ms": 5_000, "connections": 2}
        async with kit.peers(1) as [peer], Client(peer.url, **options) as client:
            peer.usual |= creating(kit, 0.8)
            async with asyncio.timeout(5.01):
                assert len(failures(await burst(client, 20))) == 8
            await client.create()

    kit.run(scenario())
    assert "fail at once" not in caplog.text


def test_burst_at_nodes_that_hang_fails_within_the_failover_wait(kit, caplog):
    async def scenario():
        async with (
            kit.peers(1) as [peer],
            Client(peer.url, failover_wait_ms=3_000, connections=2) as client,
            asyncio.timeout(3.01),
        ):
            peer.usual |= creating(kit, 3_600)
            assert all(isinstance(each, TimeballError) for each in await burst(client, 20))

    kit.run(scenario())
    assert "fail at once" in caplog.text


def test_queued_calls_fail_over_with_the_first_that_finds_its_node_silent(kit):
    async def scenario():
        async with kit.peers(2) as [hung, up], Client([hung.url, up.url], connections=2) as client:
            hung.usual |= creating(kit, 3_600)
            up.usual |= creating(kit, 0)
            assert not failures(await burst(client, 30))
            assert len(hung.seen) == 2

    kit.run(scenario())


def test_few_handshakes_are_in_flight_and_a_heartbeat_waits_for_none(kit, monkeypatch):
    connect, opening, counts = AsyncPool.connect, [], []

    async def slowly(*arguments):
        opening.append(None)
        counts.append(len(opening))
        await asyncio.sleep(0.5)
        opening.pop()
        return await connect(*arguments)

    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url) as client:
            claims = asyncio.gather(*(client.claim(worker="w", wait_ms=20_000) for _ in range(60)))
            await asyncio.sleep(0.1)
            await client.heartbeat([Hold("7-1", 1)], timeout_ms=1_200)
            await claims
            assert len(peer.to("/v1/claims")) == 60

    monkeypatch.setattr(AsyncPool, "connect", slowly)
    kit.run(scenario())
    assert max(counts) == 4 + 1


def test_threads_have_few_handshakes_in_flight(kit, monkeypatch):
    connect, opening, counts, start = SyncPool.connect, [], [], threading.Barrier(30)

    def slowly(*arguments):
        opening.append(None)
        counts.append(len(opening))
        time.sleep(0.02)
        opening.pop()
        return connect(*arguments)

    def create(number):
        start.wait()
        return client.create(request_id=str(number)).job_id

    monkeypatch.setattr(SyncPool, "connect", slowly)
    with kit.serving() as peer, SyncClient(peer.url) as client, ThreadPoolExecutor(30) as threads:
        peer.usual |= creating(kit, 0)
        assert list(threads.map(create, range(30))) == ["7"] * 30
    assert max(counts) <= 4


def test_cancelled_burst_leaves_all_connections_free(kit):
    async def scenario():
        async with kit.peers(1) as [peer], Client(peer.url, connections=2) as client:
            peer.usual |= creating(kit, 1)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(burst(client, 10), 1.5)
            assert not failures(await asyncio.wait_for(burst(client, 2), 1.5))

    kit.run(scenario())
