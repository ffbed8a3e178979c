"""How much a claim gets: bursts are spread, and backlogs, distance and streams make it large."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack

import pytest

from support.virtual_latency import Distant, lease_ahead
from timeball.client import At, NewJob, Worker, Workflow, current_execution, task
from timeball.client.testing import VirtualCluster


@pytest.fixture
async def cluster(monkeypatch):
    lease_ahead(monkeypatch)
    async with VirtualCluster() as cluster:
        yield cluster


@task
async def sleep(ms: int) -> None:
    await asyncio.sleep(ms / 1_000)


class Lags:
    """A handler that records how late each execution started."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.ms = []

    async def __call__(self, context):
        self.ms.append(self.cluster.now_ms - context.delivery.due_ms)


async def stream(cluster, count, start_ms=100):
    """Submit jobs that come due one per millisecond."""
    first_ms = cluster.now_ms + start_ms
    jobs = [NewJob(schedule=At(first_ms + number)) for number in range(count)]
    return await cluster.client().create_many(jobs)


async def at_once(cluster):
    await sleep.submit_many(cluster.client(), [(5_000,)] * 6)


async def for_one_due_time(cluster):
    later = sleep.with_options(schedule=At(cluster.now_ms + 300))
    await later.submit_many(cluster.client(), [(5_000,)] * 6)


async def as_a_group_after_a_step(cluster):
    first = sleep.step(0)
    await Workflow([sleep.step(5_000).after(first) for _ in range(6)]).submit(cluster.client())


@pytest.mark.parametrize("short_jobs_before", [0, 300])
@pytest.mark.parametrize("submit", [at_once, for_one_due_time, as_a_group_after_a_step])
async def test_six_long_jobs_are_split_between_two_idle_workers(cluster, submit, short_jobs_before):
    async with (
        Worker(cluster.client(), tasks=[sleep]) as first,
        Worker(cluster.client(), tasks=[sleep]) as second,
    ):
        await sleep.submit_many(cluster.client(), [(0,)] * short_jobs_before)
        await cluster.advance(seconds=1)
        await submit(cluster)
        await cluster.advance(seconds=1)
        running = [one.counts["claimed"] - one.counts["completed"] for one in (first, second)]
        assert running == [3, 3]
        await cluster.run_until_idle()


async def test_a_burst_is_not_shared_with_a_worker_that_lacks_its_task(cluster):
    @task
    async def other() -> None:
        raise AssertionError(current_execution())

    client = Distant(cluster)
    async with Worker(client, tasks=[sleep]), Worker(cluster.client(), tasks=[other]):
        await cluster.advance(seconds=1)
        await at_once(cluster)
        await cluster.run_until_idle()
    assert client.granted == [6]


async def test_a_claim_without_a_share_takes_the_whole_burst(cluster):
    client = cluster.client()
    claims = [
        asyncio.create_task(client.claim(worker=name, max_executions=10, wait_ms=500))
        for name in "ab"
    ]
    await cluster.advance(milliseconds=1)
    await client.create_many([NewJob()] * 6)
    assert [len((await claim).executions) for claim in claims] == [6, 0]


async def test_claims_of_short_jobs_stay_large_beside_idle_workers(cluster):
    clients = [Distant(cluster) for _ in range(4)]
    async with AsyncExitStack() as stack:
        for client in clients:
            await stack.enter_async_context(Worker(client, "default", Lags(cluster)))
        for number in range(50):
            if number == 40:
                for client in clients:
                    client.granted.clear()
            await cluster.client().create_many([NewJob()] * 20)
            await cluster.advance(milliseconds=2)
    assert Counter(size for client in clients for size in client.granted) == {20: 10}


@pytest.mark.slow
async def test_a_distant_worker_drains_a_backlog_with_few_large_claims(cluster):
    await cluster.client().create_many([NewJob()] * 6_000)
    client, handler = Distant(cluster, one_way_ms=50), Lags(cluster)
    async with Worker(client, "default", handler) as worker:
        await cluster.advance(seconds=2)
        assert len(handler.ms) == 6_000
    assert len(client.granted) < 40
    assert worker.counts["released"] == 0


@pytest.mark.parametrize("clock_error_ms", [0, 5_000, -5_000])
async def test_steady_stream_of_jobs_is_delivered_ahead_and_none_starts_early(
    cluster, clock_error_ms
):
    client, handler = Distant(cluster, clock_error_ms=clock_error_ms), Lags(cluster)
    async with Worker(client, "default", handler):
        await stream(cluster, 400)
        await cluster.advance(seconds=1)
    assert len(handler.ms) == 400
    assert min(handler.ms) >= 0
    assert max(handler.ms) <= 1
    assert max(handler.ms[50:]) == 0, "only a new worker's first, small claims wait at the leader"
    assert len(client.granted) < 60


async def test_an_immediate_job_overtakes_jobs_that_were_delivered_ahead(cluster):
    handler = Lags(cluster)
    async with Worker(cluster.client(), "default", handler) as worker:
        await stream(cluster, 300)
        await cluster.advance(milliseconds=250)
        assert worker.counts["claimed"] > len(handler.ms) + 10
        job = await cluster.client().create()
        await cluster.advance(milliseconds=1)
        assert (await cluster.client().execution(job.execution_id)).state == "succeeded"


async def test_a_stopping_worker_releases_jobs_that_were_delivered_ahead(cluster):
    first, second = Lags(cluster), Lags(cluster)
    async with Worker(cluster.client(), "default", first) as worker:
        created = await stream(cluster, 300)
        await cluster.advance(milliseconds=250)
    assert worker.counts["released"] > 10
    async with Worker(cluster.client(), "default", second):
        await cluster.advance(seconds=1)
    assert len(first.ms + second.ms) == 300
    assert min(first.ms + second.ms) >= 0
    next_one = await cluster.client().execution(created[len(first.ms)].execution_id)
    assert next_one.attempts_used == 1


@pytest.mark.parametrize("options", [{}, {"prefetch": True}, {"ahead": True}])
async def test_claim_gets_nothing_early_unless_it_requests_delivery_ahead(cluster, options):
    await stream(cluster, 50)
    claimed = await cluster.client().claim(worker="w", max_executions=50, wait_ms=500, **options)
    assert claimed.now_ms == 0
    assert max(delivery.due_ms for delivery in claimed.executions) <= cluster.now_ms
