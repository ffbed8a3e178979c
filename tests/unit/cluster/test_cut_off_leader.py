"""A leader that has lost its followers does not know whether another leader counts its leases."""

import asyncio
import contextlib

import pytest

from support.raft_harness import virtual
from support.reachable_nodes import ReachableNodes
from timeball.client import Retry, Unavailable
from timeball.client.messages import Hold

LEASE_MS = 3_000


async def leader_with_a_lease(timeout_ms):
    nodes = ReachableNodes()
    nodes._config += f"\n[process]\nelection_timeout_ms = {timeout_ms}\n"
    await nodes.start()
    leader = await nodes.serving()
    client = nodes.connect(leader.me.name)
    await client.create(queue="q", retry=Retry(max_attempts=2, backoff="list", delays_ms=(1,)))
    (delivery,) = (await client.claim(worker="first", queue="q", lease_ms=LEASE_MS)).executions
    return nodes, leader, client, Hold(delivery.execution_id, delivery.token)


@pytest.mark.parametrize(("timeout_ms", "links_break"), [(400, False), (400, True), (1_500, False)])
@virtual
async def test_a_cut_off_leader_promises_no_more_than_its_successor_grants(timeout_ms, links_break):
    nodes, leader, client, hold = await leader_with_a_lease(timeout_ms)
    nodes.isolate(leader.me.name)
    for name in nodes.others(leader) if links_break else ():
        nodes[name].endpoint.receiver.on_disconnected(leader.me.name)
    promised_s = 0.0
    with contextlib.suppress(Unavailable):
        while True:
            sent_s = nodes.loop.time()
            (beat,) = await client.heartbeat([hold], timeout_ms=100)
            promised_s = sent_s + beat.lease_remaining_ms / 1_000
            await asyncio.sleep(0.05)

    others = nodes.connect(*nodes.others(leader))
    assert (await others.claim(worker="second", queue="q", wait_ms=20_000)).executions
    assert 0 < promised_s <= nodes.loop.time()


@virtual
async def test_a_heartbeat_asks_the_followers_only_while_they_are_silent():
    nodes, leader, client, hold = await leader_with_a_lease(400)
    stats = leader.group.consensus.stats
    rounds = stats.read_rounds
    for _ in range(20):
        await asyncio.sleep(0.013)
        await client.heartbeat([hold])
    assert stats.read_rounds == rounds

    for name in nodes.others(leader):
        nodes.pause(name)
        nodes.loop.call_later(0.3, nodes.resume, name)
    await asyncio.sleep(0.2)
    (beat,) = await client.heartbeat([hold])
    assert (beat.verdict, stats.read_rounds) == ("extended", rounds + 1)
