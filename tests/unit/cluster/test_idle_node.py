"""An idle single node rarely wakes up or writes, and is as prompt and as watchful as a busy one."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from support.archive import nodes as archive_nodes
from support.auth_nodes import AuthNodes
from support.raft_harness import virtual
from timeball.client import NotificationCondition, NotificationJob
from timeball.client.errors import Unauthenticated
from timeball.cluster.archive.links import InlineLink
from timeball.cluster.archive.queries import StatisticsQuery


@asynccontextmanager
async def monitored(nodes):
    """Start the monitors that a real leader has."""
    node = await (await nodes.start()).serving()
    node.stalls.start(nodes.loop)
    node.clocks.start(nodes.loop)
    checking = asyncio.create_task(node.check_health())
    try:
        yield node
    finally:
        checking.cancel()
        for name in list(nodes.nodes):
            nodes.kill(name)


@virtual
async def test_idle_node_sets_few_timers(monkeypatch):
    nodes, timers = AuthNodes(), []
    async with monitored(nodes):
        client, condition = nodes.client(), NotificationCondition("cluster_near_limit")
        await client.put_notification_rule("all", condition, NotificationJob("tell"))
        await asyncio.sleep(10)
        call_at = nodes.loop.call_at
        monkeypatch.setattr(
            nodes.loop, "call_at", lambda *a, **k: timers.append(a) or call_at(*a, **k)
        )
        await client.claim(worker="w", wait_ms=10_000)
        assert 10 < len(timers) < 70


@virtual
async def test_idle_node_delivers_on_time_and_ends_the_claim_of_a_revoked_key():
    nodes = AuthNodes()
    async with monitored(nodes) as node:
        worker = nodes.client(await nodes.create_key("w", "work"))
        due_s = nodes.loop.time() + 13.3
        await nodes.create(delay_ms=13_300)
        assert (
            await worker.claim(worker="w", queue="q", wait_ms=20_000, lease_ms=600_000)
        ).executions
        assert nodes.loop.time() == pytest.approx(due_s, abs=0.01)

        claim = asyncio.create_task(worker.claim(worker="w", wait_ms=20_000))
        await asyncio.sleep(11)
        assert node.group.pacer.is_idle
        await nodes.revoke("w")
        with pytest.raises(Unauthenticated):
            await asyncio.wait_for(claim, 0.3)


@virtual
async def test_idle_node_notices_a_clock_step_and_a_filling_disk():
    nodes = AuthNodes()
    async with monitored(nodes) as node:
        await asyncio.sleep(20)
        nodes.skews["a"] += 3_000
        await asyncio.sleep(1.1)
        assert b"timeball_clock_step_seconds_count 1" in await node.metrics.scrape()
        nodes.members["a"].disk.capacity = 100 << 20
        await asyncio.sleep(5.5)
        assert [one.kind for one in node.group.member_list.health.problems()] == ["disk_low"]


@virtual
async def test_node_with_peers_never_rests():
    nodes = await AuthNodes("abc").start()
    node = await nodes.serving()
    node.stalls.start(nodes.loop)
    await asyncio.sleep(12)
    assert not node.group.pacer.is_idle


class TimedLink:
    """An inline link with which the archive runs its timer, as it does with a process."""

    def __init__(self):
        self._link = InlineLink()

    def __getattr__(self, name):
        return getattr(self._link, name)


@virtual
async def test_idle_archive_writes_nothing_and_still_shows_the_backlog(tmp_path, monkeypatch):
    monkeypatch.setattr(archive_nodes, "GatedLink", TimedLink)
    nodes = archive_nodes.ArchiveNodes(tmp_path)
    async with monitored(nodes):
        await nodes.create(delay_ms=10**10)
        await asyncio.sleep(10)
        log = tmp_path / "a" / "archive.db-wal"
        written, from_ms = log.read_bytes(), nodes.true_ms()
        await asyncio.sleep(130)
        query = StatisticsQuery(from_ms=from_ms, before_ms=from_ms + 120_000, step_ms=1_000)
        shown = await nodes.archive().statistics(query)
        assert {bucket.backlog for bucket in shown.series[0].buckets} == {1}
        assert log.read_bytes() == written

        await nodes.archive().stop()
        await nodes.restart()
        assert await nodes.archive().statistics(query) == shown
