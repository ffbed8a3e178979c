"""A job from `continue_from` that has no checkpoint is cancelled like a new job."""

import asyncio
from contextlib import asynccontextmanager, suppress
from datetime import timedelta

import pytest

from timeball.client import App, Worker, current_execution
from timeball.client.testing import RecordingCluster, VirtualCluster

HOUR = timedelta(hours=1)
new_or_continued = pytest.mark.parametrize("is_continued", [False, True])


@asynccontextmanager
async def waiting_job(task, is_continued, *args):
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        job = await task.submit(client, *args)
        if is_continued:
            await job.cancel()
            job = await job.continue_from()
        yield client, job


async def assert_cancelled(client, job):
    await asyncio.sleep(120)
    view = await client.execution(job.id)
    assert (view.state, view.reason, view.warnings or None) == ("cancelled", "", None)


@new_or_continued
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_job_that_is_cancelled_before_it_starts_is_not_called(is_continued, is_async):
    app, calls = App("shop"), []
    app.before_run(calls.append)

    def charge() -> None:
        calls.append("charge")

    async def charge_async() -> None:
        charge()

    task = app.task(cleanup_timeout=HOUR)(charge_async if is_async else charge)
    async with waiting_job(task, is_continued) as (client, job):
        await job.cancel()
        async with Worker(client, tasks=[task]):
            await assert_cancelled(client, job)
    assert calls == []


@new_or_continued
@pytest.mark.parametrize("writes_stream", [False, True])
async def test_a_job_that_is_cancelled_while_it_runs_is_not_called_again(
    is_continued, writes_stream
):
    app, calls = App("shop"), []

    @app.task
    async def notify() -> None:
        calls.append("notify")

    @app.task(cleanup_timeout=HOUR)
    async def charge() -> None:
        calls.append("charge")
        if writes_stream:
            current_execution().write("log", "charged")
            await asyncio.sleep(1)
        await notify.aenqueue()
        await asyncio.sleep(60)

    async with (
        waiting_job(charge, is_continued) as (client, job),
        Worker(client, tasks=[charge, notify]),
    ):
        await asyncio.sleep(5)
        await job.cancel()
        await assert_cancelled(client, job)
    assert calls == ["charge", "notify"]


@new_or_continued
async def test_a_running_job_that_misses_its_deadline_runs_and_fails_once(is_continued):
    app, calls = App("shop"), []
    app.on_failure(lambda _run: calls.append("on_failure"))

    @app.task(cleanup_timeout=HOUR, deadline=timedelta(seconds=5))
    async def charge() -> None:
        calls.append("charge")
        await asyncio.sleep(60)

    async with waiting_job(charge, is_continued) as (client, job), Worker(client, tasks=[charge]):
        await asyncio.sleep(120)
        assert await job.state() == "cancelled"
    assert calls == ["charge", "on_failure"]


@new_or_continued
@pytest.mark.parametrize("writes_stream", [False, True])
async def test_a_new_or_continued_job_cleans_up_after_its_first_step(is_continued, writes_stream):
    calls = []

    @App("shop").task(cleanup_timeout=HOUR)
    async def render() -> None:
        run = current_execution()
        if writes_stream:
            run.write("log", "creating")
        try:
            await run.checkpoint("create", asyncio.sleep, 60)
        finally:
            await run.checkpoint("destroy", calls.append, "destroy")

    async with waiting_job(render, is_continued) as (client, job), Worker(client, tasks=[render]):
        await asyncio.sleep(5)
        await job.cancel()
        await assert_cancelled(client, job)
    assert calls == ["destroy"]


@new_or_continued
@pytest.mark.parametrize("first", ["stream", "restart_value", "patched", "step", "failed step"])
async def test_a_deadline_before_the_first_stored_step_calls_on_failure_once(is_continued, first):
    app, failures = App("shop"), []
    app.on_failure(failures.append)

    @app.task(cleanup_timeout=HOUR, deadline=timedelta(seconds=5))
    async def render() -> None:
        run = current_execution()
        match first:
            case "stream":
                run.write("log", "starting")
            case "restart_value":
                run.restart_value(int, 0)
            case "patched":
                await run.patched("faster")
            case "step":
                await run.checkpoint("create", asyncio.sleep, 60)
            case "failed step":
                with suppress(ValueError):
                    await run.checkpoint("parse", int, "no number")
        await asyncio.sleep(60)
        await run.sleep("rest", HOUR)

    async with waiting_job(render, is_continued) as (client, job), Worker(client, tasks=[render]):
        await asyncio.sleep(200)
        assert (await job.state(), len(failures)) == ("cancelled", 1)


async def test_a_cancelled_job_is_not_run_after_its_task_became_a_batch_task():
    calls = []

    @App("shop").task(name="index", cleanup_timeout=HOUR)
    async def old(numbers: int) -> None:
        await current_execution().sleep("rest", HOUR)

    @App("shop").batch(name="index", size=10, wait=timedelta(seconds=1), cleanup_timeout=HOUR)
    async def new(numbers: list[int]) -> None:
        calls.extend(numbers)

    async with waiting_job(old, False, 1) as (client, job):
        async with Worker(client, tasks=[old]):
            await asyncio.sleep(5)
        await job.cancel()
        async with Worker(client, tasks=[new]):
            await assert_cancelled(client, job)
    assert calls == []


def test_a_cancelled_continuation_is_not_called_inline():
    calls = []

    @App("shop").task(cleanup_timeout=HOUR)
    def charge() -> None:
        calls.append("charge")

    with RecordingCluster() as cluster:
        (original := charge.enqueue()).cancel()
        (job := original.continue_from()).cancel()
        cluster.run_due()
        assert (job.state(), calls) == ("cancelled", [])
