"""A withdrawal ends its claim, whichever of the two requests reaches the leader first."""

import asyncio

import pytest

from timeball.client.testing import VirtualCluster


@pytest.mark.parametrize("overtakes", [False, True])
async def test_withdrawn_claim_leaves_the_next_job_to_another_worker(overtakes):
    async with VirtualCluster() as cluster:
        client = cluster.client()
        if overtakes:
            await client.withdraw_claims(["last"])
        claim = asyncio.create_task(
            client.claim(worker="stopped", wait_ms=20_000, request_id="last")
        )
        await asyncio.sleep(1)
        if not overtakes:
            await client.withdraw_claims(["last"])
        await client.create()
        assert not (await claim).executions
        [lease] = (await client.claim(worker="next")).executions
        assert lease.attempt == 1
