"""A wait for a result asks the leader first, but does not stay with one that is silent or stale."""

import asyncio
from datetime import timedelta
from random import Random

import pytest

from support.clock_nodes import Nodes
from support.raft_harness import virtual
from timeball.client import After, Client, Worker
from timeball.client.testing.transport import VirtualNetwork
from timeball.client.transport.failover import FailureKind
from timeball.client.transport.flow import NoReply, TrafficClass
from timeball.client.transport.http import drive


class Site(Nodes):
    """Three whole nodes in virtual time. It is its clients' transport, and forwards writes."""

    def __init__(self):
        super().__init__()
        self.polls = []
        """The node and the `Prefer` header of each poll for a result."""
        self.silent = ""

    async def client(self, **options):
        leader = await self.serving()
        urls = [f"http://{name}" for name in (*self.others(leader), leader.me.name)]
        return Client(urls, transport=self, rng=Random(1), **options)

    async def drive(self, steps):
        return await drive(steps, self._send)

    async def close(self):
        """There are no connections."""

    async def _send(self, send):
        name = send.url.removeprefix("http://")
        if send.traffic is TrafficClass.POLLS and send.method == "GET":
            self.polls.append((name, send.headers.get("Prefer")))
        if name == self.silent:
            await asyncio.sleep(send.timeout_ms / 1_000)
            return NoReply(FailureKind.TIMED_OUT, "it is silent")
        if send.method == "GET":
            return await VirtualNetwork(self.nodes[name].application.handle).send(send)
        leader = max(self.nodes.values(), key=lambda node: node.group.consensus.leading_term or 0)
        reply = await VirtualNetwork(leader.application.handle).send(send)
        if isinstance(reply, NoReply) or name == leader.me.name:
            return reply
        return reply._replace(leader=f"http://{leader.me.name}")


async def done(_run):
    return "done"


@pytest.mark.parametrize("job_ms", [100, 2_500])
@virtual
async def test_only_the_first_second_of_a_wait_is_spent_at_the_leader(job_ms):
    site = await Site().start()
    leader = await site.serving()
    client = await site.client()
    async with Worker(await site.client(), "default", done):
        for _ in range(2):
            job = await client.create(schedule=After(timedelta(milliseconds=job_ms)))
            began_s = site.loop.time()
            site.polls.clear()
            assert (await client.wait(job.execution_id)).state == "succeeded"
            assert site.loop.time() - began_s < job_ms / 1_000 + 0.05
            first, *later = site.polls
            assert first == (leader.me.name, "wait=1")
            assert [name for name, _ in later] == site.others(leader)[: job_ms > 1_000]


@pytest.mark.parametrize("is_silent", [True, False], ids=["silent", "deposed"])
@virtual
async def test_former_leader_delays_a_result_for_little_more_than_a_second(is_silent):
    site = await Site().start()
    former = (await site.serving()).me.name
    client = await site.client()
    job = await client.create(schedule=After(timedelta(milliseconds=100)))
    await asyncio.sleep(0.05)
    site.isolate(former)
    await asyncio.sleep(2)
    async with Worker(await site.client(), "default", done):
        await asyncio.sleep(0.5)
    site.silent = former if is_silent else ""
    began_s = site.loop.time()
    assert (await client.wait(job.execution_id)).state == "succeeded"
    assert site.polls[0][0] == former
    assert site.loop.time() - began_s <= 1.3


@pytest.mark.parametrize("limit", [{"timeout_ms": 1_000}, {"failover_wait_ms": 1_000}], ids=str)
@pytest.mark.parametrize("has_died", [False, True], ids=["only for the client", "for all"])
@virtual
async def test_silent_leader_does_not_end_the_wait_of_a_client_with_a_short_limit(limit, has_died):
    site = await Site().start()
    client = await site.client(**limit)
    job = await client.create(schedule=After(timedelta(seconds=4)))
    leader = site.silent = (await site.serving()).me.name
    waiting = asyncio.create_task(client.wait(job.execution_id))
    await asyncio.sleep(1.2)
    if has_died:
        site.isolate(leader)
    await asyncio.sleep(2.5)
    async with Worker(await site.client(), "default", done):
        assert (await waiting).state == "succeeded"
    assert site.polls[0][0] == leader
