"""A change that a time limit has cancelled may have arrived, so its repeat needs a key."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from timeball.client import Worker, current_execution, task
from timeball.client.testing import VirtualCluster

HOUR = timedelta(hours=1)
slow_sends: list[bool] = []


async def delay_response(jobs, call_next):
    results = await call_next(jobs)
    if slow_sends and slow_sends.pop():
        await asyncio.sleep(10)
    return results


@task
async def order(key: str | None) -> str:
    run = current_execution()
    with suppress(TimeoutError):
        async with asyncio.timeout(2):
            await run.client.create(queue="mail", idempotency_key=key)
    await run.sleep("first", HOUR)
    await run.sleep("second", HOUR)
    return "done"


@pytest.mark.parametrize(("key", "state"), [("receipt", "succeeded"), (None, "dead")])
async def test_replay_repeats_a_cancelled_enqueue_only_if_it_has_a_key(key, state):
    """A test cluster fails the run that a real one would park."""
    async with VirtualCluster() as cluster:
        client = cluster.client(middleware=[delay_response])
        job = await order.submit(client, key)
        slow_sends.append(True)
        async with Worker(client, tasks=[order]):
            await cluster.advance(3 * HOUR)
        assert await job.state() == state
        assert len([each async for each in client.jobs(queue="mail")]) == 1
