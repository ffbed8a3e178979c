"""A short sleep stays in its worker if that costs nothing, and never ends early."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import Retry, Worker, current_execution, task
from timeball.client.testing import VirtualCluster


@task
async def nap(duration_ms: int) -> float:
    clock = asyncio.get_running_loop().time
    run = current_execution()
    began = await run.checkpoint("before", now)
    await run.sleep("nap", timedelta(milliseconds=duration_ms))
    return round(1_000 * (clock() - began), 3)


async def now() -> float:
    return asyncio.get_running_loop().time()


async def test_short_sleeps_end_on_time_without_a_suspension():
    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[nap], concurrency=100) as worker:
            jobs = await nap.submit_many(client, [(2_000,)] * 50)
            slept_ms = [await job.result() for job in jobs]
        assert 2_000 <= min(slept_ms) <= max(slept_ms) <= 2_001
        assert worker.counts["suspended"] == 0
        assert [one.status async for one in client.checkpoints(jobs[0].execution_id)] == [
            "done"
        ] * 2


@pytest.mark.parametrize(
    ("duration_ms", "options", "concurrency", "queue"),
    [
        pytest.param(3_001, {}, 10, {}, id="long"),
        pytest.param(500, {"timeout_ms": 200}, 10, {}, id="timeout"),
        pytest.param(500, {"retry": Retry(max_attempts=1)}, 10, {}, id="last attempt"),
        pytest.param(500, {}, 1, {}, id="no spare slot"),
        pytest.param(500, {}, 10, {"max_concurrency": 5}, id="queue with a limit"),
        pytest.param(500, {"concurrency_key": "ann"}, 10, {}, id="concurrency key"),
    ],
)
async def test_other_sleeps_suspend(duration_ms, options, concurrency, queue):
    async with VirtualCluster() as cluster:
        client = cluster.client()
        if queue:
            await client.update_queue("default", **queue)
        async with Worker(client, tasks=[nap], concurrency=concurrency) as worker:
            job = await nap.with_options(**options).submit(client, duration_ms)
            assert await job.result() >= duration_ms - 1
        assert worker.counts["suspended"] == 1


async def test_a_task_can_restart_and_suspend_after_a_short_sleep():
    @task
    async def loop() -> str:
        run = current_execution()
        await run.sleep("pause", timedelta(milliseconds=100))
        if not run.restart_value(bool, False):
            run.restart(True)
        _, word = await asyncio.gather(
            run.sleep("beside", timedelta(milliseconds=100)), run.receive("word", str)
        )
        return word

    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[loop]) as worker:
            job = await loop.submit(client)
            await asyncio.sleep(1)
            assert (worker.counts["suspended"], (await client.queue("default")).suspended) == (2, 1)
            await job.send_message("word", "go")
            assert await job.result() == "go"


async def test_a_sleep_that_a_stopping_worker_interrupts_keeps_its_end_and_its_attempt():
    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[nap]) as worker:
            job = await nap.submit(client, 2_000)
            await asyncio.sleep(1)
            await worker.stop(0)
        async with Worker(client, tasks=[nap]):
            assert 1_999 <= await job.result() <= 2_050
        assert (await client.execution(job.execution_id)).attempts_used == 1
