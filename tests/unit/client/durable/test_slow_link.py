"""Checkpoints get through a link that is too slow for a whole batch of them."""

import asyncio
from datetime import timedelta

from timeball.client import Worker, current_execution, task
from timeball.client.testing import VirtualCluster

BYTES_PER_S = 40_000


async def large_value() -> str:
    return "x" * 60_000


@task
async def store_large_value() -> int:
    return len(await current_execution().checkpoint("value", large_value))


async def test_batch_of_checkpoints_that_times_out_is_sent_again_in_smaller_ones():
    async with VirtualCluster() as cluster:
        handle = cluster.way._handle

        async def handle_after_the_transfer(request):
            await asyncio.sleep(len(request.body) / BYTES_PER_S)
            return await handle(request)

        cluster.way._handle = handle_after_the_transfer
        client = cluster.client()
        jobs = await store_large_value.submit_many(client, [()] * 10)
        async with Worker(client, tasks=[store_large_value]):
            await cluster.run_until_idle(within=timedelta(minutes=3))
        assert [await job.result() for job in jobs] == [60_000] * 10
