"""`enqueue` and `aenqueue` create one job with the current client."""

import asyncio

import pytest

from timeball.client import App, Every, Worker, use_client
from timeball.client.testing import VirtualCluster

app = App("shop", queue="shop")


@app.task
async def double(number: int) -> int:
    return 2 * number


@app.task
def in_thread(number: int) -> int:
    return double.enqueue(number).result()


@app.task(schedule=Every(3_600_000))
async def hourly(full: bool = False) -> bool:
    return full


@pytest.fixture
async def client():
    async with VirtualCluster(patience_s=60) as cluster:
        with use_client(client := cluster.client()):
            yield client


async def test_a_task_enqueues_with_its_workers_client(client):
    async with Worker(client, tasks=[double, in_thread]):
        job = await in_thread.aenqueue(4)
        assert await job.result() == 8
        assert await in_thread.aget_result(job.execution_id) == 8


async def test_a_periodic_task_is_enqueued_once(client):
    await hourly.aenqueue()
    await asyncio.to_thread(hourly.enqueue, full=True)
    assert len([job async for job in client.jobs()]) == 2
    assert [each async for each in client.schedules()] == []
