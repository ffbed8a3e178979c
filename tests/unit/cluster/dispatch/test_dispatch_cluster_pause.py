"""A paused cluster delivers nothing by any path, and everything at once when it is resumed."""

import pytest

from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Batch, NewJob, Options
from timeball.cluster.state.schema.named_limits import LimitUse
from timeball.cluster.state.schema.settings import QueueChange, RateLimit

PAUSE, RESUME = op.SetClusterPaused(True), op.SetClusterPaused(False)
CREATE = op.CreateJobs("", [NewJob("q", b"\xc0")])
SETTINGS = {
    "none": QueueChange(),
    "concurrency": QueueChange(max_concurrency=5, max_concurrency_per_key=1),
    "rate": QueueChange(rate_limit=RateLimit(5, 1_000, 0)),
}
OPTIONS = {
    "plain": None,
    "key": Options("ann"),
    "limit": Options(limits=(LimitUse("api"),)),
    "batch": Options(task="t", batch=Batch(2, 10)),
}


def holds_of(claim):
    return [(lease.execution.job.id, lease.execution.nominal_ms) for lease in claim.result()]


@pytest.mark.parametrize("new_leader", [False, True], ids=["same leader", "new leader"])
@pytest.mark.parametrize("options", OPTIONS.values(), ids=OPTIONS)
@pytest.mark.parametrize("settings", SETTINGS.values(), ids=SETTINGS)
async def test_claim_waits_without_log_entries_and_gets_its_job_at_the_resume(
    world, settings, options, new_leader
):
    await world.write(op.ConfigureQueue("q", -1, settings), op.ConfigureLimit("api", None, 1))
    await world.write(PAUSE)
    if new_leader:
        await world.lose_leadership()
        await world.lead(2)
    claim = world.start_claim()
    hold = await world.job(options=options, delay_ms=100)
    entries = len(world.commit.entries)
    await world.pass_ms(5_000)
    assert (claim.done(), len(world.commit.entries)) == (False, entries)
    assert world.dispatcher.usable_slots("q") == 0
    await world.write(RESUME)
    assert holds_of(claim) == [hold]


async def test_claim_that_does_not_wait_returns_empty_at_once(world):
    await world.write(PAUSE, CREATE)
    claim = world.start_claim(wait_ms=0)
    await world.settle()
    assert claim.result() == []


@pytest.mark.parametrize("is_early", [False, True], ids=["claim", "early claim"])
async def test_state_grants_no_claim_that_follows_the_pause(world, is_early):
    """The leader binds these claims before it has applied the pause."""
    claim = world.start_claim() if is_early else None
    await world.settle()
    if is_early:
        world.dispatcher.expect(CREATE)
        await world.write(CREATE, PAUSE)
    else:
        await world.write(CREATE)
        claim = world.start_claim()
        await world.write(PAUSE)
    kinds = [type(one) for one in world.commit.entries[-1]]
    assert kinds[-2:] == [op.SetClusterPaused, op.EarlyClaim if is_early else op.Claim]
    assert (world.state.leased, claim.done()) == ({}, False)
    await world.write(RESUME)
    assert len(claim.result()) == 1


async def test_job_that_was_leased_ahead_is_not_delivered_and_loses_no_attempt(world):
    hold = await world.job(delay_ms=1_000)
    first, second = world.start_claim(), world.start_claim()
    await world.pass_ms(990)
    assert world.execution(hold).state is ExecutionState.LEASED
    await world.write(PAUSE)
    await world.pass_ms(100)
    assert (first.result(), world.state.leased, world.execution(hold).attempts_used) == ([], {}, 0)
    await world.write(RESUME)
    assert holds_of(second) == [hold]


async def test_repeated_claim_still_gets_the_lease_from_before_the_pause(world):
    await world.job()
    (lease,) = await world.claim(request_id="r")
    await world.write(PAUSE)
    assert [one.token for one in await world.claim(request_id="r")] == [lease.token]
