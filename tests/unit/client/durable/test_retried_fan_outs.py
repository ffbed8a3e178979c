"""The retry of a dead letter makes the call that it has died of again, whatever ran beside it."""

import asyncio
from datetime import date, timedelta

import pytest

from timeball import App, ChildFailed, Cron, NonRetryable, current_execution
from timeball.client import Worker
from timeball.client.testing import VirtualCluster

DAYS = [date(2025, 12, day) for day in range(1, 8)]


async def gather(branches):
    await asyncio.gather(*branches)


async def gather_and_raise(branches):
    for outcome in await asyncio.gather(*branches, return_exceptions=True):
        if isinstance(outcome, Exception):
            raise outcome


async def task_group(branches):
    async with asyncio.TaskGroup() as group:
        for branch in branches:
            group.create_task(branch)


async def retried(cluster, job):
    """Return the state of a dead letter after its retry."""
    assert await job.state() == "dead"
    await cluster.client().retry_execution(job.id)
    await cluster.advance(minutes=1)
    return await job.state()


@pytest.mark.parametrize("join", [gather, gather_and_raise, task_group])
async def test_retry_waits_again_for_each_day_that_had_failed(join):
    app = App("etl")
    broken = {DAYS[0], DAYS[3]}

    @app.task(name="daily", schedule=Cron("@daily"))
    async def daily() -> None:
        if current_execution().scheduled_at_local.date() in broken:
            raise NonRetryable("bad data")

    @app.task(name="weekly")
    async def weekly() -> None:
        await join([current_execution().wait_for(f"day {day}", daily, at=day) for day in DAYS])

    async with VirtualCluster(tasks=app) as cluster:
        await daily.abackfill(DAYS[0], DAYS[-1])
        await cluster.advance(minutes=1)
        job = await weekly.aenqueue()
        await cluster.advance(minutes=1)
        assert await retried(cluster, job) == "dead"
        broken.clear()
        await daily.abackfill(DAYS[0], DAYS[-1], again=True)
        assert await retried(cluster, job) == "succeeded"


class Partitions:
    """A "bad" stage fails after a "good" one has ended, while the parent has no worker."""

    def __init__(self, body):
        app = App("etl")
        self.steps = []
        self.items = []
        self.is_broken = True

        @app.task(name="stage", queue="stages")
        async def stage(name: str) -> None:
            await asyncio.sleep(20 if "bad" in name else 10)
            if "bad" in name and self.is_broken:
                raise NonRetryable("bad data")
            self.steps.append(name)

        @app.task(name="parent")
        async def parent() -> None:
            await body(lambda name: current_execution().call(name, stage.step(name)))

        self.stage = stage
        self.parent = parent

    async def state_after_retries(self, count=1, stream=None):
        async with VirtualCluster() as cluster, Worker(cluster.client(), tasks=[self.stage]):
            async with Worker(cluster.client(), tasks=[self.parent]):
                job = await self.parent.aenqueue()
                await cluster.advance(seconds=5)
            await cluster.advance(seconds=30)
            async with Worker(cluster.client(), tasks=[self.parent]):
                await cluster.advance(timedelta(minutes=1))
                self.is_broken = False
                states = [await retried(cluster, job) for _ in range(count)]
                if states[-1] == "succeeded" and stream:
                    self.items = [item async for item in job.stream(stream, str)]
                return states[-1]


@pytest.mark.parametrize("join", [gather, task_group])
async def test_retry_resumes_a_child_whose_sibling_had_gone_on(join):
    async def body(call):
        async def chain(partition):
            await call(f"fetch {partition}")
            await call(f"load {partition}")

        await join([chain("bad"), chain("good")])

    partitions = Partitions(body)
    assert await partitions.state_after_retries() == "succeeded"
    assert sorted(partitions.steps) == ["fetch bad", "fetch good", "load bad", "load good"]


@pytest.mark.parametrize("is_enqueued", [False, True])
async def test_retry_leaves_a_child_alone_whose_failure_the_task_has_undone(is_enqueued):
    async def body(call):
        try:
            await asyncio.gather(call("fetch bad"), call("fetch good"))
        except ChildFailed:
            if is_enqueued:
                for name in ("undo", "alert"):
                    await partitions.stage.aenqueue(name)
            else:
                await asyncio.gather(call("undo"), call("alert"))
            raise

    partitions = Partitions(body)
    assert await partitions.state_after_retries(2) == "dead"
    assert sorted(partitions.steps) == ["alert", "fetch good", "undo"]


async def test_retry_of_a_failed_compensation_leaves_the_earlier_failures_alone():
    async def body(call):
        try:
            await asyncio.gather(call("bad hotel"), call("bad car"), call("flight"))
        except ChildFailed:
            await call("bad refund")
            raise

    partitions = Partitions(body)
    assert await partitions.state_after_retries(2) == "dead"
    assert partitions.steps == ["flight", "bad refund"]


async def test_retry_replaces_the_items_that_the_task_has_written_as_it_died():
    async def body(call):
        async def chain(partition):
            await call(f"fetch {partition}")
            await call(f"load {partition}")

        try:
            await asyncio.gather(chain("bad"), chain("good"))
        except ChildFailed:
            current_execution().write("status", "failed")
            raise
        current_execution().write("status", "done")

    partitions = Partitions(body)
    assert await partitions.state_after_retries(stream="status") == "succeeded"
    assert partitions.items == ["done"]
