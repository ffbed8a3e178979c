"""Rates, holds and pauses apply to the real starts of a worker that prefetches."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import App, RateLimit, Retry, Worker
from timeball.client.testing import VirtualCluster
from timeball.client.worker.fetcher import Fetcher

TEN_A_SECOND = RateLimit(executions=10, per_ms=1_000)


def timed_task(app, starts, limits=()):
    @app.task(name="call", limits=limits)
    async def call(seconds: float) -> None:
        starts.append(asyncio.get_running_loop().time())
        await asyncio.sleep(seconds)

    return call


@pytest.mark.parametrize(("is_named", "has_timer"), [(True, True), (False, True), (True, False)])
async def test_jobs_behind_a_slow_one_do_not_start_faster_than_their_rate(
    is_named, has_timer, monkeypatch
):
    if not has_timer:  # as when the event loop is blocked, and threads take the jobs
        monkeypatch.setattr(Fetcher, "_release_if_buffered", lambda *_: None)
    app, starts = App("shop"), []
    if not is_named:
        app.queue("default", rate_limit=TEN_A_SECOND)
    call = timed_task(app, starts, [app.limit("api", rate_limit=TEN_A_SECOND)] if is_named else [])
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await call.with_options(priority=9).aenqueue(3)
        jobs = await call.aenqueue_many([(0,)] * 30)
        async with Worker(client, tasks=app, concurrency=1, prefetch=20):
            await asyncio.sleep(7)
        views = [await client.execution(job.execution_id) for job in jobs]
    assert len(starts) == 31
    assert min(late - early for early, late in zip(starts, starts[10:], strict=False)) > 0.998
    assert max(len(view.attempts) for view in views) <= 3  # it does not keep claiming them


async def test_a_lease_that_is_not_reserved_must_start_soon_too():
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.update_queue("default", rate_limit=TEN_A_SECOND)
        await timed_task(App("shop"), []).submit(client, 0)
        claimed = await client.claim(worker="w", queue="default")
    assert (claimed.reserved, claimed.start_within_ms) == (False, 10)


@pytest.mark.parametrize(("prefetch", "seconds"), [(None, 0.002), (100, 0.2)])
@pytest.mark.parametrize("verb", ["hold", "pause"])
async def test_no_job_starts_after_a_hold_or_a_pause_has_returned(verb, prefetch, seconds):
    app, starts = App("shop"), []
    api = app.limit("api", max_concurrency=1_000)
    call = timed_task(app, starts, [api])
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await call.aenqueue_many([(seconds,)] * 400)
        async with Worker(client, tasks=app, concurrency=10, prefetch=prefetch):
            while len(starts) < (20 if prefetch else 150):  # noqa: ASYNC110
                await asyncio.sleep(seconds)
            hour = timedelta(hours=1)
            await (client.hold_limit(api, hour) if verb == "hold" else client.pause_limit(api))
            started = len(starts)
            await asyncio.sleep(2)
    assert len(starts) == started < 400


async def test_paused_queue_recalls_its_buffered_jobs():
    app, starts = App("shop"), []
    call = timed_task(app, starts)
    async with VirtualCluster() as cluster:
        await call.aenqueue_many([(5,)] * 5)
        async with Worker(cluster.client(), tasks=app, concurrency=1, prefetch=4):
            await asyncio.sleep(1)
            await cluster.client().pause_queue("default")
            await asyncio.sleep(12)
    assert len(starts) == 1


@pytest.mark.parametrize("prefetch", [None, 0])
@pytest.mark.parametrize("is_held", [False, True])
async def test_jobs_that_run_apart_after_a_crash_keep_their_limit(is_held, prefetch):
    app, starts = App("shop"), []
    api = app.limit("api", rate_limit=TEN_A_SECOND)
    call = timed_task(app, starts, [api]).with_options(retry=Retry(max_attempts=2))
    async with VirtualCluster() as cluster:
        client = cluster.client()
        await client.set_limit(api, rate_limit=TEN_A_SECOND)
        await call.with_options(priority=9).aenqueue(5)
        jobs = await call.aenqueue_many([(0,)] * 6)
        await client.claim(queue="default", worker="crashes", max_executions=7, lease_ms=1_000)
        await client.set_limit(api, rate_limit=RateLimit(executions=2, per_ms=1_000))
        await asyncio.sleep(60)
        async with Worker(client, tasks=app, prefetch=prefetch):
            await asyncio.sleep(4)
            if is_held:
                await client.hold_limit(api, timedelta(seconds=5))
                await asyncio.sleep(4)
            assert len(starts) == 1
            await asyncio.sleep(10)
        views = [await client.execution(job.execution_id) for job in jobs]
    assert {view.state for view in views} == {"succeeded"}
    assert min(late - early for early, late in zip(starts, starts[2:], strict=False)) > 0.998
    assert max(len(view.attempts) for view in views) <= 5
