"""Log time that is ahead of every clock: how nodes report it, and the repair."""

import asyncio

import pytest

from support.clock_nodes import DECADE_MS, HOUR_MS, Nodes, claim
from support.raft_harness import virtual
from timeball.cluster.maintenance.log_time import ClocksDisagree
from timeball.cluster.state.schema.operations import CreateJobs, NewJob


async def with_log_time_ahead(cluster):
    await cluster.start()
    await cluster.serving()
    cluster.set_all(DECADE_MS)
    await cluster.create(delay_ms=DECADE_MS)
    cluster.set_all(0)
    await asyncio.sleep(1)
    return await cluster.serving()


@pytest.mark.parametrize("names", ["a", "abc"])
@virtual
async def test_log_time_ahead_is_reported_and_repaired(names):
    cluster = Nodes(names)
    leader = await with_log_time_ahead(cluster)
    for node in cluster.nodes.values():
        assert not node.group.ready
        assert "3650 days ahead" in node.group.log_time.problem
    delayed = await cluster.create(delay_ms=1_000)
    first, second = await asyncio.gather(
        leader.group.log_time.repair(), leader.group.log_time.repair()
    )
    assert first == second > DECADE_MS - 5_000
    await cluster.serving()
    assert [lease.execution for lease in await claim(leader, wait_ms=1_100)] == [delayed]
    assert abs(await cluster.error_ms()) < 50
    await cluster.settled()
    assert all(node.group.ready for node in cluster.nodes.values())
    assert await leader.group.log_time.repair() == 0


@virtual
async def test_writes_during_a_repair_do_not_bring_the_wrong_log_time_back():
    cluster = Nodes()
    leader = await with_log_time_ahead(cluster)
    cluster.wire.latency_s = 0.015
    entries = leader.group.commit.entries
    repair = asyncio.ensure_future(leader.group.log_time.repair())
    await cluster.wait(lambda: leader.group.commit.entries > entries)
    write = leader.group.commit.propose(CreateJobs("", [NewJob("q", b"")]))
    await asyncio.gather(repair, write, return_exceptions=True)
    cluster.wire.latency_s = 0.001
    assert abs(await cluster.error_ms()) < 50


@virtual
async def test_a_former_leader_does_not_bring_the_wrong_log_time_back():
    cluster = Nodes()
    old = await with_log_time_ahead(cluster)
    cluster[old.me.name].engine.leadership.hand_over()
    await asyncio.sleep(0.2)
    await (await cluster.serving()).group.log_time.repair()
    third = next(name for name in cluster.others(old) if name != cluster.leader.name)
    await cluster.settled()
    cluster.kill(third)
    cluster.leader.engine.leadership.hand_over()
    await asyncio.sleep(0.2)
    assert await cluster.serving() is old
    assert abs(await cluster.error_ms()) < 50


@virtual
async def test_log_time_is_not_set_to_a_clock_that_no_majority_confirms():
    cluster = await Nodes().start()
    await cluster.create()
    for name in "abc":
        cluster.kill(name)
    cluster.skews |= {"a": -HOUR_MS, "b": -2 * HOUR_MS}
    await cluster.start("a", "b")
    await asyncio.sleep(5)
    with pytest.raises(ClocksDisagree):
        await (await cluster.serving()).group.log_time.repair()
