"""What a queue's rate limit counts, with real workers in virtual time."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import App, RateLimit, Retry, Snooze, Worker, current_execution
from timeball.client.testing import VirtualCluster


def now():
    return asyncio.get_running_loop().time()


def limited_app(executions, seconds, burst=None, **limits):
    app = App("shop", queue="api")
    rate = RateLimit(executions=executions, per=timedelta(seconds=seconds), burst=burst)
    app.queue("api", rate_limit=rate, **limits)
    return app


def most_within(times, seconds):
    return max(sum(first <= other < first + seconds - 1e-6 for other in times) for first in times)


@pytest.mark.parametrize(("burst", "most"), [(None, 10), (10, 19), (1, 10)])
@pytest.mark.parametrize("runs_s", [0, 9])
async def test_backlog_starts_at_the_rate_and_only_a_burst_exceeds_it(burst, most, runs_s):
    app, starts = limited_app(10, 4, burst), []

    @app.task(name="call")
    async def call() -> None:
        starts.append(now())
        await asyncio.sleep(runs_s)

    async with VirtualCluster() as cluster, Worker(cluster.client(), tasks=app, concurrency=50):
        await call.submit_many(cluster.client(), [()] * 40)
        await asyncio.sleep(16)
    assert (len(starts), most_within(starts, 4)) == (40, most)


@pytest.mark.parametrize("limits", [{}, {"max_concurrency": 1}, {"max_concurrency_per_key": 1}])
async def test_resumptions_are_not_counted_and_pass_the_jobs_that_wait(limits):
    app = limited_app(4, 20, **limits)

    @app.task(name="child", queue="other")
    async def child() -> None:
        await asyncio.sleep(0.1)

    @app.task(name="parent", hold_key=False)
    async def parent() -> None:
        run = current_execution()
        await run.sleep("until all have started", timedelta(seconds=5))
        for number in range(3):
            await run.call(f"child {number}", child.step())

    async with VirtualCluster(tasks=app):
        began = now()
        jobs = [await parent.with_options(concurrency_key="k").aenqueue() for _ in range(8)]
        for job in jobs[:4]:
            await job.result()
        assert now() - began < 7
        assert [await job.state() for job in jobs[4:]] == ["scheduled"] * 4


@pytest.mark.parametrize("again", [Snooze(timedelta(seconds=1)), ConnectionError()])
async def test_running_the_function_again_is_a_start(again):
    app, runs = limited_app(1, 60), []

    @app.task(name="poll", retry=Retry(max_attempts=2))
    async def poll() -> None:
        await current_execution().sleep("first", timedelta(seconds=10))
        runs.append(now())
        if len(runs) == 1:
            raise again

    async with VirtualCluster(tasks=app):
        began = now()
        await (await poll.aenqueue()).result()
    assert [round(each - began) for each in runs] == [10, 60]


async def test_clean_up_does_not_wait_for_the_rate_limit():
    app, cleaned = limited_app(1, 3_600), []

    @app.task(name="book", cleanup_timeout=timedelta(minutes=1))
    async def book() -> None:
        try:
            await current_execution().receive("approval")
        except asyncio.CancelledError:
            cleaned.append(True)
            raise

    async with VirtualCluster(tasks=app):
        job = await book.aenqueue()
        await asyncio.sleep(10)
        await job.cancel()
        await asyncio.sleep(1)
        assert cleaned
