"""Each async handler has an asyncio task of its own."""

import asyncio
import contextvars
import inspect

import anyio
import pytest

from timeball.client import NewJob, Retry, Worker, current_execution
from timeball.client.testing import VirtualCluster
from timeball.client.worker import runner

VARIABLE = contextvars.ContextVar("variable", default=None)
JOBS = 30


async def run_all(handler, concurrency=JOBS):
    """Run jobs that are numbered from 0. Return the name of each one's task, in order of start."""
    names = {}

    async def record(context):
        assert current_execution() is context
        names[context.payload] = asyncio.current_task().get_name()
        await handler(context.payload)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        retry = Retry(initial_ms=3_600_000, max_ms=3_600_000)
        await client.create_many(
            [NewJob(payload=n, partition_key="one", retry=retry) for n in range(JOBS)]
        )
        async with Worker(client, "default", record, concurrency=concurrency, prefetch=JOBS):
            await cluster.advance(seconds=1)
    assert list(names) == list(range(JOBS))
    return list(names.values())


@pytest.mark.parametrize("concurrency", [1, 4])
@pytest.mark.parametrize("waits", [False, True])
async def test_short_handlers_get_their_own_tasks_and_start_in_order(concurrency, waits):
    async def handler(_):
        if waits:
            await asyncio.sleep(0)

    assert len(set(await run_all(handler, concurrency))) == JOBS


async def test_handlers_that_wait_get_all_slots_after_some_that_did_not():
    everyone = asyncio.Barrier(5)
    passed = []

    async def handler(number):
        if number >= JOBS - 5:
            await everyone.wait()
            passed.append(number)

    await run_all(handler, concurrency=5)
    assert len(passed) == 5


async def test_a_handler_does_not_inherit_the_variables_of_an_earlier_one():
    seen = []

    async def handler(number):
        seen.append(VARIABLE.get())
        VARIABLE.set(number)

    await run_all(handler, concurrency=1)
    assert seen == [None] * JOBS


async def test_a_handler_does_not_run_inside_the_one_whose_slot_it_takes():
    depths = set()

    async def handler(_):
        depths.add(len(inspect.stack(0)))

    await run_all(handler, concurrency=1)
    assert len(depths) == 1


async def test_handlers_that_compute_without_waiting_let_the_loop_run_between_them(monkeypatch):
    loop, events = asyncio.get_running_loop(), []
    monkeypatch.setattr(runner, "clock_of", lambda _: lambda: 0.002 * len(events))

    async def handler(_):
        events.append("handler")
        loop.call_soon(events.append, "loop")

    await run_all(handler, concurrency=1)
    assert events == ["handler", "loop"] * JOBS


@pytest.mark.parametrize("factory", [None, getattr(asyncio, "eager_task_factory", None)])
async def test_timeouts_and_task_groups_work_from_the_first_line_of_a_handler(factory):
    asyncio.get_running_loop().set_task_factory(factory)
    ended = []

    async def handler(number):
        if number % 2:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await asyncio.Event().wait()
        else:
            async with anyio.create_task_group() as group:
                group.start_soon(anyio.sleep_forever)
                group.cancel_scope.cancel()
                await anyio.sleep_forever()
        ended.append(number)

    await run_all(handler, concurrency=4)
    assert sorted(ended) == list(range(JOBS))
