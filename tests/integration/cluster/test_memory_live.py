"""Real nodes refuse work before they run out of memory, and keep room for other queues."""

import asyncio
import sys

import pytest
from click.testing import CliRunner

from support.api_keys import ADMIN, APP, READER, key_for
from support.real_clusters import RealCluster
from timeball.client.cli import main


async def create_batch(cluster, queue, count, payload=None):
    """Return how many jobs were created, and the problem of the last one, if it was refused."""
    jobs = [{"queue": queue, "payload": payload}] * count
    url = f"{cluster.urls[0]}/v1/jobs/batch"
    async with APP.session() as http, http.post(url, json={"jobs": jobs}) as response:
        assert response.status == 200, await response.text()
        results = (await response.json())["results"]
    return sum(one["status"] == "created" for one in results), results[-1].get("problem")


@pytest.mark.real_commands
async def test_a_node_with_little_memory_refuses_large_jobs_and_restarts(tmp_path, monkeypatch):
    limited = tmp_path / "python"
    limited.write_text(f'#!/bin/sh\nulimit -v {400 * 1024}\nexec "{sys.executable}" "$@"\n')
    limited.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(limited))
    async with RealCluster.in_directory(tmp_path / "nodes", names=["a"]) as cluster:
        stored, problem = 0, None
        while problem is None:
            created, problem = await create_batch(cluster, "large", 15, "x" * 65_000)
            stored += created
        assert problem["status"] == 429
        assert "memory budget" in problem["detail"]
        assert await create_batch(cluster, "small", 10) == (10, None)
        await cluster.kill("a")
        await cluster.restart("a")
        async with READER.client(cluster.urls) as client:
            assert (await client.queue("large")).scheduled == stored > 100
            view = await client.cluster()
        assert "memory budget" in view.memory_warning
        assert 0.6 < view.state_bytes / view.state_budget_bytes < 0.8


async def test_full_queue_leaves_capacity_for_other_queues_and_obeys_its_quota(tmp_path):
    local = RealCluster.in_directory(tmp_path, names=["a"], limits={"max_pending": 100})
    async with local as cluster, ADMIN.client(cluster.urls) as client:
        created, problem = await create_batch(cluster, "loop", 100)
        assert await create_batch(cluster, "mail", 1) == (1, None)
        assert (created, problem["status"]) == (90, 429)
        assert "its share" in problem["detail"]

        command = "queue set mail --max-pending 3 --max-size 10KB"
        env = key_for(command).variables(cluster.urls)
        assert (await asyncio.to_thread(CliRunner().invoke, main, command, env=env)).exit_code == 0
        queue = await client.queue("mail")
        assert (queue.max_pending, queue.max_bytes) == (3, 10_240)
        assert 0 < queue.used_bytes < 1_000
        assert (await create_batch(cluster, "mail", 1, "x" * 10_000))[0] == 0
        created, problem = await create_batch(cluster, "mail", 5)
        assert created == 2
        assert "quota" in problem["detail"]
        await client.update_queue("mail", max_pending=None)
        assert await create_batch(cluster, "mail", 1) == (1, None)
