"""Timers under stress: many jobs on one due time, cancels at the due time, clock steps."""

import random
from collections import Counter

import pytest

from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.definitions import Cron, RetryPolicy, Timetable
from timeball.cluster.state.schema.operations import CancelJobs, Claim, Lead, NewJob
from timeball.cluster.state.schema.results import CancelStatus
from timeball.cluster.state.schema.settings import ClusterSettings

HOUR_MS = 3_600_000
STEP, PER_ENTRY = 1_000, 375
"""The production limits for one loop iteration, and for the claims of one entry."""


async def create_many(world, jobs):
    """Create any number of jobs, in entries of the maximum size."""
    holds = []
    for first in range(0, len(jobs), 1_000):
        holds += await world.create(*jobs[first : first + 1_000])
    return holds


def hold_of(grant):
    return (grant.execution.job.id, grant.execution.nominal_ms)


async def drain(world, *, n=1_000):
    """Claim until nothing is ready, and return the leases in order."""
    got = []
    while world.dispatcher.ready_depth("q"):
        got += await world.claim(n=n, lease_ms=3_600_000)
    return got


# --- many jobs with one due time ---------------------------------------------------------------


@pytest.mark.parametrize("priorities", [[5], [0, 5, 9]])
async def test_many_jobs_due_together_fire_once_and_in_order_across_a_failover(world, priorities):
    """They fire in bounded steps, by (due time, sequence) within a priority."""
    rng = random.Random(9)
    bounds = {"executions_per_entry": PER_ENTRY, "max_executions_per_claim": PER_ENTRY}
    await world.lose_leadership()
    await world.lead(2, **bounds)
    at_ms = world.wall_ms() + 20_000
    jobs = [
        NewJob("q", b"", first_ms=at_ms, priority=rng.choice(priorities), partition_key="p")
        for _ in range(20_000)
    ]
    holds = await create_many(world, jobs)
    place = {hold: number for number, hold in enumerate(holds)}
    await world.pass_ms(at_ms - world.wall_ms() - 1)
    assert world.dispatcher.ready_depth("q") == 0
    got = []
    waiting = [world.start_claim(n=400, lease_ms=3_600_000) for _ in range(20)]
    await world.pass_ms(1)
    for task in waiting:
        got += task.result()
    half = len(got)
    assert half == 20 * PER_ENTRY
    first = sorted(zip(jobs, holds, strict=True), key=lambda one: -one[0].priority)[:half]
    assert [hold_of(grant) for grant in got] == [hold for _, hold in first]
    await world.lose_leadership()
    await world.lead(3, **bounds)
    await world.pass_ms(0)
    got += await drain(world)
    assert Counter(hold_of(grant) for grant in got) == Counter(holds)
    assert max(count for _, count in world.seen.lags) <= max(STEP, PER_ENTRY)
    tokens = [grant.token for grant in got]
    assert tokens == sorted(tokens)
    for part in (got[:half], got[half:]):
        for priority in priorities:
            order = [place[hold_of(g)] for g in part if g.execution.job.priority == priority]
            assert order == sorted(order)
    for entry in world.commit.entries:
        assert sum(len(op.executions) for op in entry if isinstance(op, Claim)) <= 4_096


# --- cancel against fire -----------------------------------------------------------------------


@pytest.mark.slow
async def test_cancel_racing_with_the_due_time_either_cancels_or_fires_each_job(world):
    """Each job is cancelled or fired, never both and never neither. The counts stay right."""
    rng = random.Random(10)
    start_ms = world.wall_ms() + 1_000
    jobs = [NewJob("q", b"", first_ms=start_ms + number // 20) for number in range(10_000)]
    holds = await create_many(world, jobs)
    at: dict[int, list[int]] = {}
    for job, due_ms in holds:
        for _ in range(rng.choice([1, 1, 2])):
            at.setdefault(due_ms + rng.choice([-1, 0, 1]), []).append(job)
    statuses: dict[int, list[CancelStatus]] = {}
    fired: dict[int, object] = {}
    tasks = [world.start_claim(n=rng.choice([1, 7, 50]), lease_ms=600_000) for _ in range(6)]
    counts = world.state.queues["q"]
    for now_ms in range(start_ms - 1, start_ms + 503):
        await world.pass_ms(max(now_ms - world.wall_ms(), 0))
        jobs_now = at.get(now_ms, [])
        rng.shuffle(jobs_now)
        for job in jobs_now:
            verdicts = world.commit.propose(CancelJobs([job]))
            if rng.random() < 0.05:
                await world.settle()
            statuses.setdefault(job, []).append(verdicts)
        await world.settle()
        assert min(counts.scheduled, counts.leased, counts.cancelled) >= 0
        assert counts.scheduled == len(world.state.pending) + world.state.packed.count
        for number, task in enumerate(tasks):
            if task.done():
                for grant in task.result():
                    assert grant.execution.job.id not in fired, "twice"
                    fired[grant.execution.job.id] = grant
                tasks[number] = world.start_claim(n=rng.choice([1, 7, 50]), lease_ms=600_000)
    await world.pass_ms(1_000)
    for task in tasks:
        if task.done():
            fired.update((grant.execution.job.id, grant) for grant in task.result())
    outcomes = Counter()
    for hold in holds:
        job, execution = hold[0], world.execution(hold)
        if job in at.get(hold[1] - 1, ()):
            assert job not in fired, "cancelled before it was due, but delivered"
        answers = [CancelStatus(verdict.result()[0]) for verdict in statuses[job]]
        outcomes[answers[0]] += 1
        if answers[0] is CancelStatus.CANCELLED:
            assert job not in fired, "cancelled, but delivered"
            assert execution.state is ExecutionState.CANCELLED
        else:
            assert answers[0] is CancelStatus.REQUESTED
            if job in fired:
                assert execution.state is ExecutionState.LEASED
                assert world.heartbeat(fired[job]).verdict == "cancel_requested"
            else:  # leased ahead, and released at its due time
                assert execution.state is ExecutionState.CANCELLED
        assert answers[1:] in ([], [answers[0]]) or answers[1:] == [CancelStatus.CANCELLED]
    assert min(outcomes[CancelStatus.CANCELLED], outcomes[CancelStatus.REQUESTED]) > 500
    assert counts.scheduled == 0 == len(world.state.pending)
    assert counts.leased == len(fired) == world.dispatcher.live_leases
    assert counts.leased + counts.cancelled == len(holds)
    assert not world.dispatcher._scheduler._places


# --- one live timer ----------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.slow
async def test_racing_expiry_report_and_cancel_leave_at_most_one_timer_per_execution(world, seed):
    """Each execution also starts exactly as often as the log has granted it."""
    rng = random.Random(seed)
    policy = RetryPolicy(max_attempts=10_000, initial_ms=rng.choice([0, 1, 900]), jitter_pct=0)
    holds = await world.create(*(NewJob("q", b"", retry=policy) for _ in range(5)))
    starts: Counter[tuple[int, int]] = Counter()
    scheduler = world.dispatcher._scheduler
    grants = []
    task = world.start_claim(n=3, lease_ms=500, wait_ms=60_000)
    for _ in range(400):
        await world.pass_ms(rng.choice([0, 1, 1, 20, 499, 500, 501]))
        if task.done():
            for grant in task.result():
                starts[hold_of(grant)] += 1
                grants.append(grant)
            task = world.start_claim(n=3, lease_ms=500, wait_ms=60_000)
        for grant in rng.sample(grants, min(len(grants), rng.choice([0, 1, 3]))):
            action = rng.choice(["fail", "fail later", "release", "heartbeat"])
            match action:
                case "fail":
                    await world.fail(grant)
                case "fail later":
                    await world.fail(grant, retry_after_ms=rng.choice([0, 1, 700, 2_500]))
                case "release":
                    await world.release(grant)
                case _:
                    world.heartbeat(grant)
        grants = grants[-12:]
        await world.settle()
        held = [hold for hold in holds if world.execution(hold).token in world.state.leased]
        assert world.dispatcher.live_leases == len(held)
        assert len(scheduler._places) + len(held) <= len(holds)
        assert len(scheduler._wheel) + world.dispatcher.ready_depth("q") <= len(holds) - len(held)
    await world.pass_ms(3_000)
    starts.update(hold_of(grant) for grant in (task.result() if task.done() else ()))
    granted = world.state.counters.claimed - world.seen.unused
    assert starts.total() == granted, "a start that the log does not know"
    await world.write(CancelJobs([job for job, _ in holds]))
    await world.pass_ms(5_000)
    assert world.dispatcher.live_leases == 0
    assert not scheduler._places
    assert len(scheduler._wheel) == 0


# --- clocks ------------------------------------------------------------------------------------


@pytest.mark.parametrize("fail_over", [False, True])
async def test_large_clock_step_back_repeats_no_cron_run_and_stalls_no_due_job(world, fail_over):
    """The clock steps back on the leader, or on the follower that leads next.

    Leases still expire by the monotonic clock.
    """
    start_ms = world.wall_ms()
    minute_ms = 60_000 - start_ms % 60_000
    (cron, _), *_ = await world.create(
        NewJob(
            "cron", b"", first_ms=start_ms + minute_ms, timetable=Timetable((Cron("* * * * *"),))
        )
    )
    await world.create(*(NewJob("q", b"") for _ in range(3)), NewJob("held", b""))
    (held,) = await world.claim("held", lease_ms=10_000)
    runs = []

    async def run_cron():
        for grant in await world.claim("cron", n=10):
            runs.append(grant.execution.nominal_ms)
            await world.succeed(grant)

    await world.pass_ms(1_000)
    for step_ms in (-12 * HOUR_MS, -1_000):
        before_ms = world.state.log_time_ms
        if fail_over:
            await world.lose_leadership()
        world.wall_offset_ms += step_ms
        if fail_over:
            await world.lead(2)
        await world.pass_ms(1_000)
        assert world.state.log_time_ms >= before_ms, "log time went back"
        (due,) = await world.claim()  # due jobs stay due, and a claim needs no clock
        await world.succeed(due)
        created = await world.job("now")
        (at_once,) = await world.claim("now")
        assert hold_of(at_once) == created
        await world.succeed(at_once)
        await run_cron()
    # One lease duration of monotonic time after the last leader began, within a tick.
    assert world.execution(hold_of(held)).state is ExecutionState.LEASED
    await world.pass_ms(10_500)
    assert world.execution(hold_of(held)).state is ExecutionState.SCHEDULED
    # After the correction, every minute has run once, including the repeated ones.
    world.wall_offset_ms += 12 * HOUR_MS + 1_000
    for _ in range(8):
        await world.pass_ms(30_000)
        await run_cron()
    assert runs == sorted(set(runs))
    assert len(runs) >= 4
    job = world.state.job(cron)
    accounted = len(runs) + job.recurrence.coalesced + job.recurrence.missed
    assert runs[0] + 60_000 * (accounted - 1) == runs[-1]


async def test_machine_resumed_from_suspend_fires_overdue_jobs_and_expires_no_lease(world):
    """The wall clock jumps ahead while the monotonic clock stands still."""
    (held_hold,) = await world.create(NewJob("held", b""))
    (held,) = await world.claim("held", lease_ms=10_000)
    at_ms = world.wall_ms()
    holds = await world.create(
        *(
            NewJob("q", b"", first_ms=at_ms + hour * HOUR_MS, partition_key="p")
            for hour in (5, 1, 3)
        )
    )
    task = world.start_claim(n=3)
    await world.settle()
    world.wall_offset_ms += 8 * HOUR_MS
    await world.pass_ms(1_100)
    assert [hold_of(grant) for grant in task.result()] == [holds[1], holds[2], holds[0]]
    assert world.heartbeat(held).verdict == "extended"
    assert world.execution(held_hold).state is ExecutionState.LEASED


# --- extreme times -----------------------------------------------------------------------------


async def test_extremely_distant_jobs_neither_fire_early_nor_wake_the_leader(world):
    edges = [2**31 - 1, 2**31, 2**32, 2**40, 3_162_240_000_000]
    far = await world.create(
        *(NewJob("q", b"", delay_ms=edge) for edge in edges),
        NewJob("q", b"", first_ms=253_402_300_799_999),
    )
    assert [nominal_ms for _, nominal_ms in far[:-1]] == [
        world.state.log_time_ms + edge for edge in edges
    ]
    entries = len(world.commit.entries)
    await world.pass_ms(60_000)
    assert world.dispatcher.ready_depth("q") == 0
    assert len(world.dispatcher._scheduler._wheel) == 0
    assert len(world.commit.entries) == entries
    world.wall_offset_ms += edges[0] - 60_001  # a millisecond before the nearest
    await world.pass_ms(0)
    assert await world.claim() == []
    await world.pass_ms(1_100)
    assert [hold_of(grant) for grant in await world.claim(n=10)] == far[:2]


async def test_zero_delay_and_past_jobs_fire_once_at_once_and_the_leader_goes_idle(world):
    now_ms = world.wall_ms()
    jobs = [NewJob("q", b"", delay_ms=0)] + [
        NewJob("q", b"", first_ms=first_ms)
        for first_ms in (1, now_ms - 315_360_000_000, now_ms - 1, now_ms)
    ]
    holds = await world.create(*jobs)
    assert world.dispatcher.ready_depth("q") == len(holds)
    assert world.dispatcher.oldest_due_ms("q") == 1
    got = await world.claim(n=10)
    assert sorted(hold_of(grant) for grant in got) == sorted(holds)
    for grant in got:
        await world.succeed(grant)
    entries, now = len(world.commit.entries), world.timers.now_ms
    wakeups = 0
    while world.timers.next_at_ms() is not None and world.timers.next_at_ms() <= now + 60_000:
        world.timers.run_one()
        wakeups += 1
    assert wakeups <= 150, "an idle leader only checks its clocks"
    assert len(world.commit.entries) == entries


# --- memory ------------------------------------------------------------------------------------


def sizes(world):
    """The size of each structure, including stale entries."""
    state, scheduler = world.state, world.dispatcher._scheduler
    wheel, ready = scheduler._wheel, scheduler.ready._queues.get("q")
    return {
        "jobs": len(state._store.jobs),
        "pending": len(state.pending),
        "spans": len(state.pending._spans),
        "span numbers": len(state.pending._span_numbers),
        "keys": state.keys.windowed,
        "finished": len(state._store.finished),
        "places": len(scheduler._places),
        "timers": len(wheel),
        "due times": len(wheel._groups) + len(wheel._slots) + len(wheel._blocks),
        "late": len(wheel._late),
        "blocks": len(wheel._block_numbers),
        "ready": 0 if ready is None else len(ready) + len(ready._needs),
        "looks": len(scheduler.leases._groups),
    }


@pytest.mark.slow
async def test_mass_create_and_cancel_leaves_no_dispatcher_state_behind(world):
    """The jobs are due now, soon or in centuries, and some have idempotency keys."""
    rng = random.Random(6)
    kept = ClusterSettings(keep_finished=100)
    await world.write(Lead("n1", kept))

    async def traffic(rounds):
        for number in range(rounds):
            now_ms = world.wall_ms()
            jobs = [
                NewJob(
                    "q",
                    b"",
                    first_ms=now_ms + rng.choice([-5, 0, 1, 900, 1_900, 60_000, 2**35, 2**44]),
                    idempotency_key=f"{number}-{place}" if place % 4 == 0 else "",
                )
                for place in range(500)
            ]
            holds = await world.create(*jobs)
            await world.write(CancelJobs([job for job, _ in holds]))
            await world.pass_ms(rng.choice([0, 1, 3]))

    await traffic(4)
    before = sizes(world)
    await traffic(200)
    after = sizes(world)
    assert after["jobs"] == before["jobs"] == 100
    assert after["pending"] == after["places"] == after["timers"] == 0
    assert after["keys"] == 0  # none of the jobs has started
    # Stale entries are swept once they are the majority.
    assert all(after[name] <= max(before[name], 130) for name in after), after
