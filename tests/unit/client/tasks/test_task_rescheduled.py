"""A job's handle and its execution id keep working after its schedule has changed."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import After, Every, Worker, task
from timeball.client.errors import NotFound
from timeball.client.testing import VirtualCluster

HOUR = timedelta(hours=1)


@task
async def answer() -> int:
    return 42


@pytest.fixture
async def client():
    async with VirtualCluster() as cluster, cluster.client() as client:
        worker = Worker(cluster.client(), tasks=[answer])
        worker.start()
        yield client
        await worker.stop()


@pytest.mark.parametrize("already_waiting", [False, True])
async def test_the_result_of_a_rescheduled_job_is_returned(client, already_waiting):
    job = await answer.with_options(schedule=After(HOUR)).submit(client)
    waiting = [asyncio.ensure_future(job.result()) for _ in range(already_waiting)]
    await asyncio.sleep(1)
    await client.update_job(job.job_id, schedule=After(2 * HOUR))
    await client.update_job(job.job_id, schedule=After(delay_ms=1_000))
    assert await asyncio.gather(job.result(), *waiting) == [42] * (1 + already_waiting)
    assert await answer.result(client, job.execution_id) == 42
    assert (await client.execution(job.execution_id)).execution_id != job.execution_id


async def test_a_wrong_id_of_a_job_that_was_not_edited_is_not_found(client):
    job = await answer.submit(client)
    with pytest.raises(NotFound):
        await client.execution(f"{job.job_id}-1")


@pytest.mark.parametrize("max_runs", [None, 1])
async def test_the_handle_of_a_recurring_job_follows_its_new_schedule(client, max_runs):
    job = await answer.with_options(schedule=Every(HOUR)).submit(client)
    await client.update_job(job.job_id, schedule=Every(interval_ms=60_000, max_runs=max_runs))
    await asyncio.sleep(90)
    assert await job.result() == 42


async def test_following_a_rescheduled_job_does_not_extend_the_result_wait(client):
    job = await answer.with_options(schedule=After(HOUR)).submit(client)
    waiting = asyncio.ensure_future(client.wait(job.execution_id, wait_ms=10_000))
    await asyncio.sleep(8)
    await client.update_job(job.job_id, schedule=After(2 * HOUR))
    await asyncio.sleep(4)
    assert waiting.result().state == "scheduled"
