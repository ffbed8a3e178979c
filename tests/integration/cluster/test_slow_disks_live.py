"""Real nodes whose every sync is slow replace a leader that dies or pauses, and name the disk."""

import asyncio
import signal
from pathlib import Path

import pytest

from support import slow_syncs
from support.api_keys import TESTER
from support.real_clusters import RealCluster

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.parametrize(("sync_s", "fault"), [(0.25, "kill"), (0.25, "pause"), (0.5, "kill")])
async def test_cluster_on_slow_disks_serves_after_losing_its_leader(
    tmp_path: Path, sync_s: float, fault: str
) -> None:
    cluster = RealCluster.in_directory(tmp_path)
    cluster.launcher = slow_syncs.launcher(tmp_path / "delay")
    async with cluster, TESTER.client(cluster.urls, failover_wait_ms=40_000) as client:
        (tmp_path / "delay").write_text(str(sync_s))
        before = await client.create(queue="slow")
        leader = await cluster.leader()
        if fault == "kill":
            cluster.signal(leader, signal.SIGKILL)
        else:
            cluster.signal(leader, signal.SIGSTOP)
            await asyncio.sleep(2)
            cluster.signal(leader, signal.SIGCONT)
        after = await client.create(queue="slow")
        for created in (before, after):
            assert (await client.job(created.job_id)).queue == "slow"


async def test_attention_list_names_the_slow_disk_of_a_follower(tmp_path: Path) -> None:
    async with RealCluster.in_directory(tmp_path) as cluster:
        leader = await cluster.leader()
        slow = next(name for name in cluster.names if name != leader)
        await cluster.stop_node(slow)
        cluster.launcher = slow_syncs.launcher(tmp_path / "delay")
        await cluster.restart(slow)
        (tmp_path / "delay").write_text("3")
        async with TESTER.client(cluster.url(leader)) as client, asyncio.timeout(60):
            titles = []
            while f"The disk of node {slow} is slow" not in titles:
                await client.create(queue="slow")
                titles = [finding.title for finding in (await client.findings()).findings]
                await asyncio.sleep(0.2)
        assert await cluster.is_ready(leader)
        (tmp_path / "delay").unlink()
        await cluster.wait_ready([slow])  # the problem is still shown
