"""Waiting claims: retries, limits, and clients that disconnect at any moment."""

import asyncio

import pytest

from timeball.cluster.dispatch.interfaces import NotServing, TooManyClaims
from timeball.cluster.raft.errors import OutcomeUnknown, Overloaded
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.operations import Claim, CreateJobs, NewJob


def claims_of(world):
    return [op for entry in world.commit.entries for op in entry if isinstance(op, Claim)]


async def disconnect(task):
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


def is_released(world, hold):
    execution = world.execution(hold)
    assert execution.state is ExecutionState.SCHEDULED
    assert execution.attempts_used == 0
    assert world.dispatcher.live_leases == 0
    return world.dispatcher.ready_depth("q") == 1


async def test_claim_without_work_returns_empty_at_its_timeout(world):
    task = world.start_claim(wait_ms=3_000)
    await world.pass_ms(2_999)
    assert not task.done()
    await world.pass_ms(1)
    assert task.result() == []
    assert world.dispatcher.waiting_claims() == 0


async def test_claim_with_zero_wait_returns_immediately(world):
    task = world.start_claim(wait_ms=0)
    await world.settle()
    assert task.result() == []
    assert not claims_of(world)


async def test_claim_beyond_the_waiting_claim_limit_is_rejected(world):
    await world.lead(2, max_waiting_claims=2)
    tasks = [world.start_claim(), world.start_claim("other")]
    await world.settle()
    with pytest.raises(TooManyClaims):
        await world.claim(wait_ms=1_000)
    await disconnect(tasks[0])
    third = world.start_claim()
    await world.settle()
    assert not third.done()


async def test_claim_beyond_the_waiting_claim_limit_gets_a_due_job_but_does_not_wait(world):
    await world.lead(2, max_waiting_claims=2)
    idle = [world.start_claim("other"), world.start_claim("other")]
    await world.job()
    claims = [world.start_claim(), world.start_claim()]
    await world.pass_ms(200)
    assert sorted(len(claim.result()) for claim in claims) == [0, 1]
    assert world.dispatcher.waiting_claims() == len(idle)


async def test_disconnected_waiting_claims_leave_no_state_behind(world):
    """They disconnect before there is a job, and the count of waiting claims returns to 0."""
    tasks = [world.start_claim(request_id=f"r{place % 7_000}") for place in range(10_000)]
    await world.settle()
    assert world.dispatcher.waiting_claims() == 7_000
    for task in tasks:
        task.cancel()
    assert all(
        isinstance(end, asyncio.CancelledError)
        for end in await asyncio.gather(*tasks, return_exceptions=True)
    )
    assert world.dispatcher.waiting_claims() == 0
    scheduler = world.dispatcher._scheduler
    assert not scheduler.claims.waiters._queues
    assert not scheduler.claims._by_request
    assert scheduler.claims.waiters.listening == 0
    hold = await world.job()
    await world.pass_ms(100)
    assert is_released(world, hold)
    assert not claims_of(world)


async def test_disconnect_while_a_claim_is_being_committed_releases_the_lease(world):
    hold = await world.job()
    world.commit.stalled = True
    task = world.start_claim()
    await world.settle()
    assert len(claims_of(world)) == 1
    await disconnect(task)
    world.commit.stalled = False
    world.commit.commit()
    await world.settle()
    assert is_released(world, hold)
    assert [attempt.outcome for attempt in world.execution(hold).attempts] == [Outcome.RELEASED]
    assert world.seen.unused == 1


async def test_waiting_claim_returns_in_the_loop_iteration_after_its_entry_is_applied(world):
    await world.job()
    world.commit.stalled = True
    task = world.start_claim()
    await world.settle()
    world.commit.stalled = False
    world.commit.commit()
    await asyncio.sleep(0)
    assert task.done()


async def test_disconnect_between_commit_and_response_releases_the_lease(world):
    hold = await world.job()
    world.commit.stalled = True
    task = world.start_claim()
    await world.settle()
    world.commit.stalled = False
    world.commit.commit()
    # The result is set; the task resumes in the next loop iteration.
    assert world.execution(hold).state is ExecutionState.LEASED
    assert not task.done()
    await disconnect(task)
    await world.settle()
    assert is_released(world, hold)


async def test_undelivered_claim_response_releases_the_lease(world):
    """For example, the connection breaks halfway through the body."""
    hold = await world.job()
    grants = await world.claim()
    world.dispatcher.release_unused(grants)
    await world.settle()
    assert is_released(world, hold)
    # A second release is harmless, even after another worker has the execution.
    (again,) = await world.claim()
    world.dispatcher.release_unused(grants)
    await world.settle()
    assert world.execution(hold).state is ExecutionState.LEASED
    assert world.heartbeat(again).verdict == "extended"


async def test_pollers_that_disconnect_every_second_leak_no_leases(world):
    done = set()
    for second in range(10):
        tasks = [world.start_claim(n=3) for _ in range(50)]
        await world.create(*(NewJob("q", b"", delay_ms=second * 7) for _ in range(20)))
        await world.pass_ms(1_000)
        for place, task in enumerate(tasks):
            if not task.done():
                await disconnect(task)
            elif place % 2:
                world.dispatcher.release_unused(task.result())
            else:
                for grant in task.result():
                    await world.succeed(grant)
                    done.add((grant.execution.job.id, grant.execution.nominal_ms))
    await world.settle()
    assert world.dispatcher.live_leases == 0
    assert world.dispatcher.waiting_claims() == 0
    assert len(done) + world.dispatcher.ready_depth("q") == 200


async def test_repeated_claim_returns_the_same_leases(world):
    await world.job()
    await world.job()
    (first,) = await world.claim(request_id="r")
    (again,) = await world.claim(request_id="r")
    assert (again.execution, again.token) == (first.execution, first.token)
    await world.succeed(first)
    assert await world.claim(request_id="r") == []
    assert len(claims_of(world)) == 1


async def test_repeated_claim_does_not_get_a_lease_that_is_being_released(world):
    hold = await world.job()
    grants = await world.claim(request_id="r")
    world.commit.stalled = True
    world.dispatcher.release_unused(grants)
    await world.settle()
    assert world.execution(hold).state is ExecutionState.LEASED, "not released yet"
    assert await world.claim(request_id="r") == []
    world.commit.stalled = False
    world.commit.commit()
    await world.settle()
    assert is_released(world, hold)


async def test_concurrent_claims_with_one_request_id_share_one_lease(world):
    await world.create(NewJob("q", b""), NewJob("q", b""))
    world.commit.stalled = True
    first = world.start_claim(request_id="r")
    second = world.start_claim(request_id="r")
    await world.settle()
    third = world.start_claim(request_id="r")
    await world.settle()
    world.commit.stalled = False
    world.commit.commit()
    await world.settle()
    assert len(claims_of(world)) == 1
    tokens = {task.result()[0].token for task in (first, second, third)}
    assert len(tokens) == 1
    # The lease is released only when none of the responses arrived.
    world.dispatcher.release_unused(first.result())
    world.dispatcher.release_unused(second.result())
    await world.settle()
    assert world.dispatcher.live_leases == 1
    world.dispatcher.release_unused(third.result())
    await world.settle()
    assert world.dispatcher.live_leases == 0


async def test_duplicate_claim_gets_the_lease_when_the_original_disconnects(world):
    world.commit.stalled = True
    first, second = (world.start_claim(request_id="r") for _ in range(2))
    await world.settle()
    await disconnect(first)
    world.commit.stalled = False
    hold = await world.job()
    (grant,) = second.result()
    assert (grant.execution.job.id, grant.execution.nominal_ms) == hold
    assert world.dispatcher.live_leases == 1


async def test_repeated_claim_waits_for_its_own_longer_timeout(world):
    first = world.start_claim(request_id="r", wait_ms=1_000)
    await world.pass_ms(900)
    second = world.start_claim(request_id="r", wait_ms=1_000)
    await world.pass_ms(99)
    assert not first.done()
    await world.pass_ms(1)
    assert first.result() == []
    await world.pass_ms(899)
    assert not second.done()
    await world.pass_ms(1)
    assert second.result() == []
    assert world.dispatcher._scheduler.claims._by_request == {}


@pytest.mark.parametrize("wait_ms", [0, 1_000])
async def test_repeated_claim_with_a_shorter_timeout_returns_before_the_original(world, wait_ms):
    """This happens when the node has not yet noticed that the first connection is closed."""
    first = world.start_claim(request_id="r")
    await world.settle()
    again = world.start_claim(request_id="r", wait_ms=wait_ms)
    await world.pass_ms(wait_ms)
    assert again.result() == []
    assert not first.done()
    hold = await world.job()
    (grant,) = first.result()
    assert (grant.execution.job.id, grant.execution.nominal_ms) == hold
    assert grant.answers == 1


async def test_shared_claim_ends_at_the_timeout_of_its_last_connected_request(world):
    first = world.start_claim(request_id="r")
    again = world.start_claim(request_id="r", wait_ms=1_000)
    await world.settle()
    await disconnect(first)
    assert world.dispatcher.waiting_claims() == 1
    await world.pass_ms(1_000)
    assert again.result() == []
    assert world.dispatcher.waiting_claims() == 0
    hold = await world.job()
    await world.pass_ms(100)
    assert is_released(world, hold)
    assert not claims_of(world)


async def test_shared_lease_is_released_only_when_all_its_requests_are_undelivered(world):
    short, long, longest = (
        world.start_claim(request_id="r", wait_ms=wait_ms) for wait_ms in (500, 1_000, 1_500)
    )
    await world.pass_ms(500)
    assert short.result() == []
    world.dispatcher.release_unused(short.result())
    hold = await world.job()
    assert long.result() == longest.result() != []
    world.dispatcher.release_unused(long.result())
    await world.settle()
    assert world.dispatcher.live_leases == 1
    world.dispatcher.release_unused(longest.result())
    await world.settle()
    assert is_released(world, hold)


async def test_repeated_claim_with_zero_wait_gets_the_result_of_the_claim_in_flight(world):
    hold = await world.job()
    world.commit.stalled = True
    first = world.start_claim(request_id="r")
    await world.settle()
    again = world.start_claim(request_id="r", wait_ms=0)
    await world.pass_ms(500)
    assert not again.done()
    world.commit.stalled = False
    world.commit.commit()
    await world.settle()
    assert first.result() == again.result()
    assert [one.execution.job.id for one in again.result()] == [hold[0]]


async def test_after_a_failed_claim_proposal_only_unexpired_requests_keep_waiting(world):
    await world.job()
    world.commit.stalled = True
    short, long = (world.start_claim(request_id="r", wait_ms=wait_ms) for wait_ms in (100, 60_000))
    await world.pass_ms(200)
    assert not short.done()
    _, (verdict,) = world.commit._written.pop()
    world.commit.stalled = False
    verdict.set_exception(Overloaded())
    await world.settle()
    assert short.result() == []
    assert len(long.result()) == 1


async def test_repeated_claims_count_toward_the_waiting_claim_limit(world):
    await world.lead(2, max_waiting_claims=2)
    first = world.start_claim(request_id="r")
    second = world.start_claim(request_id="r")
    await world.settle()
    with pytest.raises(TooManyClaims):
        await world.claim(request_id="r", wait_ms=1_000)
    await disconnect(second)
    third = world.start_claim(request_id="r")
    await world.job()
    assert first.result() == third.result() != []


async def test_repeated_claim_keeps_its_place_in_line(world):
    first, second = world.start_claim(request_id="r", wait_ms=1_000), world.start_claim()
    await world.settle()
    again = world.start_claim(request_id="r", wait_ms=60_000)
    await world.pass_ms(1_000)
    assert first.result() == []
    await world.job()
    assert len(again.result()) == 1
    assert not second.done()


async def test_two_claims_never_get_the_same_execution(world):
    await world.create(*(NewJob("q", b"") for _ in range(5)))
    tasks = [world.start_claim(n=3, wait_ms=1_000) for _ in range(4)]
    await world.pass_ms(1_000)
    tokens = [grant.token for task in tasks for grant in task.result()]
    assert len(tokens) == len(set(tokens)) == 5
    assert [len(task.result()) for task in tasks] == [3, 2, 0, 0]


async def test_new_leader_loading_buckets_does_not_offer_a_claimed_execution_twice(world):
    """A bucket is read after one of its executions has been bound to a claim."""
    now_ms = world.wall_ms()
    ages = [60_000] * 19 + [0]
    await world.create(*(NewJob("old", b"", first_ms=now_ms - age) for age in ages))
    await world.lose_leadership()
    world.dispatcher = world._new_dispatcher(step=2)
    world.dispatcher.start(2)
    first, second = world.start_claim(wait_ms=5_000), world.start_claim(wait_ms=5_000)
    await asyncio.sleep(0)
    verdict = world.commit.propose(CreateJobs("", [NewJob("q", b"")]))
    world.commit._flush()
    (created,) = verdict.result().jobs
    world.commit.stalled = True
    world.commit._flush()
    assert len(claims_of(world)) == 1
    assert world.dispatcher.ready_depth("old") < 20
    await world.pass_ms(100)
    assert world.dispatcher.ready_depth("old") == 20
    assert world.dispatcher.ready_depth("q") == 0
    assert len(claims_of(world)) == 1
    world.commit.stalled = False
    world.commit.commit()
    await world.pass_ms(5_000)
    assert [grant.execution.job.id for grant in first.result()] == [created.job]
    assert second.result() == []


async def test_a_flood_in_one_queue_does_not_hold_up_the_claims_of_another(world):
    await world.lead(2, executions_per_entry=4_096)
    for _ in range(5):
        await world.create(*(NewJob("a", b"") for _ in range(1_000)))
    await world.create(NewJob("b", b""))
    world.commit.stalled = True
    tasks = [world.start_claim("a", n=1_000) for _ in range(5)]
    tasks.append(world.start_claim("b"))
    await world.settle()
    sizes = [len(op.executions) for op in world.commit.entries[-2] if isinstance(op, Claim)]
    assert sizes == [1_000, 1, 1_000, 1_000, 1_000]
    world.commit.stalled = False
    world.commit.commit()
    await world.settle()
    assert all(task.done() for task in tasks)


async def test_entry_leases_a_bounded_number_of_executions_and_the_next_continues(world):
    await world.lead(2, executions_per_entry=100)
    await world.create(*(NewJob("q", b"", partition_key="p") for _ in range(700)))
    first = len(world.commit.entries)
    tasks = [world.start_claim(n=70) for _ in range(10)]
    await world.settle()
    sizes = [
        [len(op.executions) for op in entry if isinstance(op, Claim)]
        for entry in world.commit.entries[first:]
    ]
    assert sizes == [[70]] * 10
    tokens = [lease.token for task in tasks for lease in task.result()]
    assert tokens == sorted(tokens)
    assert len(tokens) == 700


@pytest.mark.parametrize(
    ("capacity", "sizes"), [(1, [1]), (70, [70]), (139, [70]), (250, [70] * 3)]
)
async def test_claims_lease_no_more_than_fits_in_the_current_entry(world, capacity, sizes):
    """Leases that did not fit would be overtaken by those of the next entry."""
    await world.lead(2)
    await world.create(*(NewJob("q", b"", partition_key="p") for _ in range(300)))
    first = len(world.commit.entries)
    world.commit.room = capacity
    tasks = [world.start_claim(n=70) for _ in range(4)]
    await world.settle()
    entries = [
        [len(op.executions) for op in entry if isinstance(op, Claim)]
        for entry in world.commit.entries[first:]
    ]
    assert entries[0] == sizes
    assert sum(map(len, entries)) == 4
    tokens = [lease.token for task in tasks for lease in task.result()]
    assert tokens == sorted(tokens)


async def test_claims_lease_nothing_while_the_entry_is_full(world):
    await world.lead(2)
    await world.create(NewJob("q", b""))
    world.commit.room = 0
    task = world.start_claim()
    await asyncio.sleep(0)
    assert not list(world.dispatcher._source(world.wall_ms(), 0))
    world.commit.room = 1
    await world.settle()
    assert len(task.result()) == 1


async def test_execution_is_ready_again_after_its_claim_proposal_is_rejected(world):
    hold = await world.job()
    world.commit.error = Overloaded()
    task = world.start_claim()
    await asyncio.sleep(0)
    for _ in range(3):
        world.timers.run_one()
    assert world.dispatcher.ready_depth("q") == 1
    assert not task.done()
    world.commit.error = None
    await world.settle()
    (grant,) = task.result()
    assert (grant.execution.job.id, grant.execution.nominal_ms) == hold


async def test_claim_with_unknown_outcome_can_be_repeated_to_get_its_lease(world):
    hold = await world.job()
    world.commit.stalled = True
    task = world.start_claim(request_id="r")
    await world.settle()
    # The log stalls past its deadline, and resumes later.
    _, (verdict,) = world.commit._written[0]
    verdict.set_exception(OutcomeUnknown("the deadline passed"))
    await world.settle()
    with pytest.raises(OutcomeUnknown):
        task.result()
    again = world.start_claim(request_id="r")
    await world.settle()
    world.commit.stalled = False
    world.commit.commit()
    await world.settle()
    (grant,) = again.result()
    assert (grant.execution.job.id, grant.execution.nominal_ms) == hold
    assert world.execution(hold).attempts_used == 1


async def test_execution_leaves_the_ready_queue_when_a_timed_out_claim_commits(world):
    hold = await world.job()
    world.commit.stalled = True
    task = world.start_claim()
    await world.settle()
    _, (verdict,) = world.commit._written[0]
    verdict.set_exception(OutcomeUnknown("the deadline passed"))
    await world.settle()
    assert isinstance(task.exception(), OutcomeUnknown)
    assert world.dispatcher.ready_depth("q") == 1
    world.commit.stalled = False
    world.commit.commit()
    assert world.execution(hold).state is ExecutionState.LEASED
    assert world.dispatcher.ready_depth("q") == 0
    assert world.dispatcher.live_leases == 1


async def test_waiting_claims_fail_when_leadership_is_lost(world):
    task = world.start_claim()
    await world.settle()
    await world.lose_leadership()
    with pytest.raises(NotServing):
        task.result()
    with pytest.raises(NotServing):
        await world.claim()


async def test_claim_in_flight_at_leadership_loss_fails_with_unknown_outcome(world):
    hold = await world.job()
    world.commit.stalled = True
    task = world.start_claim(request_id="r")
    await world.settle()
    await world.lose_leadership(applied_elsewhere=True)
    with pytest.raises(OutcomeUnknown):
        task.result()
    world.commit.stalled = False
    await world.lead(2)
    (grant,) = await world.claim(request_id="r")
    assert (grant.execution.job.id, grant.execution.nominal_ms) == hold
    assert world.execution(hold).attempts_used == 1


@pytest.mark.parametrize("leads_on", [True, False])
async def test_lags_of_claims_granted_by_one_entry_are_reported_together_once(world, leads_on):
    for _ in range(3):
        await world.job()
    await world.pass_ms(4)
    await world.claim()
    world.commit.stalled = True
    tasks = [world.start_claim(), world.start_claim()]
    await world.pass_ms(3)
    if not leads_on:
        world.dispatcher.stop()
    world.commit.commit()
    await world.settle()
    assert [len(task.result()) for task in tasks] == [1, 1]
    assert world.seen.claim_lags == [(4, 1), (7, 2)]
