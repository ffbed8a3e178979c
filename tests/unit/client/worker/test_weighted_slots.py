"""A task with `slots` takes that many of its worker's, and is not starved by lighter ones."""

import asyncio
import random
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import timedelta

import pytest

from timeball.client import App, RateLimit, Retry, Worker, current_execution
from timeball.client.testing import VirtualCluster

HOUR = timedelta(hours=1)
SLOTS = 8


class Gpus:
    """The model: the slots in use on each worker, which the tasks count themselves."""

    def __init__(self, **options):
        self.app = App("gpus", queue="gpu")
        self.used = Counter()
        self.most = Counter()
        self.starts = {}
        """The time and the worker of each job."""
        self.tasks = {weight: self._define(weight, options) for weight in (1, 3, 4, 8)}

    def _define(self, weight, options):
        async def work(name: str, seconds: float) -> None:
            worker = current_execution().worker_access.name
            assert name not in self.starts
            self.starts[name] = (asyncio.get_running_loop().time(), worker)
            self.used[worker] += weight
            self.most[worker] = max(self.most[worker], self.used[worker])
            await asyncio.sleep(seconds)
            self.used[worker] -= weight

        return self.app.task(name=f"work{weight}", slots=weight, **options)(work)

    async def submit(self, cluster, weight, name, seconds, **options):
        task = self.tasks[weight].with_options(**options)
        return await task.submit(cluster.client(), name, seconds)


@asynccontextmanager
async def running(app, workers=1, concurrency=SLOTS, **options):
    async with VirtualCluster(patience_s=60) as cluster, AsyncExitStack() as stack:
        cluster.started = [
            await stack.enter_async_context(
                Worker(cluster.client(), tasks=app, concurrency=concurrency, **options)
            )
            for _ in range(workers)
        ]
        await cluster.advance(seconds=1)
        yield cluster


def now():
    return asyncio.get_running_loop().time()


@pytest.mark.parametrize("seed", range(3))
async def test_no_worker_exceeds_its_slots_and_every_job_runs_once(seed):
    rng = random.Random(seed)
    gpus = Gpus(retry=Retry(max_attempts=1 + seed % 2), timeout=timedelta(seconds=3))
    async with running(gpus.app, workers=3, prefetch=(None, 0, 20)[seed]) as cluster:
        jobs = []
        for number in range(200):
            weight = rng.choice([1, 1, 1, 1, 3, 4, 8])
            jobs.append(await gpus.submit(cluster, weight, str(number), rng.uniform(0, 1) ** 3))
            if rng.random() < 0.2:
                await cluster.advance(seconds=rng.uniform(0, 0.4))
        for job in jobs:
            await job.result(wait=HOUR)
    assert len(gpus.starts) == 200
    assert list(gpus.most.values()) == [SLOTS] * 3


@pytest.mark.parametrize(("weight", "at_once"), [(1, 8), (3, 2), (4, 2), (8, 1)])
async def test_as_many_jobs_run_at_once_as_fit(weight, at_once):
    gpus = Gpus()
    async with running(gpus.app) as cluster:
        for number in range(10):
            await gpus.submit(cluster, weight, str(number), 2)
        await cluster.advance(seconds=1)
        assert len(gpus.starts) == at_once


@pytest.mark.parametrize("is_limited", [False, True])
@pytest.mark.parametrize(("workers", "gap_s"), [(1, 0.25), (3, 0.25), (3, 0.04)])
async def test_a_stream_of_small_jobs_does_not_starve_a_big_one(workers, gap_s, is_limited):
    """The small jobs overlap, so no worker would ever have all of its slots free by itself."""
    gpus = Gpus()
    options = {"limits": ["model"]} if is_limited else {}
    async with running(gpus.app, workers) as cluster:
        if is_limited:
            await cluster.client().set_limit(
                "model", rate_limit=RateLimit(executions=100, per_ms=1_000)
            )
        for number in range(int(4 / gap_s)):
            await gpus.submit(cluster, 1, str(number), 1)
            if number == int(1.5 / gap_s):
                enqueued_s = now()
                await gpus.submit(cluster, 8, "big", 0.1, **options)
            await cluster.advance(seconds=gap_s)
        assert gpus.starts["big"][0] - enqueued_s < 1.3
        assert sum(worker.counts["released"] for worker in cluster.started) <= 2
    assert max(gpus.most.values()) == SLOTS


async def test_a_job_that_does_not_fit_moves_only_to_a_worker_with_room():
    gpus = Gpus(retry=Retry(max_attempts=1), timeout=timedelta(seconds=100))
    async with running(gpus.app, workers=2) as cluster:
        for name in "ab":
            await gpus.submit(cluster, 1, name, 60)
        big = await gpus.submit(cluster, 8, "big", 99)
        await cluster.advance(seconds=10)
        assert "big" not in gpus.starts
        assert not any(worker.counts["released"] for worker in cluster.started)

        async with Worker(cluster.client(), tasks=gpus.app, concurrency=SLOTS, name="idle"):
            await cluster.advance(seconds=2)
            assert gpus.starts["big"][1] == "idle"
            for number in range(14):  # the worker that held it claims again
                await gpus.submit(cluster, 1, str(number), 5)
            await cluster.advance(seconds=1)
            assert sorted(gpus.used.values()) == [SLOTS] * 3
            await big.result(wait=HOUR)  # neither its attempt nor its time was used by the wait


async def test_a_cancelled_job_holds_back_no_other():
    gpus = Gpus()
    async with running(gpus.app) as cluster:
        await gpus.submit(cluster, 1, "long", 60)
        big = await gpus.submit(cluster, 8, "big", 1)
        await gpus.submit(cluster, 1, "later", 1)
        await cluster.advance(seconds=5)
        assert list(gpus.starts) == ["long"]
        await big.cancel()
        await cluster.advance(seconds=2)
        assert list(gpus.starts) == ["long", "later"]


@pytest.mark.parametrize("workers", [1, 3])
@pytest.mark.parametrize("is_durable", [False, True])
async def test_tasks_that_wait_for_heavy_jobs_give_them_their_slots(workers, is_durable):
    gpus = Gpus()

    @gpus.app.task(slots=2)
    async def parent(name: str) -> None:
        run = current_execution()
        if is_durable:
            await run.call("child", gpus.tasks[8].step(name, 0.2))
        else:
            job = await gpus.tasks[8].submit(run.client, name, 0.2)
            await job.result(wait=HOUR)
        assert gpus.used[run.worker_access.name] == 0, "it has its slots back"

    async with running(gpus.app, workers) as cluster:
        jobs = [await parent.submit(cluster.client(), str(number)) for number in range(9)]
        for job in jobs:
            await job.result(wait=timedelta(minutes=1))
        assert not any(worker.counts["failed"] for worker in cluster.started)
    assert max(gpus.most.values()) == SLOTS


async def test_weights_apply_in_a_queue_that_a_caller_chooses():
    gpus = Gpus()

    @gpus.app.task(queue="mail")
    async def send() -> None: ...

    async with running(gpus.app, concurrency={"gpu": 8, "mail": 4}) as cluster:
        for number in range(6):
            await gpus.submit(cluster, 3, str(number), 1, queue="mail")
        await gpus.submit(cluster, 8, "too big", 1, queue="mail")
        await cluster.advance(seconds=10)
    assert list(gpus.starts) == list("012345")
    assert max(gpus.most.values()) == 3


async def test_a_batch_takes_the_slots_once_for_each_call():
    app = App("batches")
    sizes = []

    @app.batch(size=5, slots=4)
    async def embed(texts: list[str]) -> None:
        sizes.append(len(texts))
        await asyncio.sleep(10)

    async with running(app) as cluster:
        for number in range(20):
            await embed.submit(cluster.client(), str(number))
        await cluster.advance(seconds=5)
        assert sizes == [5, 5]


async def test_a_worker_with_too_few_slots_refuses_to_start():
    async with VirtualCluster() as cluster:
        with pytest.raises(ValueError, match=r"'work8' takes 8 slots.*--concurrency gpu=8"):
            Worker(cluster.client(), tasks=Gpus().app, concurrency=7)


async def test_the_worker_of_a_test_has_enough_slots():
    app = App("large")

    @app.task(slots=64)
    async def train() -> str:
        return "done"

    async with VirtualCluster(tasks=app) as cluster:
        job = await train.submit(cluster.client())
        assert await job.result(wait=HOUR) == "done"


@pytest.mark.parametrize("slots", [0, -1, 1.5, "4", True])
def test_slots_must_be_a_positive_whole_number(slots):
    with pytest.raises((TypeError, ValueError), match="slots"):
        App("bad").task(name="t", slots=slots)(lambda: None)
