"""The named limits of a cancelled job do not delay its clean-up."""

import asyncio

import pytest

from support.tasks.limited_shop import HOUR, MINUTE, SECOND, Shop
from timeball.client import current_execution


@pytest.fixture
def shop():
    return Shop()


@pytest.mark.parametrize("obstacle", ["held", "taken"])
@pytest.mark.parametrize("acquires", [True, False])
@pytest.mark.parametrize("sleep", [HOUR, 10 * SECOND])
async def test_clean_up_passes_the_limits_that_its_job_has_used(shop, obstacle, acquires, sleep):
    @shop.app.task(cleanup_timeout_ms=MINUTE, limits=[] if acquires else [shop.lines])
    async def book() -> None:
        run = current_execution()
        try:
            if acquires:
                await run.acquire("line", shop.lines)
            await run.sleep("wait", sleep)
        except asyncio.CancelledError:
            await run.checkpoint("undo", shop.call, "undo")
            raise

    @shop.app.task(limits=[shop.lines])
    async def rival() -> None:
        await asyncio.sleep(30)

    async with shop.serving():
        job = await book.submit(shop.client)
        await shop.cluster.advance(seconds=5)
        if obstacle == "held":
            await shop.client.hold_limit(shop.lines, HOUR)
        else:
            await rival.submit(shop.client)
        await shop.cluster.advance(seconds=10)
        await job.cancel()
        await shop.cluster.advance(seconds=5)
        assert (await job.state(), shop.made) == ("cancelled", [("undo", 0)])


async def test_clean_up_waits_only_for_what_it_acquires_itself(shop):
    @shop.app.task(cleanup_timeout_ms=HOUR)
    async def book() -> None:
        run = current_execution()
        try:
            await run.acquire("first", shop.calls, shop.lines)
            await run.checkpoint("book", asyncio.sleep, 600)
        except asyncio.CancelledError:
            await run.acquire("second", shop.calls)
            await run.checkpoint("undo", shop.call, "undo")
            raise

    async with shop.serving():
        job = await book.submit(shop.client)
        await shop.cluster.advance(seconds=5)
        await shop.client.hold_limit(shop.lines, HOUR)
        await job.cancel()
        await shop.cluster.advance(seconds=90)
        assert (await job.state(), shop.made) == ("cancelled", [("undo", 1)])
