"""A claim gets no further execution once its payloads have reached 1 MiB."""

import pytest

from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import ConfigureQueue, NewJob
from timeball.cluster.state.schema.settings import QueueChange

LARGE = bytes(60_000)
FULL_CLAIM = 18
"""The payloads of 17 such jobs are just below 1 MiB."""


@pytest.mark.parametrize("limit", [None, "max_concurrency", "max_concurrency_per_key"])
async def test_large_payloads_are_spread_over_claims_in_order(world, limit):
    if limit is not None:
        await world.write(ConfigureQueue("q", -1, QueueChange(**{limit: 1_000})))
    options = Options(concurrency_key="k") if limit == "max_concurrency_per_key" else None
    holds = await world.create(*[NewJob("q", LARGE, options=options)] * 40)
    claims = [await world.claim(n=500) for _ in range(3)]
    assert [len(leases) for leases in claims] == [FULL_CLAIM, FULL_CLAIM, 4]
    delivered = [lease.execution.job.id for leases in claims for lease in leases]
    assert delivered == [job for job, _ in holds]


async def test_claim_gets_one_payload_of_the_largest_size(world):
    await world.create(*[NewJob("q", bytes(2**20))] * 3)
    assert [len(await world.claim(n=500)) for _ in range(3)] == [1, 1, 1]


async def test_small_payloads_fill_a_claim_up_to_its_count_limit(world):
    await world.create(*[NewJob("q", bytes(1_000))] * 1_000)
    assert len(await world.claim(n=1_000)) == 1_000


async def test_payload_size_limit_also_applies_to_a_claim_leased_ahead(world):
    await world.create(*[NewJob("q", LARGE, first_ms=world.wall_ms() + 1_000)] * 30)
    claims = [world.start_claim(n=500) for _ in range(3)]
    await world.settle()
    await world.pass_ms(990)
    assert world.dispatcher.live_leases == 30
    await world.pass_ms(10)
    assert [len(claim.result()) for claim in claims[:2]] == [FULL_CLAIM, 12]
