"""Leases in the leader's memory: heartbeats, expiry, timeouts, and the grace of a new leader."""

import pytest

from timeball.cluster.dispatch.interfaces import NotServing
from timeball.cluster.raft.errors import Overloaded
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.operations import Expire, Fail, Failure, NewJob, Release, Start
from timeball.cluster.state.schema.results import ItemResult


async def held(world, **rest):
    await world.job(**rest)
    (grant,) = await world.claim()
    return grant


def attempts(grant):
    return [attempt.outcome for attempt in grant.execution.attempts]


async def test_lease_expires_after_its_duration_and_uses_an_attempt(world):
    grant = await held(world)
    await world.pass_ms(9_999)
    assert grant.execution.state is ExecutionState.LEASED
    await world.pass_ms(1)
    assert grant.execution.state is ExecutionState.LEASED, "its first millisecond had begun"
    await world.pass_ms(1)
    assert grant.execution.state is ExecutionState.SCHEDULED
    assert attempts(grant) == [Outcome.LEASE_EXPIRED]
    assert world.dispatcher.live_leases == 0
    assert world.heartbeat(grant).verdict == "lost"


@pytest.mark.parametrize("late", ["release", "fail"])
async def test_lease_expired_and_reported_in_one_entry_requeues_its_execution_once(world, late):
    """The holder's report follows the lease's expiry within one entry."""
    grant = await held(world)
    hold = (grant.execution.job.id, grant.execution.nominal_ms, grant.token)
    report = Release([hold]) if late == "release" else Fail([Failure(*hold, retry_after_ms=0)])
    verdicts = await world.write(Expire([(*hold, False)]), report)
    assert verdicts == [[ItemResult.ACCEPTED], [ItemResult.ACCEPTED]]
    assert len(world.commit.entries[-1]) == 2, "both are in one entry"
    assert world.dispatcher.ready_depth("q") == 1
    (again,) = await world.claim()
    assert again.execution is grant.execution


async def test_heartbeats_extend_a_lease_without_writing_to_the_log(world):
    grant = await held(world)
    assert world.heartbeat(grant).lease_remaining_ms == 10_000
    await world.settle()
    assert grant.execution.state is ExecutionState.RUNNING
    entries = len(world.commit.entries)
    for _ in range(20):
        await world.pass_ms(6_000)
        beat = world.heartbeat(grant)
        assert (beat.verdict, beat.lease_remaining_ms) == ("extended", 10_000)
    assert len(world.commit.entries) == entries
    assert len(world.dispatcher._scheduler.leases._wheel) == 1
    await world.pass_ms(10_001)
    assert attempts(grant) == [Outcome.LEASE_EXPIRED]


async def test_first_heartbeats_are_written_as_one_batched_start_operation(world):
    await world.create(*(NewJob("q", b"") for _ in range(50)))
    grants = await world.claim(n=50)
    for _ in range(3):
        for grant in grants:
            world.heartbeat(grant)
    await world.settle()
    starts = [op for entry in world.commit.entries for op in entry if isinstance(op, Start)]
    assert [len(op.holds) for op in starts] == [50]
    assert all(grant.execution.state is ExecutionState.RUNNING for grant in grants)


async def test_heartbeat_verdict_reflects_the_state_of_the_lease(world):
    grant = await held(world)
    assert world.dispatcher.heartbeat(1, 2, 3).verdict == "unknown"
    job, nominal_ms = grant.execution.job.id, grant.execution.nominal_ms
    assert world.dispatcher.heartbeat(job, nominal_ms, grant.token - 1).verdict == "lost"
    await world.cancel_job(job)
    beat = world.heartbeat(grant)
    assert (beat.verdict, beat.lease_remaining_ms) == ("cancel_requested", 10_000)
    await world.succeed(grant)
    assert world.heartbeat(grant).verdict == "finished"
    await world.lose_leadership()
    with pytest.raises(NotServing):
        world.heartbeat(grant)


async def test_heartbeat_after_completion_does_not_revive_the_lease(world):
    grant = await held(world)
    await world.succeed(grant)
    world.heartbeat(grant)
    assert world.dispatcher.live_leases == 0
    await world.pass_ms(30_000)
    assert grant.execution.state is ExecutionState.SUCCEEDED
    assert world.seen.expired == 0


async def test_attempt_times_out_despite_heartbeats(world):
    grant = await held(world, timeout_ms=25_000)
    for _ in range(4):
        await world.pass_ms(6_000)
        beat = world.heartbeat(grant)
        assert beat.verdict == "extended"
    assert beat.lease_remaining_ms <= 1_001
    await world.pass_ms(1_001)
    assert attempts(grant) == [Outcome.TIMED_OUT]
    assert world.heartbeat(grant).verdict == "lost"


@pytest.mark.parametrize("second", [5_000, 60_000])
async def test_heartbeat_extends_by_the_granted_duration_regardless_of_the_wall_clock(
    world, second
):
    await world.job()
    (grant,) = await world.claim(lease_ms=5_000)
    await world.pass_ms(2_000)
    assert world.heartbeat(grant).lease_remaining_ms == 5_000
    world.wall_offset_ms += second
    await world.pass_ms(4_999)
    assert grant.execution.state is ExecutionState.RUNNING
    await world.pass_ms(2)
    assert attempts(grant) == [Outcome.LEASE_EXPIRED]


@pytest.mark.parametrize("beat_first", [True, False])
async def test_heartbeat_racing_with_completion_leaves_the_execution_succeeded(world, beat_first):
    """Both happen in one loop iteration, in either order."""
    grant = await held(world)
    if beat_first:
        assert world.heartbeat(grant).verdict == "extended"
    await world.succeed(grant)
    assert world.heartbeat(grant).verdict == "finished"
    await world.pass_ms(60_000)
    assert grant.execution.state is ExecutionState.SUCCEEDED
    assert attempts(grant) == [Outcome.SUCCEEDED]
    assert world.dispatcher.live_leases == world.seen.expired == 0
    assert world.dispatcher._scheduler.leases.next_expiry_ms() is None


async def test_a_released_or_failed_execution_has_no_lease_timer(world):
    for end in (world.release, world.fail, world.succeed):
        grant = await held(world)
        await end(grant)
        assert world.dispatcher.live_leases == 0
        assert len(world.dispatcher._scheduler.leases._wheel) == 0
        await world.claim(n=10)
        for hold in list(world.state.leased.values()):
            await world.cancel_job(hold.job.id)
        await world.pass_ms(11_000)


async def test_timer_of_a_released_lease_does_not_expire_the_next_lease(world):
    first = await held(world)
    await world.pass_ms(9_000)
    await world.release(first)
    (second,) = await world.claim()
    await world.pass_ms(9_000)
    assert second.execution.state is ExecutionState.LEASED
    assert world.heartbeat(second).verdict == "extended"
    assert world.heartbeat(first).verdict == "lost"


async def test_leases_that_end_together_share_a_timer_until_one_is_extended(world):
    await world.create(*(NewJob("q", b"") for _ in range(500)))
    grants = await world.claim(n=500)
    timers = world.dispatcher._scheduler.leases._wheel
    assert len(timers) == 1
    for grant in grants[:498]:
        await world.succeed(grant)
    assert len(timers) == 1
    await world.pass_ms(4_000)
    world.heartbeat(grants[498])
    await world.pass_ms(6_001)
    assert [attempts(grant) for grant in grants[498:]] == [[Outcome.OPEN], [Outcome.LEASE_EXPIRED]]
    assert len(timers) == 1
    await world.succeed(grants[498])
    assert len(timers) == 0


async def test_lease_extension_moves_the_expiry_with_millisecond_precision(world):
    grant = await held(world)
    await world.pass_ms(2)
    world.heartbeat(grant)
    await world.pass_ms(9_999)
    assert attempts(grant) == [Outcome.OPEN]
    await world.pass_ms(1)
    assert attempts(grant) == [Outcome.LEASE_EXPIRED]


async def test_many_overdue_leases_are_expired_in_bounded_steps(world):
    await world.lead(2, step=3, max_sleep_ms=30_000, horizon_ms=60_000)  # so that it is no freeze
    await world.create(*(NewJob("q", b"") for _ in range(10)))
    for _ in range(10):
        await world.claim()
        await world.pass_ms(1)
    world.timers.now_ms += 20_000
    ended = [0]
    while sum(ended) < 10:
        world.timers.run_one()
        ended.append(world.seen.expired - sum(ended))
    assert max(ended) == 3


async def test_lease_expiries_are_written_in_batches(world):
    for _ in range(3):
        await world.create(*(NewJob("q", b"") for _ in range(1_000)))
    for _ in range(3):
        await world.claim(n=1_000)
    await world.pass_ms(11_500)
    expiries = [op for entry in world.commit.entries for op in entry if isinstance(op, Expire)]
    assert sum(len(op.holds) for op in expiries) == 3_000
    assert max(len(op.holds) for op in expiries) <= 1_000
    assert len(expiries) <= 5
    assert world.dispatcher.live_leases == 0


async def test_failed_lease_expiry_proposal_is_retried(world):
    grant = await held(world)
    await world.pass_ms(9_500)
    world.commit.error = Overloaded()
    await world.pass_ms(1_000)
    assert grant.execution.state is ExecutionState.LEASED
    assert "expire" in world.seen.failed
    assert world.heartbeat(grant).verdict == "lost"
    world.commit.error = None
    await world.pass_ms(200)
    assert attempts(grant) == [Outcome.LEASE_EXPIRED]


async def test_completion_wins_over_a_lease_expiry_that_is_not_yet_committed(world):
    grant = await held(world)
    world.commit.error = Overloaded()
    await world.pass_ms(10_050)
    world.commit.error = None
    await world.succeed(grant)
    await world.pass_ms(1_000)
    assert attempts(grant) == [Outcome.SUCCEEDED]


@pytest.mark.parametrize("step_ms", [-12 * 3_600_000, -1_000, 30_000, 12 * 3_600_000])
async def test_wall_clock_steps_neither_shorten_nor_prolong_a_lease(world, step_ms):
    grant = await held(world)
    await world.pass_ms(5_000)
    world.wall_offset_ms += step_ms
    await world.pass_ms(4_999)
    assert grant.execution.state is ExecutionState.LEASED
    await world.pass_ms(2)
    assert attempts(grant) == [Outcome.LEASE_EXPIRED]


async def test_new_leader_restarts_every_lease_with_its_full_duration(world):
    """25 s without a leader expire none of 2,000 leases; only workers that stay away lose them."""
    await world.create(*(NewJob("q", b"") for _ in range(2_000)))
    grants = [*await world.claim(n=1_000), *await world.claim(n=1_000)]
    assert world.seen.taken_over == 0
    await world.lose_leadership()
    world.timers.now_ms += 25_000
    await world.lead(2)
    assert world.dispatcher.live_leases == 2_000
    assert world.seen.taken_over == 2_000, "the takeover is reported to the metrics"
    await world.pass_ms(5_000)
    for grant in grants[:1_900]:
        assert world.heartbeat(grant).verdict == "extended"
    await world.pass_ms(4_999)
    assert world.seen.expired == 0
    await world.pass_ms(100)
    assert world.seen.expired == 100
    assert {g.execution.state for g in grants[:1_900]} == {ExecutionState.RUNNING}
    assert {g.token == g.execution.token for g in grants} == {True}, "no execution was leased again"


@pytest.mark.parametrize("difference_ms", [-3_600_000, -60_000, -30_000, 30_000, 3_600_000])
async def test_new_leader_with_a_different_clock_expires_no_lease_early(world, difference_ms):
    grant = await held(world, timeout_ms=30_000)
    await world.lose_leadership()
    world.wall_offset_ms += difference_ms
    await world.lead(2)
    await world.pass_ms(9_999)
    assert grant.execution.state is ExecutionState.LEASED
    await world.pass_ms(20_100)
    assert grant.execution.state is not ExecutionState.LEASED


async def test_leader_change_does_not_restart_the_attempt_timeout(world):
    grant = await held(world, timeout_ms=30_000)
    for _ in range(5):
        await world.pass_ms(5_000)
        world.heartbeat(grant)
    await world.lose_leadership()
    await world.lead(2)
    # Five seconds of the timeout are left, but a new leader grants a whole lease.
    for _ in range(3):
        assert world.heartbeat(grant).verdict == "extended"
        await world.pass_ms(3_000)
    await world.pass_ms(1_002)
    assert attempts(grant) == [Outcome.TIMED_OUT]


async def test_new_leader_takes_over_many_leases_in_bounded_steps(world):
    await world.lead(2, step=100)
    await world.create(*(NewJob("q", b"") for _ in range(950)))
    await world.claim(n=950)
    await world.lose_leadership()
    world.dispatcher = world._new_dispatcher(step=100)
    world.dispatcher.start(3)
    assert world.dispatcher.live_leases == 100
    for turn in range(2, 10):
        world.timers.run_one()
        assert world.dispatcher.live_leases == 100 * turn
    await world.settle()
    assert world.dispatcher.live_leases == 950


async def test_former_leader_expires_no_leases(world):
    grant = await held(world)
    await world.lose_leadership()
    entries = len(world.commit.entries)
    await world.pass_ms(60_000)
    assert len(world.commit.entries) == entries
    assert grant.execution.state is ExecutionState.LEASED


async def test_lease_with_an_uncommitted_expiry_gets_a_full_duration_from_the_new_leader(world):
    """An expiry that could not be proposed is dropped when its leader steps down."""
    grant = await held(world)
    world.commit.error = Overloaded()
    await world.pass_ms(10_050)
    assert "expire" in world.seen.failed
    world.commit.error = None
    await world.lose_leadership()
    await world.lead(2)
    await world.pass_ms(9_999)
    assert attempts(grant) == [Outcome.OPEN]
    await world.pass_ms(2)
    assert attempts(grant) == [Outcome.LEASE_EXPIRED]
