"""Whatever clients do, a real node keeps open files for its storage."""

import asyncio
import contextlib
import json
import os
import signal
from collections import Counter

import pytest

from support.real_clusters import RealCluster
from timeball.client import Client
from timeball.cluster.runtime.resources import raise_open_files_limit

pytestmark = pytest.mark.asyncio(loop_scope="session")

CLAIM = json.dumps({"queue": "idle", "worker": "w", "wait_ms": 60_000})
REQUEST = (
    "POST /v1/claims HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    f"Content-Length: {len(CLAIM)}\r\n\r\n{CLAIM}"
).encode()


@contextlib.asynccontextmanager
async def with_limited_follower(directory, files):
    """Yield a cluster and the name of a follower that has a hard limit of open files."""
    raise_open_files_limit()
    async with RealCluster.in_directory(directory, secure=False) as cluster:
        leader = await cluster.leader()
        follower = next(name for name in cluster.names if name != leader)
        await cluster.stop_node(follower)
        cluster.launcher = ("sh", "-c", f'ulimit -n {files} && exec "$@"', "sh")
        await cluster.restart(follower)
        yield cluster, follower


async def connect(stack, cluster, name, count):
    address = cluster.settings.node(name).http
    connections = []
    for _ in range(count):
        reader, writer = await asyncio.open_connection(address.host, address.port)
        stack.callback(writer.close)
        connections.append((reader, writer))
    return connections


async def claim_on_each(stack, cluster, connections, earlier=0):
    """Return how many claims wait at the leader, and how the others have ended."""

    async def ending(reader, writer):
        writer.write(REQUEST)
        with contextlib.suppress(ConnectionError):
            head = (await reader.read(4_096)).decode()
            if "Connection: close" in head:
                writer.close()
            return head[9:12] or "closed"
        return "closed"

    claims = [asyncio.create_task(ending(*each)) for each in connections]
    for claim in claims:
        stack.callback(claim.cancel)
    async with Client(cluster.url(await cluster.leader())) as client, asyncio.timeout(50):
        while True:
            endings = Counter(claim.result() for claim in claims if claim.done())
            waiting = (await client.queue("idle")).waiting_claims
            if waiting + endings.total() == earlier + len(claims):
                return waiting, endings
            await asyncio.sleep(0.1)


@pytest.mark.parametrize(("clients", "endings"), [(560, {"503"}), (1_200, {"503", "closed"})])
async def test_follower_with_1024_files_refuses_claims_and_keeps_files_for_its_storage(
    tmp_path, clients, endings
):
    async with with_limited_follower(tmp_path, 1_024) as (cluster, name):
        with contextlib.ExitStack() as stack:
            connections = await connect(stack, cluster, name, clients)
            waiting, ended = await claim_on_each(stack, cluster, connections)
            await connect(stack, cluster, name, 300)
            assert waiting > 0
            assert {"503"} <= set(ended) <= endings
            assert len(os.listdir(f"/proc/{cluster.pid(name)}/fd")) < 1_000
            await cluster.kill(await cluster.leader())  # the election needs this node's vote
            other = next(one for one in cluster.names if one != name and cluster.running(one))
            await cluster.wait_ready([other])
        await cluster.wait_ready([name])
        assert await cluster.stop_node(name) == 0


async def test_follower_that_refuses_claims_still_forwards_a_create(tmp_path):
    async with with_limited_follower(tmp_path, 1_024) as (cluster, name), cluster.session() as web:
        with contextlib.ExitStack() as stack:
            await claim_on_each(stack, cluster, await connect(stack, cluster, name, 560))
            async with web.post(f"{cluster.url(name)}/v1/jobs", json={}) as response:
                assert response.status == 201


async def fill_with_claims(stack, cluster, name, count):
    """Return what `claim_on_each` returns for the last group of claims."""
    waiting = 0
    for done in range(0, count, 200):  # a burst would wait too long for its turn to connect
        connections = await connect(stack, cluster, name, min(200, count - done))
        waiting, ended = await claim_on_each(stack, cluster, connections, waiting)
    return waiting, ended


@pytest.mark.parametrize(("files", "claims"), [(1_024, 430), (4_096, 1_950), (65_536, 2_000)])
async def test_follower_forwards_the_claims_that_its_files_allow_and_a_create(
    tmp_path, files, claims
):
    files = min(files, raise_open_files_limit())
    async with with_limited_follower(tmp_path, files) as (cluster, name), cluster.session() as web:
        with contextlib.ExitStack() as stack:
            assert await fill_with_claims(stack, cluster, name, claims) == (claims, {})
            async with web.post(f"{cluster.url(name)}/v1/jobs", json={}) as response:
                assert response.status == 201


async def test_burst_of_connections_leaves_a_full_follower_32_files(tmp_path):
    async with with_limited_follower(tmp_path, 1_024) as (cluster, name):
        pid = cluster.pid(name)
        with contextlib.ExitStack() as stack:
            await fill_with_claims(stack, cluster, name, 430)
            # The connections wait in the backlog, so the node then accepts them as fast as it can.
            os.kill(pid, signal.SIGSTOP)
            try:
                burst = await connect(stack, cluster, name, 900)
            finally:
                os.kill(pid, signal.SIGCONT)
            last_reader, _ = burst[-1]
            refusal = asyncio.create_task(last_reader.read(1))
            most = 0
            async with asyncio.timeout(30):
                while not refusal.done():
                    most = max(most, len(os.listdir(f"/proc/{pid}/fd")))
                    await asyncio.sleep(0)
        assert 900 < most <= 1_024 - 32
