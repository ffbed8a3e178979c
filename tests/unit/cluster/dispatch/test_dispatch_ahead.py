"""Lease-ahead: spare claims are bound to upcoming executions and answered at the due time."""

import asyncio
import random

import pytest

from timeball.cluster.dispatch.claims.lease_ahead import KEEP_LAST_MS
from timeball.cluster.dispatch.config import DispatchSettings
from timeball.cluster.raft.errors import OutcomeUnknown, Overloaded
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.bounds import MAX_LOOKAHEAD_MS
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import (
    Claim,
    ConfigureQueue,
    NewJob,
    SetPaused,
    Succeed,
    Success,
)
from timeball.cluster.state.schema.settings import QueueChange, RateLimit

SCHEDULED, LEASED = ExecutionState.SCHEDULED, ExecutionState.LEASED


def execution_keys(grants):
    return [(grant.execution.job.id, grant.execution.nominal_ms) for grant in grants]


def states(world, holds):
    return [world.execution(hold).state for hold in holds]


def claims_of(entry):
    return [operation for operation in entry if isinstance(operation, Claim)]


def no_claim_state(world):
    """Whether the dispatcher holds no state of any claim."""
    scheduler = world.dispatcher._scheduler
    return not (
        world.dispatcher.live_leases
        or world.dispatcher.waiting_claims()
        or scheduler.claims._by_request
        or scheduler.claims.ahead.held
        or scheduler._places
    )


async def disconnect(task):
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def start_claims(world, count, **rest):
    """Start waiting claims, in order."""
    tasks = [world.start_claim(**rest) for _ in range(count)]
    await world.settle()
    return tasks


async def jobs_in(world, *delays_ms, **rest):
    """Create jobs that are due after these delays."""
    at_ms = world.wall_ms()
    return await world.create(
        *(NewJob("q", b"", first_ms=at_ms + delay_ms, **rest) for delay_ms in delays_ms)
    )


async def leased_ahead(world, *, before_ms=10, **claim):
    """Lease a job ahead to the first of two claims, `before_ms` before it is due."""
    (hold,) = await jobs_in(world, 1_000)
    first, second = await start_claims(world, 2, **claim)
    await world.pass_ms(1_000 - before_ms)
    assert states(world, [hold]) == [LEASED]
    return hold, first, second


# --- which jobs are leased ahead -----------------------------------------------------------------


async def test_spare_claim_is_leased_ahead_and_answered_at_the_due_time(world):
    (hold,) = await jobs_in(world, 1_000)
    first, second = await start_claims(world, 2)
    await world.pass_ms(979)
    assert states(world, [hold]) == [SCHEDULED]
    await world.pass_ms(5)
    assert states(world, [hold]) == [LEASED]
    await world.pass_ms(15)
    await world.job(queue="other")
    assert not first.done()
    await world.pass_ms(1)
    assert execution_keys(first.result()) == [hold]
    assert not second.done()
    assert world.execution(hold).attempts[-1].claimed_ms == hold[1] == world.now_ms
    assert world.seen.lags == [(0, 1)]


async def test_lags_of_claims_answered_together_are_reported_together(world):
    await jobs_in(world, 1_000, 1_010)
    claims = await start_claims(world, 3, n=1)
    await world.pass_ms(995)
    world.timers.now_ms += 17  # as if the loop had stalled
    await world.job(queue="other")
    assert [claim.done() for claim in claims] == [True, True, False]
    assert world.seen.lags == world.seen.claim_lags == [(2, 1), (12, 1)]


async def test_last_waiting_claim_of_a_queue_is_kept_for_immediate_jobs(world):
    holds = await jobs_in(world, 1_000, 1_010)
    first, second = await start_claims(world, 2)
    await start_claims(world, 1, queue="other")
    await world.pass_ms(990)
    assert states(world, holds) == [LEASED, SCHEDULED]
    at_once = await world.job()
    assert execution_keys(second.result()) == [at_once]
    assert not first.done()
    third = world.start_claim()
    await world.pass_ms(20)
    assert execution_keys(first.result() + third.result()) == holds


async def test_jobs_due_within_one_span_go_to_one_claim_when_the_last_is_due(world):
    await world.lead(2, lookahead_span_ms=2)
    holds = await jobs_in(world, 15, 17, 18)
    first, second, third = await start_claims(world, 3, n=10)
    await world.job(queue="other")
    assert states(world, holds) == [LEASED] * 3
    await world.pass_ms(16)
    assert not first.done()
    await world.pass_ms(1)
    assert execution_keys(first.result()) == holds[:2]
    await world.pass_ms(1)
    assert execution_keys(second.result()) == holds[2:]
    assert not third.done()


@pytest.mark.parametrize(
    ("load", "spans"), [(0.0, [1, 1, 1]), (0.25, [1, 1, 1]), (0.5, [2, 1]), (0.75, [3])]
)
async def test_lease_ahead_span_grows_with_log_load(world, load, spans):
    await world.lead(2, lookahead_span_ms=1, lookahead_span_max_ms=5)
    world.commit.load = load
    holds = await jobs_in(world, 10, 12, 15)
    tasks = await start_claims(world, 4, n=10)
    await world.job(queue="other")
    await world.pass_ms(15)
    granted = [execution_keys(task.result()) for task in tasks if task.done()]
    assert [len(each) for each in granted] == spans
    assert [hold for each in granted for hold in each] == holds


@pytest.mark.parametrize(
    ("lookahead_ms", "load", "leased"), [(20, 0.25, 1), (20, 0.5, 2), (20, 1.0, 3), (90, 1.0, 4)]
)
async def test_lookahead_grows_with_log_load(world, lookahead_ms, load, leased):
    await world.lead(2, lookahead_ms=lookahead_ms)
    world.commit.load = load
    holds = await jobs_in(world, 15, 35, 55, 65, MAX_LOOKAHEAD_MS + 10)
    first, *_ = await start_claims(world, 6, n=10)
    await world.job(queue="other")
    assert states(world, holds) == [LEASED] * leased + [SCHEDULED] * (5 - leased)
    assert sum(len(claims_of(entry)) for entry in world.commit.entries) == leased, "none refused"
    await world.pass_ms(14)
    assert not first.done()
    await world.pass_ms(1)
    assert execution_keys(first.result()) == holds[:1]


async def test_jobs_that_exceed_the_waiting_claims_are_not_leased_ahead_of_priority_order(world):
    at_ms = world.wall_ms()
    before = await jobs_in(world, 997)
    rows = [(0, "flood"), (5, "flood"), (5, "flood"), (5, "other"), (9, "flood")]
    holds = await world.create(
        *(
            NewJob("q", b"", first_ms=at_ms + 1_000, priority=priority, partition_key=key)
            for priority, key in rows
        )
    )
    after = await jobs_in(world, 1_001)
    tasks = await start_claims(world, 5)
    await world.pass_ms(999)
    assert states(world, before + holds + after) == [LEASED] + [SCHEDULED] * 6
    await world.pass_ms(1)
    got = [name for task in tasks for name in execution_keys(task.result())]
    assert got[:2] == [*before, holds[4]]
    assert holds[3] in got[2:4]
    assert holds[0] not in got


async def test_jobs_due_together_are_not_leased_ahead_if_claims_can_take_only_some(world):
    holds = await jobs_in(world, 1_000, 1_000, 1_001, 1_001)
    await start_claims(world, 2, n=3)
    await world.pass_ms(999)
    assert states(world, holds) == [LEASED, LEASED, SCHEDULED, SCHEDULED]


async def test_jobs_due_together_are_leased_ahead_once_there_are_claims_for_all(world):
    holds = await jobs_in(world, 1_000, 1_000)
    await start_claims(world, 2)
    await world.pass_ms(985)
    assert states(world, holds) == [SCHEDULED, SCHEDULED]
    await start_claims(world, 1)
    await world.job(queue="other")
    assert states(world, holds) == [LEASED, LEASED]


async def test_entry_leases_a_bounded_number_ahead_and_never_splits_one_due_time(world):
    await world.lead(2, executions_per_entry=3)
    holds = await jobs_in(world, 1_000, 1_000, 1_001, 1_001)
    await start_claims(world, 10)
    world.commit.stalled = True
    await world.pass_ms(985)
    assert [len(op.executions) for op in claims_of(world.commit.entries[-1])] == [1, 1]
    assert {hold for op in claims_of(world.commit.entries[-1]) for hold in op.executions} == set(
        holds[:2]
    )
    world.commit.stalled = False
    world.commit.commit()


async def test_ready_jobs_are_leased_before_upcoming_ones(world):
    await world.lead(2, executions_per_entry=1)
    (coming,) = await jobs_in(world, 15)
    ready = await jobs_in(world, 0, 0, 0)
    tasks = await start_claims(world, 4)
    assert sorted(execution_keys(lease for task in tasks[:3] for lease in task.result())) == sorted(
        ready
    )
    assert states(world, [coming]) == [SCHEDULED]
    await world.pass_ms(15)
    assert execution_keys(tasks[3].result()) == [coming]


async def test_nothing_is_leased_ahead_while_overdue_jobs_are_still_being_fired(world):
    await world.lead(2, step=1)
    overdue = await jobs_in(world, 500, 501, 502, 510)
    await start_claims(world, 10)
    world.wall_offset_ms += 505
    world.commit.stalled = True
    assert not list(world.dispatcher._scheduler.source(world.wall_ms(), 1_000))
    await world.settle()
    taken = [hold for claim in world.commit.entries[-1] for hold in claim.executions]
    assert sorted(taken[:3]) == sorted(overdue[:3])
    world.commit.stalled = False
    world.commit.commit()


async def test_claim_that_arrives_before_the_lookahead_window_enables_lease_ahead(world):
    (hold,) = await jobs_in(world, 500)
    await start_claims(world, 1)
    await world.pass_ms(400)
    await start_claims(world, 1)
    await world.pass_ms(90)
    assert states(world, [hold]) == [LEASED]


async def test_zero_lookahead_disables_lease_ahead_and_still_delivers_on_time(world):
    await world.lead(2, lookahead_ms=0)
    (hold,) = await jobs_in(world, 1_000)
    first, _ = await start_claims(world, 2)
    await world.pass_ms(999)
    assert states(world, [hold]) == [SCHEDULED]
    await world.pass_ms(1)
    assert execution_keys(first.result()) == [hold]


def test_lookahead_above_the_state_machine_limit_is_rejected():
    DispatchSettings(lookahead_ms=MAX_LOOKAHEAD_MS).validate()
    with pytest.raises(ValueError, match="lookahead_ms"):
        DispatchSettings(lookahead_ms=MAX_LOOKAHEAD_MS + 1).validate()


def count_wakes(world):
    """Record from now on when the log is woken, and when the leader sets a timer."""
    wakes, timers = [], []
    wake, call_later = world.commit.wake, world.timers.call_later

    def set_timer(delay_ms, callback):
        timers.append(world.timers.now_ms)
        return call_later(delay_ms, callback)

    world.commit.wake = lambda: (wakes.append(world.timers.now_ms), wake())
    world.timers.call_later = set_timer
    return wakes, timers


@pytest.mark.parametrize(("claims", "max_wakes"), [(1, 4), (2, 4)])
async def test_idle_leader_wakes_at_most_once_per_wheel_level_for_a_distant_job(
    world, claims, max_wakes
):
    await jobs_in(world, 600_000)
    first, *_ = await start_claims(world, claims, wait_ms=700_000)
    wakes, timers = count_wakes(world)
    await world.pass_ms(600_000)
    assert first.done()
    assert 1 <= len(wakes) <= max_wakes
    assert 1 <= len(timers) <= 600 + 10


async def test_upcoming_job_without_a_spare_claim_wakes_the_log_only_once(world):
    (hold,) = await jobs_in(world, 1_000)
    await start_claims(world, 2, queue="other")
    await world.pass_ms(900)
    wakes, _ = count_wakes(world)
    await world.pass_ms(84)
    for _ in range(5):
        await world.job(queue="third")
        await world.pass_ms(1)
    assert len(wakes) == 1 + 5
    assert states(world, [hold]) == [SCHEDULED]


async def test_leases_granted_ahead_share_log_entries_with_completions(world):
    holds = await jobs_in(world, *range(1_000, 1_200, 10))
    claims = await start_claims(world, len(holds) + 1)
    await world.pass_ms(1_003)
    first_index = world.state.applied_index
    for claim in claims[:-1]:
        await world.succeed(*claim.result())
        await world.pass_ms(10)
    assert world.state.applied_index - first_index == len(holds)


async def test_full_lookahead_is_used_after_a_large_entry(world):
    await jobs_in(world, *[0] * 5)
    grants = await world.claim(n=5)
    (hold,) = await jobs_in(world, 25)
    await start_claims(world, 2)
    held = zip(execution_keys(grants), grants, strict=True)
    await world.write(Succeed([Success(*name, one.token) for name, one in held]))
    await world.pass_ms(6)
    assert states(world, [hold]) == [LEASED]


# --- a worker with one claim at a time -----------------------------------------------------------


async def test_sole_claim_that_arrives_within_the_lookahead_window_is_leased_ahead(world):
    holds = await jobs_in(world, 1_000, 1_008)
    await world.pass_ms(900)
    for hold in holds:
        (claim,) = await start_claims(world, 1)
        await world.pass_ms(hold[1] - 1 - world.wall_ms())
        assert states(world, [hold]) == [LEASED]
        assert not claim.done()
        await world.pass_ms(1)
        assert execution_keys(claim.result()) == [hold]


@pytest.mark.parametrize("granted", [True, False])
async def test_sole_claim_gives_up_its_early_lease_for_a_job_that_is_due_sooner(world, granted):
    (later,) = await jobs_in(world, 1_000)
    await world.pass_ms(985)
    if granted:
        (first,) = await start_claims(world, 1)
        assert states(world, [later]) == [LEASED]
        at_once = await world.job()
    else:  # both in one entry
        first = world.start_claim()
        at_once = await world.job()
    assert first.result() == []
    assert execution_keys(await world.claim()) == [at_once]
    (second,) = await start_claims(world, 1)
    await world.pass_ms(14)
    assert states(world, [later]) == [SCHEDULED], "the queue keeps its last claim for a while"
    await world.pass_ms(1)
    assert [(execution_keys([grant]), grant.attempt) for grant in second.result()] == [([later], 1)]
    await world.pass_ms(KEEP_LAST_MS)
    (again,) = await jobs_in(world, 10)
    await start_claims(world, 1)
    assert states(world, [again]) == [LEASED]


async def test_sole_claim_keeps_its_early_lease_if_a_new_job_is_not_due_sooner(world):
    (hold,) = await jobs_in(world, 10)
    (claim,) = await start_claims(world, 1)
    await world.pass_ms(5)
    await jobs_in(world, 5)
    await world.job(options=Options(requires=("gpu",)))
    await world.pass_ms(5)
    assert execution_keys(claim.result()) == [hold]


async def test_sole_claim_is_not_leased_ahead_in_a_queue_with_limits(world):
    await world.write(ConfigureQueue("q", -1, QueueChange(rate_limit=RateLimit(5, 1_000, 5))))
    (hold,) = await jobs_in(world, 10)
    await start_claims(world, 1)
    await world.pass_ms(9)
    assert states(world, [hold]) == [SCHEDULED]


# --- changes to the claim before the due time ----------------------------------------------------


async def test_lease_granted_ahead_is_timed_from_the_due_time(world):
    _, first, _ = await leased_ahead(world, lease_ms=1_000)
    await world.pass_ms(10 + 1_000)
    (grant,) = first.result()
    assert world.heartbeat(grant).verdict == "extended"
    await world.pass_ms(1_003)
    assert world.seen.expired == 1


async def test_claim_that_times_out_before_the_due_time_still_gets_its_early_lease(world):
    hold, first, second = await leased_ahead(world, wait_ms=995)
    await world.pass_ms(9)
    assert not first.done()
    assert second.result() == []
    await world.pass_ms(1)
    assert execution_keys(first.result()) == [hold]


async def test_repeated_claim_waits_for_the_due_time_of_its_early_lease(world):
    (hold,) = await jobs_in(world, 1_000)
    first = world.start_claim(request_id="r")
    await start_claims(world, 1)
    await world.pass_ms(990)
    assert states(world, [hold]) == [LEASED]
    again = world.start_claim(request_id="r")
    await world.pass_ms(9)
    assert not first.done()
    assert not again.done()
    await world.pass_ms(1)
    assert first.result()[0] is again.result()[0]
    await world.succeed(again.result()[0])
    assert world.dispatcher._scheduler.claims._by_request == {}


async def test_repeated_claim_takes_over_the_early_lease_of_a_disconnected_client(world):
    (hold,) = await jobs_in(world, 1_000)
    first = world.start_claim(request_id="r")
    await start_claims(world, 1)
    await world.pass_ms(990)
    await disconnect(first)
    again = world.start_claim(request_id="r")
    await world.pass_ms(10)
    assert execution_keys(again.result()) == [hold]
    assert world.dispatcher.live_leases == 1


async def test_early_lease_of_a_disconnected_client_goes_to_the_next_claim(world):
    hold, first, second = await leased_ahead(world)
    await disconnect(first)
    await world.pass_ms(9)
    assert not second.done()
    await world.pass_ms(1)
    (grant,) = second.result()
    assert execution_keys([grant]) == [hold]
    assert world.execution(hold).attempts_used == 1
    assert [one.outcome for one in world.execution(hold).attempts] == [
        Outcome.RELEASED,
        Outcome.OPEN,
    ]
    await world.succeed(grant)
    assert no_claim_state(world)


async def test_job_cancelled_after_lease_ahead_is_not_delivered(world):
    hold, first, second = await leased_ahead(world)
    await world.cancel_job(hold[0])
    await world.pass_ms(10)
    assert first.result() == []
    assert world.execution(hold).state is ExecutionState.CANCELLED
    assert world.execution(hold).attempts_used == 0
    await disconnect(second)
    assert no_claim_state(world)


async def test_job_paused_after_lease_ahead_is_not_delivered(world):
    hold, first, second = await leased_ahead(world)
    await world.write(SetPaused(*hold, True))
    await world.pass_ms(10)
    assert first.result() == []
    assert world.execution(hold).state is ExecutionState.SCHEDULED
    await disconnect(second)


async def test_early_lease_released_before_the_due_time_goes_to_the_next_claim(world):
    """This happens when a follower withdraws a claim that it has forwarded."""
    hold, first, second = await leased_ahead(world)
    (instant,) = world.dispatcher._scheduler.claims.ahead.held._groups.values()
    ((_, (lease,)),) = instant.answers
    await world.release(lease)
    await world.pass_ms(10)
    assert first.result() == []
    assert execution_keys(second.result()) == [hold]
    assert second.result()[0].token > lease.token


async def test_job_is_delivered_on_time_when_its_lease_ahead_proposal_fails(world):
    (hold,) = await jobs_in(world, 1_000)
    first, _ = await start_claims(world, 2)
    world.commit.error = Overloaded()
    await world.pass_ms(990)
    world.commit.error = None
    assert states(world, [hold]) == [SCHEDULED]
    await world.pass_ms(10)
    assert execution_keys(first.result()) == [hold]


async def test_jobs_that_do_not_fit_in_a_lease_ahead_entry_stay_in_the_wheel(world):
    """An entry is full after the first of two claims."""
    holds = await jobs_in(world, 1_000, 1_005)
    tasks = await start_claims(world, 3)
    await world.pass_ms(970)
    world.wall_offset_ms += 15
    scheduler = world.dispatcher._scheduler
    source = scheduler.source(world.wall_ms(), 1_000)
    _, _, verdict = next(source)
    source.close()
    assert len(scheduler._wheel) == 1
    verdict.set_exception(Overloaded())
    assert len(scheduler._wheel) == 2
    await world.pass_ms(20)
    assert execution_keys(lease for task in tasks[:2] for lease in task.result()) == holds


async def test_span_that_extends_past_the_lookahead_is_left_to_a_later_entry(world):
    """Jobs due within one span go to one claim, however often entries are written."""
    await world.lead(2, lookahead_span_ms=2)
    holds = await jobs_in(world, 30, 31, 32)
    tasks = await start_claims(world, 4, n=10)
    await world.pass_ms(11)
    await world.job(queue="other")
    assert states(world, holds) == [SCHEDULED] * 3
    await world.pass_ms(1)
    assert states(world, holds) == [LEASED] * 3
    await world.pass_ms(20)
    assert [execution_keys(task.result()) for task in tasks if task.done()] == [holds]


# --- clocks and leaders --------------------------------------------------------------------------


async def test_clock_step_back_releases_an_early_lease_without_using_an_attempt(world):
    hold, first, second = await leased_ahead(world)
    world.wall_offset_ms -= 3_600_000
    await world.pass_ms(150)
    assert first.result() == []
    assert states(world, [hold]) == [SCHEDULED]
    assert world.execution(hold).attempts_used == 0
    assert world.dispatcher.live_leases == 0
    world.wall_offset_ms += 3_600_000 - 150
    await world.pass_ms(9)
    assert not second.done()
    await world.pass_ms(20)
    assert execution_keys(second.result()) == [hold]


async def test_early_lease_being_released_is_not_delivered_to_a_repeated_claim(world):
    (hold,) = await jobs_in(world, 1_000)
    first = world.start_claim(request_id="r")
    await start_claims(world, 1)
    await world.pass_ms(990)
    world.wall_offset_ms -= 3_600_000
    world.commit.stalled = True
    await world.pass_ms(150)
    assert first.result() == []
    assert states(world, [hold]) == [LEASED]
    again = world.start_claim(request_id="r")
    await world.pass_ms(150)
    assert again.result() == []
    world.commit.stalled = False
    world.commit.commit()
    assert states(world, [hold]) == [SCHEDULED]


@pytest.mark.parametrize("behind_ms", [1, 100])
async def test_small_clock_step_back_only_delays_delivery_of_an_early_lease(world, behind_ms):
    """A clock correction of a few milliseconds releases no lease."""
    hold, first, _ = await leased_ahead(world)
    world.wall_offset_ms -= behind_ms
    await world.pass_ms(9 + behind_ms)
    assert not first.done()
    await world.pass_ms(1)
    assert execution_keys(first.result()) == [hold]


async def test_early_lease_is_delivered_on_time_after_the_clock_steps_back_and_forth(world):
    hold, first, _ = await leased_ahead(world)
    world.wall_offset_ms -= 5
    await world.pass_ms(9)
    world.wall_offset_ms += 5
    assert not first.done()
    await world.pass_ms(1)
    assert execution_keys(first.result()) == [hold]


async def test_nothing_is_leased_ahead_while_log_time_is_ahead_of_the_clock(world):
    (hold,) = await jobs_in(world, 15)
    world.wall_offset_ms -= 10
    await start_claims(world, 2)
    await world.job(queue="other")
    await world.pass_ms(9)
    await world.job(queue="other")
    assert states(world, [hold]) == [SCHEDULED]
    await world.pass_ms(1)
    await world.job(queue="other")
    assert states(world, [hold]) == [LEASED]


async def test_repeated_claim_gets_its_delivered_lease_at_once_after_a_clock_step_back(world):
    (hold,) = await jobs_in(world, 1_000)
    first = world.start_claim(request_id="r")
    await start_claims(world, 1)
    await world.pass_ms(1_000)
    assert execution_keys(first.result()) == [hold]
    world.wall_offset_ms -= 3_600_000
    again = world.start_claim(request_id="r")
    await world.settle()
    assert execution_keys(again.result()) == [hold]
    assert states(world, [hold]) == [LEASED]


async def test_new_leader_delivers_an_early_lease_to_the_repeated_claim_on_time(world):
    (hold,) = await jobs_in(world, 1_000)
    first = world.start_claim(request_id="r", lease_ms=1_000)
    await start_claims(world, 1)
    await world.pass_ms(990)
    await world.lose_leadership()
    with pytest.raises(OutcomeUnknown):
        first.result()
    await world.lead(2)
    again = world.start_claim(request_id="r")
    await world.pass_ms(9)
    assert not again.done()
    await world.pass_ms(1)
    (grant,) = again.result()
    assert execution_keys([grant]) == [hold]
    assert world.execution(hold).attempts_used == 1
    await world.pass_ms(1_000)
    assert world.heartbeat(grant).verdict == "extended"


async def test_early_lease_committed_after_losing_leadership_is_not_delivered(world):
    (hold,) = await jobs_in(world, 1_000)
    first, _ = await start_claims(world, 2)
    world.commit.stalled = True
    await world.pass_ms(990)
    world.dispatcher.stop()
    world.commit.stalled = False
    world.commit.commit()
    assert states(world, [hold]) == [LEASED]
    await world.settle()
    with pytest.raises(OutcomeUnknown):
        first.result()


# --- random operations ---------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(5))
async def test_lease_ahead_delivers_each_job_once_in_order_and_never_early(world, seed):
    rng = random.Random(seed)
    span_ms = DispatchSettings().lookahead_span_ms
    wanted: set[tuple[int, int]] = set()
    got: list[tuple[int, int]] = []
    tasks: list[asyncio.Task[object]] = []
    latest_ms = 0

    def collect_responses():
        nonlocal latest_ms
        for task in [task for task in tasks if task.done()]:
            tasks.remove(task)
            for grant in task.result():
                due_ms = grant.execution.due_ms
                assert due_ms <= world.now_ms <= due_ms + span_ms
                assert due_ms >= latest_ms - span_ms
                latest_ms = max(latest_ms, due_ms)
                got.extend(execution_keys([grant]))

    async def refill_claims():
        collect_responses()
        while len(tasks) < 6:
            tasks.append(world.start_claim(n=rng.choice([1, 2, 5]), lease_ms=1_000_000))
            await world.settle()
            collect_responses()

    for turn in range(800):
        await refill_claims()
        if turn < 700 and rng.random() < 0.3:
            holds = await jobs_in(world, *(rng.randrange(60) for _ in range(rng.randrange(1, 5))))
            wanted.update(holds)
            await refill_claims()
            if rng.random() < 0.1 and holds[0] not in got:
                await world.cancel_job(holds[0][0])
                wanted.discard(holds[0])
        if rng.random() < 0.1:
            await disconnect(tasks.pop(rng.randrange(len(tasks))))
            await world.settle()
            await refill_claims()
        await world.pass_ms(rng.choice([0, 1, 1]))
    assert sorted(got) == sorted(wanted)
    for task in tasks:
        await disconnect(task)
    assert not world.dispatcher._scheduler._places
