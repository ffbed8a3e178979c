"""One customer floods a queue of three real nodes, and 1,000 others still get their turns."""

import asyncio

import pytest

from support.api_keys import ADMIN, TESTER
from support.real_clusters import RealCluster
from timeball.client import LimitUse, NewJob, RateLimit, Success

pytestmark = pytest.mark.asyncio(loop_scope="session")
FLOOD = 100_000
CUSTOMERS = [f"customer-{number}" for number in range(1_000)]


async def run_next(client, count):
    """Run jobs, and return their payloads in the order of their leases."""
    started = []
    while len(started) < count:
        size = min(count - len(started), 20)
        claimed = await client.claim(
            worker="w", queue="q", max_executions=size, wait_ms=9_000, tags=["gpu"]
        )
        started += [one.payload for one in claimed.executions]
        if claimed.executions:
            await client.complete([Success(x.execution_id, x.token) for x in claimed.executions])
    return started


@pytest.mark.timeout(600)
@pytest.mark.parametrize("case", ["plain", "rate limit", "tag", "failover"])
async def test_no_customer_waits_for_more_than_one_job_of_a_flood(tmp_path, case):
    shared = {"limits": [LimitUse("api")]} if case == "rate limit" else {}
    own = {"requires": ["gpu"]} if case == "tag" else {}
    async with RealCluster.in_directory(tmp_path) as cluster, TESTER.client(cluster.urls) as client:
        async with ADMIN.client(cluster.urls) as admin:
            await admin.set_limit("api", rate_limit=RateLimit(executions=200, per_ms=1_000))
        for first in range(0, FLOOD, 1_000):
            await client.create_many(
                [
                    NewJob(queue="q", payload=number, partition_key="flood", **shared, **own)
                    for number in range(first, first + 1_000)
                ]
            )
        assert await run_next(client, 250) == list(range(250))
        await client.create_many(
            [NewJob(queue="q", payload=key, partition_key=key, **shared) for key in CUSTOMERS]
        )
        if case == "failover":
            await cluster.kill(await cluster.leader())
            waiting = FLOOD - 250 + len(CUSTOMERS)
            while (await client.queue("q", consistency="strong")).ready != waiting:  # noqa: ASYNC110
                await asyncio.sleep(0.2)
        assert await run_next(client, 1_003) == [250, *CUSTOMERS, 251, 252]
