"""A tenant's pause holds all of its jobs, and no others."""

from random import Random

import pytest

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Batch, Options
from timeball.cluster.state.schema.named_limits import PER_TENANT, Allowance, LimitUse
from timeball.cluster.state.schema.settings import QueueChange

PAUSE, RESUME = op.SetTenantPaused("acme", True), op.SetTenantPaused("acme", False)
KINDS = [
    {},
    {"partition_key": "own"},
    {"delay_ms": 30},
    {"options": Options(limits=(LimitUse("api", PER_TENANT),))},
    {"options": Options(task="t", batch=Batch(3))},
    {"options": Options(concurrency_key="k")},
]


def job(tenant="acme", queue="q", **fields):
    return op.NewJob(queue, b"\xc0", tenant=tenant, **fields)


async def run_all(world):
    ran = set()
    for queue in "qr":
        while leases := await world.claim(queue, n=1_000):
            ran |= {lease.execution.job.id for lease in leases}
            await world.write(op.Succeed([op.Success(*lease.name()) for lease in leases]))
    return ran


@pytest.mark.parametrize("seed", range(8))
async def test_exactly_the_jobs_of_the_tenants_that_are_not_paused_run(world, seed):
    rng, waiting, paused, term = Random(seed), {}, set(), 1
    await world.write(op.DeclareLimit("api", "", Allowance(2), None))
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    for _ in range(60):
        tenant, action = rng.choice("abc"), rng.random()
        if action < 0.35:
            tenants = rng.choices(["", *"abc"], k=8)
            holds = await world.create(
                *[job(x, rng.choice("qr"), **rng.choice(KINDS)) for x in tenants]
            )
            waiting |= {job_id: x for (job_id, _), x in zip(holds, tenants, strict=True)}
        elif action < 0.7:
            switched = rng.sample("abc", rng.choice([1, 2]))
            paused ^= set(switched)
            for tenant in switched:  # the second arrives during the first one's sweep
                world.commit.propose(op.SetTenantPaused(tenant, tenant in paused))
                world.commit._flush()
            await world.settle()
        elif action < 0.75 and waiting:
            await world.cancel_job(job_id := rng.choice(list(waiting)))
            del waiting[job_id]
        elif action < 0.8:
            await world.lose_leadership()
            await world.lead(term := term + 1, step=3)
        else:
            await world.pass_ms(50)
            assert await run_all(world) == {x for x in waiting if waiting[x] not in paused}
            waiting = {job_id: x for job_id, x in waiting.items() if x in paused}
            counts = world.dispatcher._scheduler.tenants.counts
            assert sum(sum(of_queue.values()) for of_queue in counts.values()) == len(waiting)
    assert world.seen.refused == 0


async def test_state_refuses_the_lease_of_a_paused_tenant_also_after_a_snapshot(world):
    holds = await world.create(job(), job("other"))
    await world.write(PAUSE)
    (tokens,) = await world.write(op.Claim("w", "", 1_000, holds))
    assert [bool(token) for token in tokens] == [False, True]
    twin = StateMachine()
    twin.load(world.state.dump())
    assert twin.paused_tenants == world.state.paused_tenants != {}
    assert (twin.digest(), twin.memory.used) == (world.state.digest(), world.state.memory.used)


@pytest.mark.parametrize("flood", [3_000, pytest.param(100_000, marks=pytest.mark.slow)])
async def test_held_flood_is_in_no_ready_queue_and_returns_in_its_order(world, flood):
    holds = [hold for _ in range(flood // 1_000) for hold in await world.create(*[job()] * 1_000)]
    await world.write(PAUSE)
    await world.create(job(), job("other"))
    scheduler = world.dispatcher._scheduler
    assert (scheduler.ready.depth("q"), scheduler.limits.limiter("q")) == (1, None)
    assert [lease.execution.job.tenant for lease in await world.claim(n=9)] == ["other"]
    claim = world.start_claim(n=5)
    await world.write(RESUME)
    assert [lease.name()[:2] for lease in claim.result()] == holds[:5]
    assert (world.dispatcher.ready_depth("q"), scheduler.tenants.held) == (flood - 4, {})


async def test_job_that_was_leased_ahead_does_not_start_in_a_pause(world):
    claim = world.start_claim(wait_ms=500)
    await world.create(job(delay_ms=100))
    await world.pass_ms(95)
    assert len(world.state.leased) == 1
    await world.write(PAUSE)
    await world.pass_ms(500)
    assert (claim.result(), world.state.leased) == ([], {})


async def test_later_job_of_an_ordered_key_waits_for_that_of_a_paused_tenant(world):
    await world.write(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    ordered = Options(concurrency_key="k", hold_key=True)
    first, _ = await world.create(job(options=ordered), job("other", options=ordered))
    await world.write(PAUSE)
    assert await world.claim() == []
    await world.write(RESUME)
    assert [lease.name()[:2] for lease in await world.claim(n=9)] == [first]
