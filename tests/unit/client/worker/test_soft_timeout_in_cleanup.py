"""A soft timeout arrives once, also in a block that swallows its own cancellation."""

import asyncio
from contextlib import suppress

import anyio
import pytest

from support.tasks.replays import result_of
from timeball.client import Retry, SoftTimeout, TaskFailed

LIMIT_S = 5


async def clean_up_slowly():
    try:
        await asyncio.sleep(100)
    finally:
        await asyncio.sleep(2 * LIMIT_S)


async def group_cancelled_in_its_body():
    async with asyncio.TaskGroup() as group:
        group.create_task(clean_up_slowly())
        await asyncio.sleep(1)
        group.cancel()
        await asyncio.sleep(100)


async def group_cancelled_at_its_end():
    async with asyncio.TaskGroup() as group:
        group.create_task(clean_up_slowly())
        await asyncio.sleep(1)
        group.cancel()


async def group_cancelled_from_outside(after_s=1):
    async with asyncio.TaskGroup() as group:
        group.create_task(clean_up_slowly())
        asyncio.get_running_loop().call_later(after_s, group.cancel)


async def group_cancelled_at_the_limit():
    await group_cancelled_from_outside(LIMIT_S)


async def group_whose_body_cleans_up():
    async with asyncio.TaskGroup() as group:
        group.cancel()
        await clean_up_slowly()


async def group_whose_task_fails():
    async def fail():
        await asyncio.sleep(1)
        raise ValueError

    with suppress(ValueError):
        async with asyncio.TaskGroup() as group:
            group.create_task(clean_up_slowly())
            group.create_task(fail())
    await asyncio.sleep(100)


async def expired_limit():
    with suppress(TimeoutError):
        async with asyncio.timeout(1):
            await clean_up_slowly()


async def expired_limit_of_anyio():
    with anyio.move_on_after(1):
        try:
            await asyncio.sleep(100)
        finally:
            with anyio.CancelScope(shield=True):
                await asyncio.sleep(2 * LIMIT_S)


BLOCKS = [
    group_cancelled_in_its_body,
    group_cancelled_at_its_end,
    group_cancelled_from_outside,
    group_cancelled_at_the_limit,
    group_whose_body_cleans_up,
    group_whose_task_fails,
    expired_limit,
    expired_limit_of_anyio,
]


@pytest.mark.parametrize("block", BLOCKS)
async def test_the_block_raises_it_and_the_task_can_clean_up(block):
    async def body(_run):
        try:
            await block()
        except SoftTimeout:
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await asyncio.sleep(100)
            await asyncio.sleep(2 * LIMIT_S)
            return f"cleaned up, with {asyncio.current_task().cancelling()} cancellations"
        return "lost"

    result = await result_of(body, soft_timeout_ms=LIMIT_S * 1_000)
    assert result == "cleaned up, with 0 cancellations"


@pytest.mark.parametrize("block", BLOCKS)
async def test_it_fails_a_task_that_does_not_catch_it(block):
    with pytest.raises(TaskFailed, match="SoftTimeout"):
        await result_of(lambda _run: block(), soft_timeout_ms=LIMIT_S * 1_000, retry=Retry(1))


async def test_a_group_that_ends_before_the_limit_raises_nothing():
    async def body(_run):
        await group_cancelled_in_its_body()
        return "done"

    assert await result_of(body, soft_timeout_ms=4 * LIMIT_S * 1_000) == "done"
