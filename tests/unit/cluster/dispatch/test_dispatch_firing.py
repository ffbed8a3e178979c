"""From due time to delivery: never early, in order, by priority, in bounded steps."""

import asyncio
import random

from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.definitions import RetryPolicy
from timeball.cluster.state.schema.operations import Claim, NewJob


def execution_keys(grants):
    return [(grant.execution.job.id, grant.execution.nominal_ms) for grant in grants]


async def test_job_is_delivered_at_its_due_time_and_not_a_millisecond_before(world):
    await world.lead(2, lookahead_ms=0)
    due_ms = world.wall_ms() + 12_345
    hold = await world.job(first_ms=due_ms)
    task = world.start_claim()
    await world.pass_ms(12_344)
    assert not task.done()
    assert await world.claim(request_id="early") == []
    await world.pass_ms(due_ms - world.wall_ms())
    (grant,) = task.result()
    assert execution_keys([grant]) == [hold]
    assert world.state.log_time_ms >= due_ms
    assert grant.execution.state is ExecutionState.LEASED
    assert grant.attempt == 1


async def test_job_is_not_ready_until_its_due_time(world):
    """The state would grant a lease, but only spare claims take jobs before they are due."""
    await world.job(delay_ms=5)
    for _ in range(4):
        assert world.dispatcher.ready_depth("q") == 0
        await world.pass_ms(1)
    assert world.dispatcher.ready_depth("q") == 0
    await world.pass_ms(1)
    assert world.dispatcher.ready_depth("q") == 1


async def test_new_job_with_an_earlier_due_time_moves_the_timer_forward(world):
    late, soon = world.start_claim("late"), world.start_claim("soon")
    await world.settle()
    at_ms = world.wall_ms()
    await world.create(NewJob("late", b"", first_ms=at_ms + 2))
    await world.create(NewJob("soon", b"", first_ms=at_ms + 1))
    await world.pass_ms(1)
    assert soon.done()
    assert not late.done()
    await world.pass_ms(1)
    assert late.done()


async def test_jobs_with_random_due_times_are_delivered_in_order_and_on_time(world):
    await world.lead(2, lookahead_ms=0)
    rng = random.Random(7)
    start_ms = world.wall_ms()
    delays = [rng.choice([rng.randrange(5_000), rng.randrange(200_000)]) for _ in range(300)]
    await world.create(*(NewJob("q", b"", first_ms=start_ms + delay) for delay in delays))
    arrived: list[tuple[int, int]] = []
    task = world.start_claim(n=100, lease_ms=1_000_000)
    for _ in range(3_000):
        if len(arrived) == len(delays):
            break
        if task.done():
            arrived.extend((grant.execution.due_ms, world.now_ms) for grant in task.result())
            task = world.start_claim(n=100, lease_ms=1_000_000)
            await world.settle()
        else:
            await world.pass_ms(max(world.timers.next_at_ms() - world.timers.now_ms, 0))
    assert sorted(due for due, _ in arrived) == sorted(start_ms + delay for delay in delays)
    assert [due for due, _ in arrived] == sorted(due for due, _ in arrived)
    assert all(at == due for due, at in arrived)
    assert all(lag <= 1 for lag, _ in world.seen.lags)


async def test_jobs_scheduled_in_the_past_are_delivered_at_once_oldest_first(world):
    holds = await world.create(
        *(
            NewJob("q", b"", first_ms=first_ms, partition_key="p")
            for first_ms in (world.wall_ms() - 1, 1, world.wall_ms() - 315_360_000_000)
        )
    )
    assert execution_keys(await world.claim(n=10)) == [holds[1], holds[2], holds[0]]
    assert await world.claim(n=10) == []


async def test_distant_jobs_are_not_loaded_into_the_wheel(world):
    await world.job(first_ms=253_402_300_799_999)
    await world.pass_ms(10_000)
    scheduler = world.dispatcher._scheduler
    assert len(scheduler._wheel) == 0
    assert not scheduler._places


async def test_partition_delivers_by_priority_then_due_time(world):
    at_ms = world.wall_ms()
    rows = [(5, 10), (9, 30), (5, 0), (9, 20), (0, 0)]
    holds = await world.create(
        *(
            NewJob("q", b"", first_ms=at_ms + delay, priority=priority, partition_key="p")
            for priority, delay in rows
        )
    )
    await world.pass_ms(100)
    assert execution_keys(await world.claim(n=10)) == [holds[i] for i in (3, 1, 2, 0, 4)]


async def test_jobs_with_equal_due_times_fire_in_creation_order_in_bounded_steps(world):
    """10,000 jobs: each loop iteration fires at most one step, and each job fires once."""
    at_ms = world.wall_ms() + 5_000
    holds = []
    for _ in range(10):
        holds += await world.create(
            *(NewJob("q", b"", first_ms=at_ms, partition_key="p") for _ in range(1_000))
        )
    tasks = [world.start_claim(n=1_000) for _ in range(10)]
    await world.pass_ms(5_000)
    got = [name for task in tasks for name in execution_keys(task.result())]
    assert got == holds
    assert max(count for _, count in world.seen.lags) <= 2_000
    claims = [op for entry in world.commit.entries for op in entry if isinstance(op, Claim)]
    assert len(claims) == 10
    for entry in world.commit.entries:
        assert sum(len(op.executions) for op in entry if isinstance(op, Claim)) <= 4_096


async def test_higher_priority_job_of_the_same_due_time_goes_first_even_if_fired_last(world):
    """All due jobs are fired before one is chosen, however many steps that takes."""
    await world.lead(2, step=10)
    at_ms = world.wall_ms() + 5_000
    await world.create(*(NewJob("q", b"", first_ms=at_ms, priority=5) for _ in range(35)))
    high = await world.create(
        *(NewJob("q", b"", first_ms=at_ms, priority=9, partition_key="p") for _ in range(5))
    )
    task = world.start_claim(n=5)
    await world.pass_ms(5_000)
    assert execution_keys(task.result()) == high


async def test_continuous_firing_backlog_does_not_starve_claims(world):
    """Jobs come due faster than they are fired, throughout the test."""
    await world.lead(2, step=2)
    at_ms = world.wall_ms() + 1_000
    await world.create(*(NewJob("q", b"", first_ms=at_ms + n // 3) for n in range(600)))
    task = world.start_claim()
    await world.pass_ms(999)
    for _ in range(20):
        await asyncio.sleep(0)
        world.timers.now_ms += 1
        world.timers.run_one()
    assert task.done()
    assert world.dispatcher._scheduler._wheel.next_expiry() <= world.wall_ms()


async def test_clock_step_back_during_a_firing_backlog_does_not_block_claims(world):
    await world.lead(2, step=10)
    at_ms = world.wall_ms() + 5_000
    await world.create(*(NewJob("q", b"", first_ms=at_ms) for _ in range(35)))
    await world.pass_ms(4_999)
    world.timers.now_ms += 1
    while not world.dispatcher.ready_depth("q"):
        world.timers.run_one()
    world.wall_offset_ms -= 1_000
    (hold,) = await world.create(NewJob("other", b""))
    assert execution_keys(await world.claim("other")) == [hold]


async def test_claims_of_a_queue_are_served_first_come_first_served(world):
    first, second, third = (world.start_claim() for _ in range(3))
    await world.settle()
    holds = await world.create(*(NewJob("q", b"", partition_key="p") for _ in range(2)))
    assert execution_keys(first.result() + second.result()) == holds
    assert not third.done()
    assert world.dispatcher.waiting_claims("q") == 1


async def test_claim_gets_jobs_only_from_its_own_queue(world):
    a, b = world.start_claim("a"), world.start_claim("b")
    await world.settle()
    (hold,) = await world.create(NewJob("b", b""))
    assert execution_keys(b.result()) == [hold]
    assert not a.done()


async def test_a_retry_waits_for_its_backoff(world):
    hold = await world.job()
    (grant,) = await world.claim()
    await world.fail(grant)
    due_ms = world.execution(hold).due_ms
    assert due_ms == world.state.log_time_ms + 1_000
    task = world.start_claim()
    await world.pass_ms(due_ms - world.wall_ms() - 1)
    assert not task.done()
    await world.pass_ms(1)
    (again,) = task.result()
    assert again.token > grant.token
    assert again.attempt == 2


async def test_cancelled_job_is_not_delivered(world):
    """The job may be in the ready queue, the wheel or a bucket."""
    ready = await world.job()
    near = await world.job(delay_ms=1_000)
    far = await world.job(delay_ms=600_000)
    for job, _ in (ready, near, far):
        await world.cancel_job(job)
    assert world.dispatcher.ready_depth("q") == 0
    task = world.start_claim(wait_ms=700_000)
    await world.pass_ms(700_000)
    assert task.result() == []


async def test_repeatedly_retried_execution_has_only_one_timer(world):
    """Fails and retries many times with random delays, and counts the starts."""
    rng = random.Random(3)
    policy = RetryPolicy(max_attempts=1_000, initial_ms=0, jitter_pct=0)
    hold = await world.job(retry=policy)
    for starts in range(1, 301):
        task = world.start_claim(wait_ms=10_000)
        await world.settle()
        while not task.done():
            await world.pass_ms(100)
        (grant,) = task.result()
        assert world.execution(hold).attempts_used == starts
        await world.fail(grant, retry_after_ms=rng.choice([0, 1, 50, 1_500, 2_500]))
        assert len(world.dispatcher._scheduler._places) <= 1
        assert len(world.dispatcher._scheduler._wheel) <= 1


async def test_late_failure_report_reschedules_the_pending_retry(world):
    """The lease expires, the retry is scheduled, and then the old holder reports a failure."""
    hold = await world.job()
    (grant,) = await world.claim()
    await world.pass_ms(10_010)
    assert world.execution(hold).due_ms > world.now_ms
    await world.fail(grant, retry_after_ms=1_900)
    assert len(world.dispatcher._scheduler._wheel) == 1
    due_ms = world.execution(hold).due_ms
    task = world.start_claim()
    await world.pass_ms(due_ms - world.wall_ms() - 1)
    assert not task.done()
    await world.pass_ms(1)
    assert execution_keys(task.result()) == [hold]


async def test_late_failure_report_removes_a_due_retry_from_the_ready_queue(world):
    hold = await world.job()
    (grant,) = await world.claim()
    await world.pass_ms(11_500)
    assert world.dispatcher.ready_depth("q") == 1
    await world.fail(grant, retry_after_ms=1_900)
    assert world.dispatcher.ready_depth("q") == 0
    await world.pass_ms(1_900)
    assert execution_keys(await world.claim()) == [hold]


async def test_dispatcher_reports_ready_depth_and_oldest_due_time_per_queue(world):
    at_ms = world.wall_ms()
    await world.create(NewJob("q", b"", first_ms=at_ms - 500), NewJob("q", b"", first_ms=at_ms))
    assert world.dispatcher.ready_depth("q") == 2
    assert world.dispatcher.oldest_due_ms("q") == at_ms - 500
    assert world.dispatcher.ready_depth("other") == 0
    assert world.dispatcher.oldest_due_ms("other") is None


async def test_idle_leader_writes_no_log_entries(world):
    await world.pass_ms(5_000)
    before = len(world.commit.entries)
    await world.pass_ms(60_000)
    assert len(world.commit.entries) == before


# --- clocks ------------------------------------------------------------------------------------


async def test_clock_step_back_neither_repeats_nor_stalls_due_jobs(world):
    done = await world.job(delay_ms=100)
    await world.pass_ms(200)
    assert execution_keys(await world.claim()) == [done]
    waiting = await world.job()
    world.wall_offset_ms -= 12 * 3_600_000
    await world.pass_ms(1_500)
    assert execution_keys(await world.claim()) == [waiting]
    # Log time does not go back, so a job that is created now is due now.
    created = await world.job()
    assert execution_keys(await world.claim()) == [created]
    assert await world.claim() == []


async def test_clock_step_back_between_firing_and_claiming_delivers_nothing_early(world):
    """The claim is rejected by log time, and the execution is not lost."""
    hold = await world.job(delay_ms=1_000)
    await world.pass_ms(1_000)
    assert world.dispatcher.ready_depth("q") == 1
    world.wall_offset_ms -= 500
    first, second = world.start_claim(), world.start_claim()
    await world.pass_ms(499)
    assert not first.done()
    await world.pass_ms(1)
    # The first claim has kept its place in line.
    assert execution_keys(first.result()) == [hold]
    assert not second.done()


async def test_clock_jump_forward_fires_all_jobs_in_due_order(world):
    at_ms = world.wall_ms()
    delays = [3_000_000, 1_500, 60_000, 3_600_000]
    holds = await world.create(
        *(NewJob("q", b"", first_ms=at_ms + delay, partition_key="p") for delay in delays)
    )
    world.wall_offset_ms += 7_200_000
    await world.pass_ms(1_000)
    assert execution_keys(await world.claim(n=10)) == [holds[i] for i in (1, 2, 0, 3)]
