"""Many queues, and counters across restarts, on real nodes."""

import asyncio
import shutil

import aiohttp
import pytest

from timeball.bench.growth.capacity import fill
from timeball.bench.growth.trial import measure
from timeball.bench.harness.probes import scrape
from timeball.client import Client
from timeball.cluster.dev.local_cluster import LocalCluster

CREATED = "timeball_created_total"


async def test_growth_benchmark_measures_three_thousand_queues_that_come_due_together():
    """`test_growth_work.py` shows that they do not keep the leader from other work."""
    run = await measure("queues", 3_000)
    assert run.count == 3_000
    assert min(run.creates, run.cpu_s, run.memory_mb) > 0


async def test_counters_never_decrease_across_restarts_and_a_disk_replacement(tmp_path):
    async def first_total(name):
        """Scrape a node from its start until it exports the total."""
        async with asyncio.timeout(30):
            while CREATED not in (samples := await scrape(http, cluster.url(name))):  # noqa: ASYNC110
                await asyncio.sleep(0.005)
        return samples[CREATED]

    async with LocalCluster.in_directory(tmp_path) as cluster, aiohttp.ClientSession() as http:
        async with Client(cluster.urls) as client:
            for _ in range(20):
                await client.create(queue="q")
        assert [await first_total(name) for name in cluster.names] == [20] * 3

        for name in cluster.names:
            await cluster.kill(name)
        await cluster.start_node("a")
        async with asyncio.timeout(30):
            while not (alone := await scrape(http, cluster.url("a"))):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        assert CREATED not in alone, "it has applied nothing yet, and cannot without a majority"
        await cluster.start_node("b")
        assert await asyncio.gather(first_total("a"), first_total("b")) == [20, 20]

        shutil.rmtree(cluster.settings.data_dir("c"))
        await cluster.start_node("c")
        assert await first_total("c") == 20


@pytest.mark.real_commands
async def test_nodes_filled_with_step_results_restart_after_a_kill_and_drain():
    filled = await fill("workflow-results", memory_mib=320)
    assert (filled.lost, "memory budget" in filled.refusal) == (0, True)
    assert filled.acknowledged > 50
    assert filled.budget_mib / 2 < filled.state_mib <= filled.budget_mib
