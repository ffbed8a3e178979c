"""Urgent jobs go first at a named limit, however many customers wait there."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import App, RateLimit
from timeball.client.testing import VirtualCluster

ORDINARY = 5
URGENT = 9
LIMITS = {
    "rate": {"rate_limit": RateLimit(executions=20, per=timedelta(minutes=1))},
    "concurrency": {"max_concurrency": 20},
}


@pytest.mark.parametrize("customers", [1, 100])
@pytest.mark.parametrize("key", ["partition", "limit"])
@pytest.mark.parametrize("limit", LIMITS)
async def test_urgent_jobs_get_all_the_room_that_opens_at_once(limit, key, customers):
    app = App("shop")
    limits = [app.limit("partner", **LIMITS[limit])]
    if key == "limit":
        limits.append(app.limit("tenant", max_concurrency=50).per("customer"))
    starts = []

    @app.task(name="send", limits=limits)
    async def send(customer: str, priority: int) -> None:
        starts.append(priority)
        await asyncio.sleep(30)

    async def enqueue(customer, priority):
        partition_key = customer if key == "partition" else None
        task = send.with_options(priority=priority, partition_key=partition_key)
        await task.aenqueue(customer, priority)

    async with VirtualCluster() as cluster, app.running(concurrency=50):
        for number in range(120):
            await enqueue(f"customer-{number % customers}", ORDINARY)
        await cluster.advance(seconds=10)
        assert starts == [ORDINARY] * 20  # the limit is used up
        for _ in range(20):
            await enqueue("ann", URGENT)
        await cluster.run_until_idle()
    assert starts[20:40] == [URGENT] * 20
