"""A job that expires while a worker holds it unstarted does not start."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import App, Retry, Worker
from timeball.client.testing import VirtualCluster

FOUR_SECONDS = timedelta(seconds=4)


async def states_of(client, jobs):
    return [(await client.execution(job.execution_id)).state for job in jobs]


@pytest.mark.parametrize("max_attempts", [1, 3])
@pytest.mark.parametrize("is_plain", [False, True])
async def test_prefetched_job_expires_and_a_running_one_goes_on(max_attempts, is_plain):
    app, started = App("shop"), []
    options = {"expires_after": FOUR_SECONDS, "retry": Retry(max_attempts=max_attempts)}

    @app.task(**options)
    async def slow(number: int) -> None:
        started.append(number)
        await asyncio.sleep(2.01)

    @app.task(**options)
    def plain(number: int) -> None:
        started.append(number)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        jobs = await slow.aenqueue_many([(0,), (1,)])
        jobs += await (plain if is_plain else slow).aenqueue_many([(2,), (3,)])
        jobs.append(await plain.with_options(expires_after=timedelta(minutes=1)).aenqueue(4))
        async with Worker(client, tasks=app, concurrency=1, prefetch=10):
            await asyncio.sleep(12)
        states = await states_of(client, jobs)
    assert started == [0, 1, 4]
    assert states == ["succeeded", "succeeded", "skipped", "skipped", "succeeded"]


async def test_prefetched_job_is_skipped_while_the_slot_is_still_busy():
    app = App("shop")

    @app.task(expires_after=FOUR_SECONDS)
    async def slow() -> None:
        await asyncio.sleep(60)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        jobs = await slow.aenqueue_many([()] * 3)
        async with Worker(client, tasks=app, concurrency=1, prefetch=10):
            await asyncio.sleep(8)
            states = await states_of(client, jobs)
            await asyncio.sleep(60)
    assert states == ["running", "skipped", "skipped"]


async def test_prefetched_batch_leaves_out_its_expired_jobs():
    app, calls = App("shop"), []

    @app.task
    async def slow() -> None:
        await asyncio.sleep(4.01)

    @app.batch(size=3, wait=timedelta(0))
    async def index(numbers: list[int]) -> None:
        calls.append(numbers)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        await slow.with_options(priority=9).aenqueue()
        jobs = [await index.with_options(expires_after=FOUR_SECONDS).aenqueue(0)]
        jobs += [await index.aenqueue(number) for number in (1, 2)]
        async with Worker(client, tasks=app, concurrency=1, prefetch=10):
            await asyncio.sleep(12)
        states = await states_of(client, jobs)
    assert (calls, states) == ([[1, 2]], ["skipped", "succeeded", "succeeded"])
