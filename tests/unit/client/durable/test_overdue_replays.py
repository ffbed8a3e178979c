"""A task that a deadline has stopped repeats no step when its parent runs again."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import Retry, Worker, current_execution, task
from timeball.client.testing import VirtualCluster


@pytest.mark.parametrize("cleanup_ms", [None, 60_000])
@pytest.mark.parametrize("stops_in", ["step", "timeout"])
@pytest.mark.parametrize("action", ["replay", "continue"])
async def test_overdue_family_charges_once(action, stops_in, cleanup_ms):
    charges, is_fixed = [], asyncio.Event()

    @task(cleanup_timeout_ms=cleanup_ms)
    async def pay() -> int:
        run = current_execution()
        await run.checkpoint("charge", lambda: charges.append(run.execution_id))
        if stops_in == "step":
            await run.checkpoint("slow", is_fixed.wait)
        else:
            async with run.timeout("limit", timedelta(hours=1)):
                await run.receive("go")
        return 7

    @task(deadline_ms=60_000, cleanup_timeout_ms=cleanup_ms)
    async def ship() -> int:
        (paid,) = await asyncio.gather(current_execution().call("pay", pay.step()))
        return paid

    @task(retry=Retry(1))
    async def order() -> int:
        return await current_execution().call("ship", ship.step())

    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[order, ship, pay], concurrency=4):
            latest = (await order.submit(client)).id
            await cluster.advance(seconds=61 if action == "replay" else 90)
            assert (await client.execution(latest)).state == "dead"
            if action == "replay":
                await client.replay([latest])
            else:
                latest = (await client.continue_execution(latest)).execution_id
            await cluster.advance(seconds=25)
            await client.send_message(charges[0], "go")
            is_fixed.set()
            await cluster.advance(seconds=5)
        assert ((await client.execution(latest)).result, len(charges)) == (7, 1)
