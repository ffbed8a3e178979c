"""Whatever clients do, a real node keeps open files for its storage."""

import asyncio
import contextlib
import json
import os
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


async def test_follower_with_1024_files_forwards_400_claims_and_a_create(tmp_path):
    async with with_limited_follower(tmp_path, 1_024) as (cluster, name), cluster.session() as web:
        with contextlib.ExitStack() as stack:
            waiting = 0
            for _ in range(2):  # a burst would wait too long for its turn to connect
                connections = await connect(stack, cluster, name, 200)
                waiting, ended = await claim_on_each(stack, cluster, connections, waiting)
            assert (waiting, ended) == (400, {})
            async with web.post(f"{cluster.url(name)}/v1/jobs", json={}) as response:
                assert response.status == 201


async def test_follower_with_the_units_limit_forwards_2000_claims(tmp_path):
    files = min(65_536, raise_open_files_limit())
    async with with_limited_follower(tmp_path, files) as (cluster, name):
        with contextlib.ExitStack() as stack:
            waiting = 0
            for _ in range(10):  # a burst would wait too long for its turn to connect
                connections = await connect(stack, cluster, name, 200)
                waiting, ended = await claim_on_each(stack, cluster, connections, waiting)
            assert (waiting, ended) == (2_000, {})
