"""An application that embeds a worker may set any task factory, before or after the worker."""

import asyncio
import sys
from datetime import timedelta

import anyio
import pytest
from sentry_sdk.integrations.asyncio import patch_asyncio

from support.tasks.replays import HOUR, started
from timeball.client import Retry, TaskFailed


def own_factory(loop, coroutine, **options):
    return asyncio.Task(coroutine, loop=loop, **options)


def setter_of(factory):
    return lambda: asyncio.get_running_loop().set_task_factory(factory)


SETTERS = {"sentry": patch_asyncio, "own": setter_of(own_factory), "none": setter_of(None)}
SETTERS["eager"] = setter_of(asyncio.eager_task_factory)


@pytest.mark.parametrize("factory", SETTERS)
@pytest.mark.parametrize("when", ["before the worker", "after the worker", "during the job"])
async def test_waits_suspend_and_a_cancellation_reaches_only_its_job(factory, when):
    released, bystander = [], asyncio.create_task(asyncio.Event().wait())

    async def release(name: str) -> None:
        released.append(name)

    async def body(run):
        async def branch(name):
            try:
                await run.sleep(name, HOUR)
            finally:
                await run.checkpoint(f"release {name}", release, name)

        await run.receive("start")
        if when == "during the job":
            SETTERS[factory]()
        async with anyio.create_task_group() as group:
            group.start_soon(run.sleep, "c", HOUR)
            await asyncio.gather(branch("a"), branch("b"), return_exceptions=True)

    if when == "before the worker":
        SETTERS[factory]()
    async with started(body, cleanup_timeout_ms=timedelta(minutes=10)) as execution:
        await execution.cluster.advance(seconds=1)
        if when == "after the worker":
            SETTERS[factory]()
        await execution.send("start")
        await execution.cluster.advance(seconds=10)
        assert (await execution.view()).state == "scheduled"
        await execution.job.cancel()
        await execution.cluster.advance(minutes=1)
        view = await execution.view()
    assert (view.state, view.warnings, sorted(released)) == ("cancelled", (), ["a", "b"])
    assert bystander.cancel()


@pytest.mark.parametrize("factory", SETTERS)
async def test_an_exit_in_a_branch_fails_only_its_job(factory):
    async def leave():
        await asyncio.sleep(0)
        sys.exit(3)

    async def body(_run):
        SETTERS[factory]()
        await asyncio.gather(leave())

    async with started(body, retry=Retry(1)) as execution:
        with pytest.raises(TaskFailed, match="SystemExit"):
            await execution.result()


@pytest.mark.parametrize("factory", SETTERS)
async def test_branches_that_start_eagerly_are_replayed(factory):
    async def body(run):
        async def branch(name):
            await run.checkpoint(f"first {name}", str.upper, name)
            await run.sleep(f"nap {name}", HOUR if name == "a" else 2 * HOUR)
            return await run.checkpoint(f"last {name}", str.upper, name)

        branches = [asyncio.create_task(branch(name), eager_start=True) for name in "ab"]
        return await asyncio.gather(*branches)

    SETTERS[factory]()
    async with started(body) as execution:
        assert await execution.result() == ["A", "B"]
        assert not (await execution.view()).warnings


async def test_the_application_gets_back_the_factory_that_it_has_set():
    loop = asyncio.get_running_loop()
    async with started(lambda run: run.sleep("nap", timedelta(seconds=1))) as execution:
        await execution.result()
        assert loop.get_task_factory() is None
        loop.set_task_factory(own_factory)
        assert loop.get_task_factory() is own_factory
