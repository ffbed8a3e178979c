"""A cancellation stops a durable task at once, with or without a clean-up."""

import asyncio

import pytest

from support.tasks.durable import double
from support.tasks.replays import HOUR, MINUTE, started


async def ended(execution):
    await execution.cluster.advance(seconds=1)
    return await execution.view()


@pytest.mark.parametrize("is_first", [True, False])
async def test_an_async_checkpoint_stops_at_once_and_the_cleanup_runs(is_first):
    effects, unwindings = [], []

    async def note(what: str, seconds: int = 0) -> None:
        await asyncio.sleep(seconds)
        effects.append(what)

    async def body(run):
        if not is_first:
            await run.checkpoint("create", asyncio.sleep, 0)
        try:
            await run.checkpoint("work", note, "work", 8)
        finally:
            unwindings.append(run.suspending)
            await run.checkpoint("destroy", note, "destroy")

    async with started(body, cleanup_timeout=MINUTE) as execution:
        await execution.cluster.advance(seconds=2)
        await execution.job.cancel()
        view = await ended(execution)
    assert (view.state, view.warnings, effects) == ("cancelled", (), ["destroy"])
    assert unwindings == [True, False]


async def test_work_outside_checkpoints_stops_at_once():
    async def body(run):
        await run.checkpoint("create", asyncio.sleep, 0)
        await asyncio.sleep(0 if run.cleaning_up else HOUR.total_seconds())
        await run.checkpoint("ship", pytest.fail, "shipped")

    async with started(body, cleanup_timeout=MINUTE) as execution:
        await execution.cluster.advance(seconds=2)
        await execution.job.cancel()
        assert (await ended(execution)).state == "cancelled"


async def test_a_shielded_checkpoint_is_stored_before_the_cleanup():
    destroyed = []

    async def destroy(machine: str) -> None:
        destroyed.append(machine)

    async def body(run):
        machine = await asyncio.shield(run.checkpoint("create", asyncio.sleep, 8, "m1"))
        try:
            await run.receive("rendered")
        finally:
            await run.checkpoint("destroy", destroy, machine)

    async with started(body, cleanup_timeout=MINUTE) as execution:
        await execution.cluster.advance(seconds=1)
        await execution.job.cancel()
        await execution.cluster.advance(seconds=8)
        assert ((await ended(execution)).state, destroyed) == ("cancelled", ["m1"])


@pytest.mark.parametrize("cleanup", [None, MINUTE])
@pytest.mark.parametrize("step", ["checkpoint", "call"])
async def test_no_step_begins_after_a_checkpoint_that_was_stored_after_the_cancel(cleanup, step):
    effects = []

    async def ship() -> None:
        effects.append("ship")

    async def body(run):
        try:
            raise ConnectionError
        except ConnectionError:  # a run is never handed over here
            await run.checkpoint("cancel", lambda: _cancel(run))
            await (
                run.call("ship", double.step(1)) if step == "call" else run.checkpoint("ship", ship)
            )

    async with started(body, cleanup_timeout=cleanup) as execution:
        view = await ended(execution)
        children = [each async for each in execution.client.jobs(task="double")]
    assert (view.state, effects, children) == ("cancelled", [], [])


async def _cancel(run) -> None:
    await run.client.cancel(run.job_id)
