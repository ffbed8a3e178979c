"""What a job has held is freed when it ends, without the garbage collector."""

import asyncio
import gc
import logging
import time
import tracemalloc
from contextlib import suppress
from traceback import walk_tb

import pytest

from support.tasks import endings
from timeball.client import Retry, Worker, current_execution, task
from timeball.client.handlers.timeouts import time_out
from timeball.client.testing import VirtualCluster

ENDINGS = ["success", "error", "kept error", "retry", "snooze", "suspension"]
ENDINGS += ["failed checkpoint", "caught checkpoint"]
ASYNC_ENDINGS = [*ENDINGS, "timeout", "cancel", "group", "time limit"]
ASYNC_ENDINGS += ["durable branches", "failed branches", "suspended branches"]


@pytest.fixture
async def cluster():
    logging.disable()  # pytest would keep each record, and so its error
    gc.disable()
    try:
        async with VirtualCluster(patience_s=60) as cluster:
            yield cluster
    finally:
        gc.enable()
        logging.disable(logging.NOTSET)


async def swallow(context, call_next):
    with suppress(Exception):
        await call_next(context)


def is_freed():
    """A thread may still be returning from the job."""
    by_s = time.monotonic() + 3
    while endings.ALIVE and time.monotonic() < by_s:
        time.sleep(0.001)
    return not endings.ALIVE


async def leaks(cluster, one, hows, **options):
    found, client = [], cluster.client()
    async with Worker(client, tasks=[one], **options):
        for how in hows:
            endings.ALIVE.clear()
            job = await one.with_options(timeout_ms=30_000).submit(client, how, 1)
            await cluster.advance(seconds=31)
            assert (await client.execution(job.id)).state not in ("claimed", "running")
            found += [] if is_freed() else [how]
    return found


@pytest.mark.parametrize("extra", ["nothing", "hooks", "middleware"])
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_jobs_values_are_freed_however_it_ends(cluster, is_async, extra):
    one = task((endings.in_loop if is_async else endings.in_thread).function)
    one = one.with_options(**endings.in_loop.options)
    if extra == "hooks":
        one.around_run(lambda run: (yield))
        one.on_retry(lambda run: None)
    hows, middleware = ASYNC_ENDINGS if is_async else ENDINGS, [swallow] * (extra == "middleware")
    assert await leaks(cluster, one, hows, middleware=middleware) == []


async def test_a_jobs_values_are_freed_if_django_cleans_up_after_its_error(cluster):
    sync = pytest.importorskip("asgiref.sync")

    async def close_connections(context, call_next):
        try:
            return await call_next(context)
        finally:
            await sync.sync_to_async(int)()

    assert await leaks(cluster, endings.in_loop, ["error"], middleware=[close_connections]) == []


async def test_a_jobs_values_are_freed_after_a_soft_timeout(cluster):
    limited = task(soft_timeout_ms=20, **endings.in_loop.options)
    hows = ["soft timeout", "caught soft timeout"]
    assert await leaks(cluster, limited(endings.in_loop.function), hows) == []
    assert await leaks(cluster, limited(endings.in_thread.function), hows[:1]) == []


@pytest.mark.parametrize("how", ["error", "retry", "snooze"])
async def test_the_values_of_a_batch_call_are_freed(cluster, how):
    endings.ALIVE.clear()
    await endings.in_batch.submit_many(cluster.client(), [(how,)] * 4)
    async with Worker(cluster.client(), tasks=[endings.in_batch]):
        await cluster.run_due()
        assert not endings.ALIVE


@pytest.mark.parametrize("how", ["error", "timeout", "cancel"])
@pytest.mark.usefixtures("with_store")
async def test_an_argument_from_the_object_store_is_freed(cluster, how):
    client, one = cluster.client(), endings.with_argument.with_options(timeout_ms=1_000)
    job = await one.submit(client, how, bytes(5_000_000))
    tracemalloc.start()
    try:
        async with Worker(client, tasks=[one]):
            await cluster.advance(seconds=3)
            now, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert await job.state() in ("retry", "cancelled")
    assert now < 5_000_000 < peak


@pytest.mark.slow
async def test_a_tasks_process_frees_each_jobs_values(cluster):
    client = cluster.client()
    async with Worker(client, tasks=[endings.in_process], concurrency=1):
        for how in ENDINGS:
            await endings.in_process.submit(client, how, 1)
            check = await endings.in_process.submit(client, "success", 1)
            await cluster.advance(seconds=30)
            assert (how, await check.state()) == (how, "succeeded")


async def test_a_coroutine_that_shares_a_jobs_error_goes_on(cluster):
    """Its frame is in the traceback too, and cannot be cleared."""
    shared = asyncio.Future()

    async def connection():
        try:
            raise ConnectionError
        except ConnectionError as error:
            shared.set_exception(error)
        return await asyncio.sleep(60, "reconnected")

    @task
    async def query():
        await shared

    background = asyncio.create_task(connection())
    async with Worker(cluster.client(), tasks=[query]):
        await query.submit(cluster.client())
        assert await background == "reconnected"


@pytest.mark.parametrize("catches", [False, True])
async def test_a_thread_that_returns_after_its_timeout_is_freed(cluster, catches):
    started, loop = asyncio.Event(), asyncio.get_running_loop()
    runs = []

    @task
    def export():
        held, run = endings.Held(1), current_execution()
        runs.append(run)
        loop.call_soon_threadsafe(started.set)
        run.interrupted.wait_in_thread()
        if catches:
            with suppress(Exception):
                run.raise_if_cancelled()
        return len(held.data)

    endings.ALIVE.clear()
    async with Worker(cluster.client(), tasks=[export]):
        await export.with_options(retry=Retry(max_attempts=1)).submit(cluster.client())
        await started.wait()
        time_out(runs[0], None, "too slow")  # virtual time stands while a thread runs
        await cluster.advance(seconds=1)
        assert is_freed()


async def test_a_hook_that_the_worker_calls_sees_the_variables_of_its_error(cluster):
    loop, seen = asyncio.get_running_loop(), []

    async def refuse(context, call_next):
        held = endings.Held(1)
        raise PermissionError(len(held.data))

    @task(retry=Retry(max_attempts=1))
    async def export(how: str, size: int): ...

    @export.on_failure
    def track(run):
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result()
        seen.extend(
            name for frame, _ in walk_tb(run.error.__traceback__) for name in frame.f_locals
        )

    assert await leaks(cluster, export, ["error"], middleware=[refuse]) == []
    assert "held" in seen
