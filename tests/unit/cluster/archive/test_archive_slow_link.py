"""A node copies the history over a slow link, which Raft's messages share."""

import asyncio

import pytest

from support.archive.nodes import ArchiveNodes
from support.raft_harness import virtual

MEGABIT = 125_000


async def stop_a_follower(cluster):
    """Return the names of the leader, of the follower that will copy, and of the other one."""
    leader = (await cluster.serving()).group.consensus.leader
    copier, other = (name for name in "abc" if name != leader)
    cluster.kill(copier)
    return leader, copier, other


async def write_until_copied(cluster, copier):
    """Return how long the copy took, and the slowest write meanwhile."""
    clock = cluster.loop.time
    began = clock()
    slowest_s = 0.0
    while cluster.archive(copier).status().state != "complete":
        assert clock() - began < 300, "the copy does not finish"
        sent = clock()
        await cluster.submit()
        slowest_s = max(slowest_s, clock() - sent)
        await asyncio.sleep(0.2)
    return clock() - began, slowest_s


async def start_copy(cluster, copier, other, *, bytes_per_s, latency_s=0.0005):
    """The leader then needs the copier for a majority, and is its only source."""
    await cluster.compact()
    cluster.kill(other)
    cluster.wire.bytes_per_s[copier] = bytes_per_s
    cluster.wire.latency_s = latency_s
    await cluster.start(copier)
    await cluster.wait(lambda: cluster.archive(copier).storage.summary.gaps)
    await cluster.submit()


@virtual
@pytest.mark.parametrize(
    ("rate", "latency_s"),
    [(2 * MEGABIT, 0.0005), (MEGABIT / 2, 0.0005), (2 * MEGABIT, 0.05), (1_000 * MEGABIT, 0.0005)],
)
async def test_copy_uses_the_link_but_lets_writes_go_first(tmp_path, rate, latency_s):
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        _, copier, other = await stop_a_follower(cluster)
        holds = await cluster.run(1, noise=500_000)  # one row is many seconds of the link
        for _ in range(20):
            holds += await cluster.run(100, noise=1_000)
        await start_copy(cluster, copier, other, bytes_per_s=rate, latency_s=latency_s)
        took_s, slowest_s = await write_until_copied(cluster, copier)
        assert slowest_s < 0.25 + 2 * latency_s
        assert took_s < 2 + 2.5 * 2_600_000 / rate
        assert await cluster.found(copier) == holds


@virtual
async def test_statistics_of_many_queues_cross_a_slow_link(tmp_path):
    async with ArchiveNodes(tmp_path, "abc") as cluster:
        leader, copier, other = await stop_a_follower(cluster)
        for number in range(200):
            await cluster.run(1, queue=f"{number:060}")
        await start_copy(cluster, copier, other, bytes_per_s=MEGABIT / 4)
        await write_until_copied(cluster, copier)
        assert await cluster.total(copier) == await cluster.total(leader)
