"""Debounced submits to three real nodes while the leader is killed."""

import asyncio
from pathlib import Path

import pytest

from support.api_keys import DEVELOPER, real_worker
from support.real_clusters import RealCluster
from timeball.client import Debounce, task

pytestmark = pytest.mark.asyncio(loop_scope="session")
SUBMITS = 1_000


async def test_a_thousand_debounced_submits_across_a_failover_give_one_run(tmp_path: Path) -> None:
    """The delay is an hour, however slow the machine is. The last submit shortens it."""
    runs: list[int] = []

    @task(debounce=Debounce(delay_ms=3_600_000, key="all"))
    async def reindex(version: int) -> int:
        runs.append(version)
        return version

    cluster = RealCluster.in_directory(tmp_path)
    async with cluster, DEVELOPER.client(cluster.urls, timeout_ms=60_000) as client:
        leader = await cluster.leader()
        async with real_worker(client, tasks=[reindex]):
            submits = [asyncio.create_task(reindex.submit(client, n)) for n in range(SUBMITS - 1)]
            await submits[SUBMITS // 10]
            await cluster.kill(leader)
            jobs = await asyncio.gather(*submits)
            soon = reindex.with_options(debounce=Debounce(delay_ms=100, key="all"))
            jobs.append(await soon.submit(client, SUBMITS - 1))
            assert await jobs[0].result(wait_ms=60_000) == SUBMITS - 1
        (stored,) = [job async for job in client.jobs(consistency="strong")]
    assert runs == [SUBMITS - 1]
    assert {job.execution_id for job in jobs} == {jobs[0].execution_id}
    assert stored.version == SUBMITS, "each submit was applied exactly once"
