"""Workers instructed to stop claiming get no work and are notified at once."""

import asyncio

from timeball.cluster.raft.errors import Overloaded
from timeball.cluster.state.schema.operations import InstructWorker


async def instruct(world, worker="w", instruction="quiet"):
    await world.write(InstructWorker(worker, instruction))


async def test_waiting_claim_returns_empty_at_once_when_its_worker_is_quieted(world):
    task, other = world.start_claim(), world.start_claim(worker="other")
    await world.settle()
    await instruct(world)
    assert task.result() == []
    assert not other.done()
    assert world.dispatcher.waiting_claims() == 1


async def test_instructed_worker_gets_no_work_and_does_not_wait(world):
    await instruct(world, instruction="terminate")
    hold = await world.job()
    task = world.start_claim()
    await world.settle()
    assert task.result() == []
    assert world.dispatcher.ready_depth("q") == 1
    (lease,) = await world.claim(worker="other")
    assert (lease.execution.job.id, lease.execution.nominal_ms) == hold


async def test_resumed_worker_gets_work_again(world):
    await instruct(world)
    assert await world.claim() == []
    await instruct(world, instruction="")
    task = world.start_claim()
    await world.settle()
    assert not task.done()
    await world.job()
    assert len(task.result()) == 1


async def test_heartbeat_carries_the_worker_instruction_and_still_extends_the_lease(world):
    await world.job()
    (lease,) = await world.claim()
    assert world.heartbeat(lease).instruction is None
    await instruct(world, "other", "terminate")
    assert world.heartbeat(lease).instruction is None
    await instruct(world)
    beat = world.heartbeat(lease)
    assert (beat.verdict, beat.instruction, beat.lease_remaining_ms) == (
        "extended",
        "quiet",
        10_000,
    )
    await world.cancel_job(lease.execution.job.id)
    beat = world.heartbeat(lease)
    assert (beat.verdict, beat.instruction) == ("cancel_requested", "quiet")


async def test_repeated_claim_of_a_quieted_worker_still_gets_its_earlier_lease(world):
    await world.job()
    (lease,) = await world.claim(request_id="r")
    await instruct(world)
    assert await world.claim(request_id="r") == [lease]


async def test_claim_in_flight_before_a_quiet_instruction_still_gets_its_work(world):
    await world.job()
    world.commit.stalled = True
    task = world.start_claim()
    await world.settle()
    world.commit.propose(InstructWorker("w", "quiet"))
    await world.settle()
    world.commit.stalled = False
    world.commit.commit()
    await world.settle()
    assert len(task.result()) == 1
    assert await world.claim() == []


async def test_failed_claim_is_not_retried_after_its_worker_is_quieted(world):
    hold = await world.job()
    world.commit.stalled = True
    task = world.start_claim()
    await world.settle()
    instructing = world.commit.propose(InstructWorker("w", "quiet"))
    await world.settle()
    (_, claims), (entry, answers) = world.commit._written
    world.commit._written = [(entry, answers)]  # the claim's entry is lost, the other is not
    world.commit.stalled = False
    world.commit.commit()
    assert instructing.done()
    for claim in claims:
        claim.set_exception(Overloaded())
    await asyncio.sleep(0)
    assert task.result() == []
    assert world.execution(hold).token == 0


async def test_worker_instruction_survives_a_leader_change(world):
    await instruct(world)
    await world.lose_leadership()
    await world.lead(2)
    task = world.start_claim()
    await world.settle()
    assert task.result() == []
