"""Only completions that nothing waits for may be kept for a later entry."""

import asyncio

import pytest

from timeball.cluster.dispatch.dispatcher import ClaimRequest, may_wait
from timeball.cluster.state.schema.operations import ConfigureQueue, Fail, Failure, Succeed, Success
from timeball.cluster.state.schema.settings import QueueChange, RateLimit


async def lease(world, *, delay_ms=100, prefetch=True):
    """Lease a new job, and return its id, nominal time and token."""
    hold = await world.job(first_ms=world.wall_ms() + delay_ms)
    request = ClaimRequest(
        queue="q",
        worker="w",
        request_id="",
        max_executions=1,
        wait_ms=1_000,
        lease_ms=10_000,
        prefetch=prefetch,
    )
    claim = asyncio.create_task(world._claimed(request))
    await world.pass_ms(delay_ms)
    return (*hold, claim.result()[0].token)


async def test_only_a_successful_completion_of_a_scheduled_job_may_be_delayed_for_batching(world):
    held = await lease(world)
    assert may_wait(world.state, Succeed([Success(*held)]))
    assert not may_wait(world.state, Fail([Failure(*held)]))
    assert not may_wait(world.state, Succeed([Success(*held[:2], held[2] + 1)]))


@pytest.mark.parametrize("other", [{"delay_ms": 0}, {"prefetch": False}])
async def test_completion_batch_with_an_immediate_job_or_unreserved_lease_is_not_delayed(
    world, other
):
    held = [await lease(world), await lease(world, **other)]
    assert not may_wait(world.state, Succeed([Success(*one) for one in held]))


async def test_completion_is_not_delayed_if_other_jobs_may_depend_on_it(world):
    held = await lease(world)
    operation = Succeed([Success(*held)])
    world.state.workflows.steps_by_job[held[0]] = None
    assert not may_wait(world.state, operation)
    del world.state.workflows.steps_by_job[held[0]]
    await world.write(ConfigureQueue("q", -1, QueueChange(rate_limit=RateLimit(5, 1_000, 5))))
    assert not may_wait(world.state, operation)
