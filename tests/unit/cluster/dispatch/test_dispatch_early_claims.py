"""A waiting claim gets its lease in the entry that creates or wakes the execution."""

import pytest
from msgspec.structs import replace

from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Batch, NewJob, Options
from timeball.cluster.state.schema.durable import CheckpointKind, CheckpointWrite, Suspension
from timeball.cluster.state.schema.named_limits import LimitUse
from timeball.cluster.state.schema.settings import QueueChange

JOB = NewJob("q", b"\xc0")


async def waiting(world, **fields):
    claim = world.start_claim(**fields)
    await world.settle()
    return claim


async def submit(world, announced, *others):
    """Write one entry. Return the result of its first operation, and the entries that it took."""
    before = len(world.commit.entries)
    world.dispatcher.expect(announced)
    result, *_ = await world.write(announced, *others)
    return result, len(world.commit.entries) - before


def create(job=JOB):
    return op.CreateJobs("", [job])


async def test_a_new_job_is_leased_in_the_entry_that_creates_it(world):
    claim = await waiting(world)
    result, entries = await submit(world, create())
    (lease,) = claim.result()
    assert (entries, lease.execution.job.id) == (1, result.jobs[0].job)
    await world.pass_ms(10_100)
    assert world.seen.expired == 1


async def test_a_child_and_then_its_parent_are_leased_without_entries_of_their_own(world):
    await world.job()
    (parent,) = await world.claim()
    claim = await waiting(world)
    call = CheckpointWrite(*parent.name(), "c", CheckpointKind.CALL, child=JOB)
    assert (await submit(world, op.WriteCheckpoints([call])))[1] == 1
    (child,) = claim.result()
    await world.write(op.Suspend([Suspension(*parent.name(), ("c",))]))
    claim = await waiting(world)
    assert (await submit(world, op.Succeed([op.Success(*child.name())])))[1] == 1
    assert claim.result()[0].execution is parent.execution


async def test_a_message_leases_its_receiver_only_if_that_waits_for_it(world):
    hold = await world.job()
    (run,) = await world.claim()
    receive = CheckpointWrite(*run.name(), "r", CheckpointKind.RECEIVE, message="m")
    await world.write(op.WriteCheckpoints([receive]), op.Suspend([Suspension(*run.name(), ("r",))]))
    claim = await waiting(world)
    await submit(world, op.SendMessage(*hold, "other", "1", b"\x01"))
    assert not claim.done()
    assert (await submit(world, op.SendMessage(*hold, "m", "2", b"\x01")))[1] == 1
    assert claim.result()[0].execution is run.execution


async def test_an_early_claim_does_not_pin_a_restarted_run_to_a_draining_version(world):
    await world.write(create(replace(JOB, options=Options(task="chat", pin="shop"))))
    (run,) = await world.claim(offered=["version:shop@1"], tasks=["chat"])
    await world.write(op.DrainVersion("shop@1", True))
    old = await waiting(world, worker="old", offered=["version:shop@1"], tasks=["chat"])
    await waiting(world, worker="new", offered=["version:shop@2"], tasks=["chat"])
    request = op.SendMessage(*run.name()[:2], "m", "1", b"\x01")
    await submit(world, request, op.Suspend([Suspension(*run.name(), restart=b"\x01")]))
    assert (run.execution.version, old.done()) == ("shop@2", False)


async def test_an_early_claim_does_not_take_a_job_that_another_worker_has_released(world):
    hold = await world.job()
    (run,) = await world.claim()
    await world.write(op.WriteCheckpoints([CheckpointWrite(*run.name(), "v", value=b"\x01")]))
    early = op.EarlyClaim("q", op.Claim("w", "", 1_000, []), hold)
    assert (await world.write(op.Release([run.name()]), early))[1] == 0


async def test_of_two_jobs_in_one_entry_the_higher_priority_goes_first(world):
    claim = await waiting(world)
    await submit(world, create(), create(replace(JOB, priority=9)))
    assert claim.result()[0].execution.job.priority == 9


@pytest.mark.parametrize(
    "job",
    [
        replace(JOB, queue="other"),
        replace(JOB, delay_ms=50),
        replace(JOB, options=Options(batch=Batch(5, 1_000))),
        replace(JOB, options=Options(limits=(LimitUse("api", "", 1),))),
    ],
    ids=["other queue", "not due", "batch", "named limit"],
)
async def test_the_state_refuses_an_early_claim_for_a_job_that_needs_the_leader(world, job):
    await world.write(op.ConfigureLimit("api", None, 5))
    early = op.EarlyClaim("q", op.Claim("w", "", 1_000, []))
    assert (await world.write(create(job), early))[1] == 0
    assert (await world.write(create(), early))[1] != 0


async def test_an_early_claim_goes_to_the_first_worker_that_has_the_task_and_the_tags(world):
    lacking = [
        await waiting(world, tasks=["b"], offered=["gpu"]),
        await waiting(world, tasks=["a"]),
    ]
    fitting = await waiting(world, tasks=["a"], offered=["gpu"])
    job = replace(JOB, options=Options(task="a", requires=("gpu",)))
    assert (await submit(world, create(job)))[1] == 1
    assert len(fitting.result()) == 1
    assert not any(claim.done() for claim in lacking)


async def test_a_paused_queue_gets_no_early_claim(world):
    await world.write(op.ConfigureQueue("q", -1, QueueChange(state="paused")))
    claim = await waiting(world)
    await submit(world, create())
    assert not claim.done()
    assert not any(isinstance(one, op.EarlyClaim) for one in world.commit.entries[-1])


async def test_after_a_wrong_guess_the_claim_is_first_in_line_again(world):
    first, second = await waiting(world), await waiting(world)
    world.dispatcher.expect(create())
    await world.write(op.CancelJobs([1]))
    assert isinstance(world.commit.entries[-1][-1], op.EarlyClaim)
    await world.job()
    assert (first.done(), second.done()) == (True, False)


async def test_a_claim_whose_offer_changes_while_it_is_bound_does_not_wait_again(world):
    claim = await waiting(world, request_id="r", offered=["version:shop@1"])
    world.commit.stalled = True
    world.dispatcher.expect(create())
    world.commit.propose(op.CancelJobs([1]))
    await world.settle()
    world.dispatcher.scheduler.claims.renew(lambda _: True)
    world.commit.commit()
    await world.settle()
    assert claim.result() == []


async def test_an_early_lease_is_recovered_from_the_next_leader_by_its_request_id(world):
    claim = await waiting(world, request_id="r")
    world.commit.stalled = True
    world.dispatcher.expect(create())
    lost = world.commit.propose(create())
    await world.settle()
    await world.lose_leadership()
    assert claim.exception() is not None
    assert lost.exception() is not None
    world.commit.stalled = False
    await world.lead(term=2)
    (lease,) = await world.claim(request_id="r")
    assert lease.attempt == 1
