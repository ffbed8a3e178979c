"""The functions that a durable task submits to a thread pool are its branches."""

import asyncio
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from contextvars import ContextVar, copy_context
from functools import partial
from threading import Thread

import pytest

from support.tasks import pooled
from support.tasks.replays import HOUR, result_of, started
from timeball.client import Retry, current_execution, task

retried = task(retry=Retry(max_attempts=3, initial_ms=10, max_ms=10))
NOTE = {"task": "note", "args": {"text": "once"}}


def failing_once():
    """Return a function that raises in its first call with 0, and the list of its calls."""
    calls = []

    def fetch(item: int) -> int:
        calls.append(item)
        if item == 0 and calls.count(0) == 1:
            raise ConnectionError
        return item

    return fetch, calls


@pytest.mark.parametrize(
    "function",
    [
        pooled.enqueue_in_a_pool,
        pooled.enqueue_in_an_executor,
        pytest.param(pooled.enqueue_in_the_pool_of_a_process, marks=pytest.mark.slow),
    ],
    ids=lambda each: each.__name__,
)
async def test_a_replay_does_not_repeat_the_changes_of_a_pool(function):
    main = function if hasattr(function, "submit") else retried(function)
    async with started(main, pooled.note) as execution:
        await execution.result()
        assert len([job async for job in execution.client.jobs(task="note")]) == 1


async def test_a_pool_keeps_its_own_context_variables():
    variable = ContextVar("variable")

    @retried
    def plain() -> str:
        variable.set("handler")
        with ThreadPoolExecutor(1, initializer=variable.set, initargs=["pool"]) as pool:
            return pool.submit(variable.get).result()

    assert await result_of(plain) == "pool"


async def test_a_checkpoint_in_a_pool_has_its_key():
    def key() -> str:
        return current_execution().checkpoint_key

    @retried
    def plain() -> str:
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(current_execution().sync.checkpoint, "key", key).result()

    assert len(await result_of(plain)) == 36


@pytest.mark.parametrize("threads", [1, 2])
async def test_an_uncaught_error_in_a_pool_is_retried(threads):
    fetch, calls = failing_once()

    @retried
    def plain() -> list[int]:
        checkpoint = current_execution().sync.checkpoint
        with ThreadPoolExecutor(threads) as pool:
            futures = [pool.submit(checkpoint, f"fetch {item}", fetch, item) for item in range(4)]
            return [each.result() for each in futures]

    assert await result_of(plain) == [0, 1, 2, 3]
    assert sorted(calls) == [0, 0, 1, 2, 3]


class FastPool(ThreadPoolExecutor):
    """Its first function fails before `submit` returns, as any short one may."""

    is_used = False

    def submit(self, *args):
        future = super().submit(*args)
        if not self.is_used and current_execution().attempt == 1:  # a success needs the loop
            self.is_used = True
            wait([future])
        return future


@pytest.mark.parametrize("pool_type", [ThreadPoolExecutor, FastPool])
async def test_an_error_that_an_async_task_catches_is_stored_before_later_work(pool_type):
    fetch, calls = failing_once()

    async def body(run):
        with pool_type(1) as pool:
            in_pool = partial(asyncio.get_running_loop().run_in_executor, pool, run.sync.checkpoint)
            with suppress(ConnectionError):
                await in_pool("fetch", fetch, 0)
            await in_pool("undo", fetch, 1)
        if run.attempt == 1:
            raise TimeoutError

    await result_of(body)
    assert calls == [0, 1]


@pytest.mark.parametrize("pool_type", [ThreadPoolExecutor, FastPool])
async def test_an_uncaught_error_in_the_threads_of_an_async_task_is_retried(pool_type):
    fetch, _ = failing_once()

    async def body(run):
        loop = asyncio.get_running_loop()
        with pool_type(1) as pool:
            calls = [(run.sync.checkpoint, f"fetch {item}", fetch, item) for item in range(3)]
            futures = [loop.run_in_executor(pool, *call) for call in calls]
            await asyncio.wait(futures)
        return [each.result() for each in futures]

    assert await result_of(body) == [0, 1, 2]


@pytest.mark.parametrize("caught_by", ["function", "result", "exception"])
async def test_a_caught_error_is_stored_before_later_work_of_a_pool(caught_by):
    fetch, calls = failing_once()

    @retried
    def plain() -> None:
        sync = current_execution().sync

        def step() -> None:
            with suppress(ConnectionError if caught_by == "function" else ()):
                sync.checkpoint("fetch", fetch, 0)

        with ThreadPoolExecutor(1) as pool:
            future = pool.submit(step)
            with suppress(ConnectionError):
                future.exception() if caught_by == "exception" else future.result()
            pool.submit(sync.sleep, "pause", HOUR).result()

    await result_of(plain)
    assert calls == [0]


@pytest.mark.parametrize("has_context", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_change_in_a_thread_is_made_once(has_context, is_async):
    def start_thread() -> Thread:
        enqueue = partial(current_execution().sync_client.create, task="note", payload=NOTE)
        thread = Thread(target=partial(copy_context().run, enqueue) if has_context else enqueue)
        thread.start()
        return thread

    def plain() -> None:
        start_thread().join()
        current_execution().sync.sleep("pause", HOUR)

    async def awaiting() -> None:
        await asyncio.to_thread(start_thread().join)
        await current_execution().sleep("pause", HOUR)

    async with started(retried(awaiting if is_async else plain), pooled.note) as execution:
        await execution.result()
        jobs = [job async for job in execution.client.jobs(task="note")]
        warnings = (await execution.view()).warnings
    assert (len(jobs), warnings) == (1, ())
