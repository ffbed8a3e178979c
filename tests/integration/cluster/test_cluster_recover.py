"""`timeball recover` on the disk of a real node that had lagged."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from support.api_keys import READER, WORKER
from support.real_clusters import RealCluster
from timeball.client.messages import Delivery, Success
from timeball.cluster.cli.server import main


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[RealCluster]:
    async with RealCluster.in_directory(tmp_path) as cluster:
        yield cluster


async def test_cluster_recovered_from_a_lagging_disk_reuses_no_id_and_keeps_its_history(
    cluster: RealCluster,
) -> None:
    async def run_a_job() -> Delivery:
        async with WORKER.client(cluster.urls) as client:
            await client.create()
            claimed = await client.claim(worker="w", wait_ms=30_000, lease_ms=600_000)
            (delivery,) = claimed.executions
            await client.complete([Success(delivery.execution_id, delivery.token)])
            return delivery

    survivor, *lost = cluster.names
    await run_a_job()
    await cluster.caught_up([survivor])
    await cluster.stop_node(survivor)
    last = [await run_a_job() for _ in range(10)][-1]
    for name in lost:
        await cluster.kill(name)
        shutil.rmtree(cluster.settings.data_dir(name))
    asked = ("recover", "--config", str(cluster.config), "--survivor", survivor)
    assert CliRunner().invoke(main, [*asked, "--force-new-cluster"]).exit_code == 0
    for name in cluster.names:
        await cluster.start_node(name)
    await cluster.wait_ready()

    first = await run_a_job()
    assert int(first.job_id) > int(last.job_id)
    assert first.token > last.token
    async with READER.client(cluster.url(lost[0])) as client, asyncio.timeout(30):
        while (archive := (await client.cluster()).archive).executions < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    assert (archive.executions, archive.complete_since_at) == (2, None)
