"""A job's key stays taken while a thread still works for it, although its handler has ended."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest

from timeball.client import Retry, Worker
from timeball.client.testing import VirtualCluster

POOL = ThreadPoolExecutor(4)


@pytest.fixture
async def cluster():
    async with VirtualCluster(patience_s=0.02) as cluster:
        await cluster.client().update_queue("default", max_concurrency_per_key=1)
        yield cluster


class Slow:
    """Handlers that leave `work` running in a thread."""

    def __init__(self):
        self.entered = threading.Event()
        self.may_end = threading.Event()

    def work(self):
        self.entered.set()
        self.may_end.wait(60)

    async def to_thread(self, _):
        await asyncio.to_thread(self.work)

    async def executor(self, _):
        await asyncio.get_running_loop().run_in_executor(POOL, self.work)

    async def checkpoint(self, run):
        await run.checkpoint("step", self.work)

    async def thread_in_checkpoint(self, run):
        async def step():
            await asyncio.to_thread(self.work)

        await run.checkpoint("step", step)

    async def sibling_fails(self, _):
        async def fail():
            await self.until_entered()
            raise ValueError

        await asyncio.gather(asyncio.to_thread(self.work), fail())

    async def gives_up(self, _):
        working = asyncio.ensure_future(asyncio.to_thread(self.work))
        await self.until_entered()
        with suppress(TimeoutError):
            await asyncio.wait_for(working, 1)

    def plain_gives_up(self, _):
        with suppress(TimeoutError):
            POOL.submit(self.work).result(0.01)

    async def forgets(self, _):
        POOL.submit(self.work)

    async def until_entered(self):
        """Virtual time stands still meanwhile."""
        while not self.entered.wait(0.001):  # noqa: ASYNC110
            await asyncio.sleep(0)


@pytest.fixture
def slow():
    handlers = Slow()
    yield handlers
    handlers.may_end.set()


def worker_for(client, handler):
    """Jobs with the payload "next" do nothing."""

    async def awaited(run):
        if run.payload != "next":
            await handler(run)

    def plain(run):
        if run.payload != "next":
            handler(run)

    return Worker(client, "default", plain if "plain" in handler.__name__ else awaited)


async def check_next_job_waits(cluster, slow):
    client = cluster.client()
    following = await client.create(payload="next", concurrency_key="k")
    other = await client.create(payload="next", concurrency_key="other")
    await cluster.advance(seconds=4)
    assert (await client.execution(following.execution_id)).state == "scheduled"
    cluster._time._max_freeze_s = 60  # so that the threads take no virtual time from here on
    slow.may_end.set()
    for job in (following, other):
        while (await client.execution(job.execution_id)).state != "succeeded":
            await asyncio.to_thread(threading.Event().wait, 0.002)
            await asyncio.sleep(0.01)


@pytest.mark.parametrize("end", ["cancel", "deadline", "timeout"])
@pytest.mark.parametrize("kind", ["to_thread", "executor", "checkpoint", "thread_in_checkpoint"])
async def test_interrupted_job_keeps_its_key_until_its_thread_ends(cluster, slow, kind, end):
    client = cluster.client()
    limit = {"deadline": {"deadline_ms": 1_000}, "timeout": {"timeout_ms": 1_000}}.get(end, {})
    async with worker_for(client, getattr(slow, kind)):
        job = await client.create(concurrency_key="k", retry=Retry(1), **limit)
        await slow.until_entered()
        if end == "cancel":
            await client.cancel(job.job_id)
        await check_next_job_waits(cluster, slow)
    view = await client.execution(job.execution_id)
    assert view.state == ("dead" if end == "timeout" else "cancelled")


@pytest.mark.parametrize(
    ("kind", "state"),
    [("sibling_fails", "dead"), ("gives_up", "succeeded"), ("plain_gives_up", "succeeded")],
)
async def test_job_that_stops_waiting_for_its_thread_keeps_its_key(cluster, slow, kind, state):
    client = cluster.client()
    async with worker_for(client, getattr(slow, kind)):
        job = await client.create(concurrency_key="k", retry=Retry(1))
        await slow.until_entered()
        await check_next_job_waits(cluster, slow)
    assert (await client.execution(job.execution_id)).state == state


@pytest.mark.parametrize(("kind", "key"), [("forgets", {"concurrency_key": "k"}), ("gives_up", {})])
async def test_background_work_and_a_job_without_a_key_delay_no_success(cluster, slow, kind, key):
    client = cluster.client()
    async with worker_for(client, getattr(slow, kind)):
        job = await client.create(**key)
        assert (await client.wait(job.execution_id, wait_ms=2_000)).state == "succeeded"


async def test_async_code_is_cancelled_at_once(cluster):
    async def sleeps(_):
        await asyncio.to_thread(int)
        await asyncio.sleep(timedelta(days=1).total_seconds())

    client = cluster.client()
    async with worker_for(client, sleeps):
        job = await client.create(concurrency_key="k")
        following = await client.create(payload="next", concurrency_key="k")
        await cluster.advance(seconds=1)
        await client.cancel(job.job_id)
        await cluster.advance(timedelta(milliseconds=200))
        assert (await client.execution(following.execution_id)).state == "succeeded"
