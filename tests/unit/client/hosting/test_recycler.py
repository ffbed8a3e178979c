"""A process that has reached its limit gives back the jobs that it has not begun."""

import pytest

from timeball.client import App, Retry, Worker
from timeball.client.testing import VirtualCluster
from timeball.client.worker.hosting.recycler import Recycler


@pytest.mark.parametrize("is_batch", [False, True])
async def test_a_job_with_one_attempt_goes_back_unstarted(is_batch):
    app, started = App("shop", retry=Retry(max_attempts=1)), []

    async def one(order: int) -> None:
        started.append(order)

    async def many(orders: list[int]) -> None:
        started.extend(orders)

    pay = app.batch(size=1)(many) if is_batch else app.task(one)
    async with VirtualCluster() as cluster:
        client = cluster.client()
        jobs = [await pay.submit(client, order) for order in range(3)]
        recycler = Recycler(1, None, lambda _: None)
        async with Worker(client, tasks=[pay], middleware=[recycler]):
            await jobs[0].result()
        async with Worker(client, tasks=[pay]):
            for job in jobs:
                await job.result()
    assert started == [0, 1, 2]
