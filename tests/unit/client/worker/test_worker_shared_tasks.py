"""Short async handlers share an asyncio task, and none of them can tell."""

from __future__ import annotations

import asyncio
import contextvars
import weakref

import pytest

from timeball.client import NewJob, Retry, Worker, current_execution
from timeball.client.testing import VirtualCluster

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
async def test_short_handlers_share_tasks_and_start_in_order(concurrency, waits):
    async def handler(_):
        if waits:
            await asyncio.sleep(0)

    assert len(set(await run_all(handler, concurrency))) <= JOBS // 3


async def test_a_task_takes_no_further_job_after_its_first_millisecond():
    names = await run_all(lambda _: asyncio.sleep(0.002), concurrency=1)
    assert len(set(names)) == JOBS


async def test_handlers_that_wait_get_all_slots_after_some_that_did_not():
    everyone = asyncio.Barrier(5)
    passed = []

    async def handler(number):
        if number >= JOBS - 5:
            await everyone.wait()
            passed.append(number)

    await run_all(handler, concurrency=5)
    assert len(passed) == 5


async def test_a_handler_does_not_inherit_the_name_that_another_gave_its_task():
    async def handler(number):
        if number == 10:
            asyncio.current_task().set_name("renamed")

    assert "renamed" not in await run_all(handler, concurrency=1)


def fail(_task, _kept):
    raise ValueError


TRACES = {
    "variable": lambda _task, _kept: VARIABLE.set(object()),
    "reference": lambda task, kept: kept.append(task),
    "weak reference": lambda task, kept: kept.append(weakref.ref(task)),
    "timer": lambda task, _: task.get_loop().call_later(0.1, task.cancel),
    "done callback": lambda task, kept: task.add_done_callback(kept.append),
    "attribute": lambda task, _: setattr(task, "tenant", "a"),
    "cancellation": lambda task, _: task.cancel(),
    "withdrawn cancellation": lambda task, _: (task.cancel(), task.uncancel()),
    "child": lambda _, kept: kept.append(asyncio.create_task(asyncio.sleep(0.1))),
    "failure": fail,
}


@pytest.mark.parametrize("waits", [False, True])
@pytest.mark.parametrize("trace", TRACES)
async def test_a_task_ends_with_a_handler_that_has_left_a_trace_on_it(trace, waits):
    kept = []

    async def handler(number):
        if waits:
            asyncio.get_running_loop().call_soon((event := asyncio.Event()).set)
            await event.wait()
        if number == 10:
            TRACES[trace](asyncio.current_task(), kept)

    names = await run_all(handler, concurrency=1)
    assert names[10] not in names[11:]
    assert len(set(names)) < JOBS // 3
