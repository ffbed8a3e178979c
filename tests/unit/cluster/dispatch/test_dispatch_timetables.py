"""Recurring jobs: each nominal time has exactly one execution, or is counted as not run."""

import pytest

from timeball.cluster.dispatch.recurring import catchup
from timeball.cluster.raft.errors import Overloaded
from timeball.cluster.schedule import rules
from timeball.cluster.schedule.rules import LAST_INSTANT_MS
from timeball.cluster.schedule.timetable import first_after
from timeball.cluster.state.model.records import Execution, ExecutionState, Job, Recurrence, Runs
from timeball.cluster.state.schema.definitions import Cron, Every, RetryPolicy, Timetable, Window
from timeball.cluster.state.schema.operations import (
    AdvanceTimetables,
    Change,
    Lead,
    NewJob,
    ParkTimetables,
    PauseJob,
    ResumeJob,
    UpdateJob,
)
from timeball.cluster.state.schema.settings import ClusterSettings

SECOND = 1_000
MINUTE = 60_000
HOUR = 3_600_000
DAY = 24 * HOUR


def every(interval_ms, anchor_ms, **rest):
    return Timetable((Every(interval_ms, anchor_ms),), **rest)


def cron(expression, **rest):
    return Timetable((Cron(expression),), **rest)


async def recurring(world, schedule, **rest):
    first_ms = first_after(schedule, world.wall_ms())
    (hold,) = await world.create(NewJob("q", b"", first_ms=first_ms, timetable=schedule, **rest))
    return world.state.job(hold[0])


def nominals(world, job):
    """The nominal times that have a past or planned run."""
    return [
        execution.nominal_ms
        for execution in world.state.executions_of(job)
        if execution.state is not ExecutionState.SKIPPED
    ]


def outcome_counts(job):
    """The counts of fired, coalesced, skipped and missed nominal times."""
    recurrence = job.recurrence
    return (recurrence.fired, recurrence.coalesced, recurrence.skipped, recurrence.missed)


def due(world, job):
    return [nominal for nominal in nominals(world, job) if nominal <= world.now_ms]


def advances(world):
    return [
        item
        for entry in world.commit.entries
        for op in entry
        if isinstance(op, AdvanceTimetables)
        for item in op.items
    ]


async def outage(world, ms, wait_ms=0):
    """Leave the cluster without a leader for a while, then let a new one work."""
    await world.lose_leadership()
    world.timers.now_ms += ms
    await world.lead(2)
    await world.pass_ms(wait_ms)


async def test_every_nominal_time_gets_one_execution_created_in_advance(world):
    start_ms = world.wall_ms()
    job = await recurring(world, every(500, start_ms + 100))
    await world.pass_ms(10_000)
    assert due(world, job) == list(range(start_ms + 100, start_ms + 10_001, 500))
    assert len(nominals(world, job)) == len(due(world, job)) + 1
    assert job.planned_ms == nominals(world, job)[-1]


async def test_occurrences_are_delivered_at_their_nominal_time(world):
    job = await recurring(world, cron("*/15 * * * * *"))
    for _ in range(5):
        nominal_ms = job.planned_ms
        task = world.start_claim()
        await world.pass_ms(nominal_ms - world.wall_ms() - 1)
        assert not task.done()
        await world.pass_ms(1)
        (grant,) = task.result()
        assert grant.execution.nominal_ms == nominal_ms
        await world.succeed(grant)


@pytest.mark.parametrize("rule", ["one", "all", "none"])
@pytest.mark.parametrize("gap_ms", [100, 3_000, 9_900])
async def test_short_election_neither_loses_nor_coalesces_a_recurring_run(world, rule, gap_ms):
    start_ms = world.wall_ms()
    job = await recurring(world, every(SECOND, start_ms, catch_up=rule))
    await world.pass_ms(5_500)
    await outage(world, gap_ms, 2_000)
    expected = list(range(start_ms + SECOND, world.now_ms + 1, SECOND))
    assert due(world, job) == expected
    assert outcome_counts(job) == (len(expected) + 1, 0, 0, 0)


@pytest.mark.parametrize("written", [True, False])
async def test_failover_at_the_fire_time_does_not_duplicate_an_occurrence(world, written):
    """The advance is proposed, and the leader is lost before it learns the outcome."""
    start_ms = world.wall_ms()
    job = await recurring(world, every(SECOND, start_ms))
    for _ in range(10):
        await world.pass_ms(job.planned_ms - world.wall_ms() - 1)
        world.commit.stalled = True
        await world.pass_ms(1)
        await world.lose_leadership(applied_elsewhere=written)
        world.commit.stalled = False
        await world.lead(2)
        await world.pass_ms(100)
    assert due(world, job) == list(range(start_ms + SECOND, world.now_ms + 1, SECOND))


async def test_week_long_outage_is_counted_in_few_steps_and_the_schedule_continues(world):
    start_ms = world.wall_ms()
    jobs = [
        await recurring(world, every(SECOND, start_ms)),
        await recurring(world, cron("* * * * * *")),
        await recurring(world, cron("* * * * *")),
        await recurring(world, cron("* * * * * *", catch_up="none")),
    ]
    await world.pass_ms(100)
    before = len(advances(world))
    await outage(world, 7 * DAY, 5_000)
    assert len(advances(world)) - before <= 4 * 7
    for job, period_ms in zip(jobs, (SECOND, SECOND, MINUTE, SECOND), strict=True):
        got = nominals(world, job)
        assert got == sorted(set(got))
        assert sum(outcome_counts(job)) == (world.now_ms - start_ms) // period_ms + 1
        assert job.planned_ms > world.now_ms
    week = 7 * DAY // SECOND
    assert outcome_counts(jobs[0]) == (1 + 5 + 1, week - 1, 0, 0)
    assert outcome_counts(jobs[3]) == (5 + 1, 0, 0, week)


async def test_week_long_pause_is_counted_as_skipped_and_the_schedule_continues(world):
    start_ms = world.wall_ms()
    jobs = [
        await recurring(world, every(SECOND, start_ms)),
        await recurring(world, cron("* * * * *")),
    ]
    await world.pass_ms(90_500)
    before = [outcome_counts(job)[0] - 1 for job in jobs]
    for job in jobs:
        await world.write(PauseJob(job.id))
    await outage(world, 7 * DAY)
    steps = len(advances(world))
    for job in jobs:
        await world.write(ResumeJob(job.id))
    await world.pass_ms(2 * MINUTE)
    assert len(advances(world)) - steps <= 2 * 2 + 121 + 3
    for job, period_ms, fired in zip(jobs, (SECOND, MINUTE), before, strict=True):
        away_for = 7 * DAY // period_ms
        assert outcome_counts(job) == (fired + 2 * MINUTE // period_ms + 1, 0, away_for, 0)
        assert job.recurrence.history[-1].reason == "paused"


async def test_resume_with_catch_up_runs_times_missed_during_the_pause(world):
    job = await recurring(world, every(MINUTE, world.wall_ms(), catch_up="one"))
    await world.pass_ms(90_000)
    await world.write(PauseJob(job.id))
    await outage(world, HOUR)
    await world.write(ResumeJob(job.id, catch_up=True))
    await world.pass_ms(1_000)
    assert outcome_counts(job) == (1 + 1 + 1, 59, 0, 0)


async def test_yearly_schedule_changed_to_every_second_fires_immediately(world):
    yearly = await recurring(world, cron("0 0 1 1 *"))
    await world.pass_ms(5_000)
    change = Change(timetable=every(SECOND, 0))
    await world.write(UpdateJob(yearly.id, yearly.version, change))
    await world.pass_ms(10_000)
    assert outcome_counts(yearly) == (11, 0, 0, 0)
    assert yearly.planned_ms - world.now_ms <= SECOND


AWAY_MS = 3 * HOUR + 7 * MINUTE
RULES = {
    "none": {"catch_up": "none"},
    "one": {"catch_up": "one"},
    "all": {"catch_up": "all", "catch_up_limit": 100},
    "window": {"catch_up": "all", "catch_up_window_ms": 5 * MINUTE},
    "one, window": {"catch_up": "one", "catch_up_window_ms": 5 * MINUTE},
}


@pytest.mark.parametrize("rule", RULES)
@pytest.mark.parametrize("period_ms", [SECOND, MINUTE, DAY])
async def test_each_catch_up_policy_runs_the_expected_times_after_a_three_hour_outage(
    world, rule, period_ms
):
    """Checks exact counts, which include the occurrence that was planned before the outage."""
    # The daily one is due in the middle of the outage, the others at its very end too.
    anchor_ms = world.wall_ms() + (HOUR if period_ms == DAY else period_ms)
    job = await recurring(world, every(period_ms, anchor_ms, **RULES[rule]))
    await outage(world, AWAY_MS, 500)
    missed = list(range(anchor_ms, world.now_ms - 499, period_ms))
    assert len(missed) == {SECOND: 11_220, MINUTE: 187, DAY: 1}[period_ms]
    in_window = [at for at in missed if at >= world.now_ms - 500 - 5 * MINUTE]
    runs = {
        "none": [],
        "one": missed[-1:],
        "all": missed[-100:],
        "window": in_window,
        "one, window": in_window[-1:],
    }[rule]
    assert due(world, job) == runs
    assert job.planned_ms == missed[-1] + period_ms
    left = len(missed) - len(runs)
    coalesced = {"one": left, "one, window": max(len(in_window) - 1, 0)}.get(rule, 0)
    assert outcome_counts(job) == (len(runs) + 1, coalesced, 0, left - coalesced)
    # The last of many steps may find no time that is older than the grace period.
    assert len(runs) - 10 <= world.state.counters.caught_up <= len(runs)
    reasons = {
        "none": {"catch_up"},
        "one": {"catch_up"},
        "all": {"limit"},
        "window": {"window"},
        "one, window": {"window", "catch_up"},
    }[rule]
    assert {outcome.reason for outcome in job.recurrence.history} <= reasons
    handed_out = [grant.execution.nominal_ms for grant in await world.claim(n=1_000)]
    assert handed_out == runs


async def test_overdue_occurrence_is_not_delivered_before_catch_up_has_been_decided(
    world, monkeypatch
):
    """It was planned before an outage, and its schedule now waits for the catch-up budget."""
    job = await recurring(world, every(MINUTE, world.wall_ms()))
    await world.pass_ms(100)
    monkeypatch.setattr(type(world.state), "catch_up_budget", lambda *_: 0)
    await outage(world, HOUR, 5_000)
    assert await world.claim(n=10) == []
    await outage(world, SECOND, 5_000)
    assert await world.claim(n=10) == []
    monkeypatch.undo()
    await world.pass_ms(200)
    (grant,) = await world.claim(n=10)
    assert grant.execution.nominal_ms == job.planned_ms - MINUTE
    assert outcome_counts(job) == (2, 59, 0, 0)


async def test_catch_up_all_creates_missed_runs_oldest_first_in_bounded_steps(world):
    start_ms = world.wall_ms()
    job = await recurring(world, every(MINUTE, start_ms, catch_up="all"))
    await outage(world, 8 * HOUR, 1_000)
    assert due(world, job) == list(range(start_ms + MINUTE, world.now_ms + 1, MINUTE))
    assert max(len(item.nominals) for item in advances(world)) <= 100


async def test_catch_up_rate_is_limited_across_the_cluster(world):
    """Twenty schedules with a hundred missed times each, at ten runs a second."""
    anchor_ms = world.wall_ms() + MINUTE
    rule = every(MINUTE, anchor_ms, catch_up="all")
    await world.write(Lead("n1", ClusterSettings(catch_up_per_s=10)))
    new = [NewJob("q", b"", first_ms=anchor_ms, timetable=rule) for _ in range(20)]
    jobs = [world.state.job(job) for job, _ in await world.create(*new)]
    await world.lose_leadership()
    world.timers.now_ms += 100 * MINUTE
    world.dispatcher = world._new_dispatcher()
    world.dispatcher.start(2)
    await world.pass_ms(0)
    assert world.state.counters.caught_up == 100  # the burst
    steps = len(advances(world))
    await world.pass_ms(100 * SECOND)
    assert 1_090 <= world.state.counters.caught_up <= 1_100
    assert len(advances(world)) - steps <= 1_100
    assert "advance" not in world.seen.failed
    await world.pass_ms(110 * SECOND)
    for job in jobs:
        assert due(world, job) == list(range(anchor_ms, world.now_ms + 1, MINUTE))
        assert outcome_counts(job)[1:] == (0, 0, 0)


async def test_schedules_waiting_for_the_catch_up_budget_do_not_busy_loop(world):
    await world.write(Lead("n1", ClusterSettings(catch_up_per_s=1)))
    anchor_ms = world.wall_ms() + MINUTE
    rule = every(MINUTE, anchor_ms)
    new = [NewJob("q", b"", first_ms=anchor_ms, timetable=rule) for _ in range(300)]
    await world.create(*new)
    await world.lose_leadership()
    world.timers.now_ms += HOUR
    world.dispatcher = world._new_dispatcher()
    planned = []
    original = catchup.plan
    world.dispatcher.start(2)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(
            catchup,
            "plan",
            lambda job, now_ms, **rest: planned.append(job) or original(job, now_ms, **rest),
        )
        await world.pass_ms(20 * SECOND)
    assert world.state.counters.caught_up == 30
    assert len(planned) <= 300 + 60


async def burst_of(world, count, catch_up, interval_ms=DAY):
    """Create schedules that come due together in a second."""
    at_ms = world.wall_ms() + SECOND
    rule = every(interval_ms, at_ms, catch_up=catch_up)
    holds = await world.create(*[NewJob("q", b"", first_ms=at_ms, timetable=rule)] * count)
    return [world.state.job(job_id) for job_id, _ in holds]


@pytest.mark.parametrize("catch_up", ["none", "one"])
@pytest.mark.parametrize("seconds_each", [1, 15], ids=["busy", "stalled"])
async def test_slow_planning_of_a_burst_counts_as_an_outage_only_if_the_leader_stalls(
    world, monkeypatch, catch_up, seconds_each
):
    await world.lead(2, plans_per_tick=1)
    jobs = await burst_of(world, 30, catch_up)
    original = catchup.plan

    def slow(job, now_ms, **bounds):
        world.timers.now_ms += seconds_each * SECOND
        return original(job, now_ms, **bounds)

    monkeypatch.setattr(catchup, "plan", slow)
    await world.pass_ms(10 * MINUTE)
    assert all(job.planned_ms > world.now_ms for job in jobs)
    counters = world.state.counters
    assert counters.missed + counters.caught_up == (0 if seconds_each == 1 else 29)
    assert counters.missed == 0 or catch_up == "none"


async def test_equal_schedules_share_their_timetable_and_one_calculation(world, monkeypatch):
    jobs = await burst_of(world, 20, "all")
    assert len({id(job.timetable) for job in jobs}) == 1
    asked, original = [], rules.first_after
    monkeypatch.setattr(rules, "first_after", lambda *given: asked.append(1) or original(*given))
    await world.pass_ms(2 * SECOND)
    assert len(advances(world)) == 20
    assert len(asked) == 1


async def test_burst_of_schedules_leaves_room_in_the_log_for_requests(world):
    jobs = await burst_of(world, 2_500, "one", 10 * SECOND)
    world.commit.error = Overloaded()
    await world.pass_ms(1_050)
    assert len(world.dispatcher.scheduler.planner._steps) == 2_000
    world.commit.error = None
    await world.pass_ms(200)
    assert all(job.planned_ms > world.now_ms for job in jobs)


@pytest.fixture
async def burst(world):
    """A burst of daily schedules that has just come due, on a small scale."""
    await world.lead(2, items_per_operation=100)
    jobs = await burst_of(world, 300, "none")
    await world.pass_ms(SECOND)
    return jobs


async def deliver(world, for_ms):
    """Let the leader count as many leases as it does when it is busy."""
    for _ in range(for_ms // 50):
        world.state.counters.claimed += 500
        await world.pass_ms(50)


@pytest.mark.parametrize("busy_ms", [0, 2_000, 5_000])
async def test_next_runs_of_a_burst_wait_while_the_leader_is_busy_delivering(world, burst, busy_ms):
    await deliver(world, min(busy_ms, 4_900))
    assert not advances(world)
    await (deliver(world, 250) if busy_ms == 5_000 else world.pass_ms(250))
    assert sorted(step.job for step in advances(world)) == [job.id for job in burst]
    assert all(outcome_counts(job) == (2, 0, 0, 0) for job in burst)


async def test_frequent_schedule_does_not_wait_with_a_burst(world, burst):
    job = await recurring(world, every(SECOND, world.wall_ms()))
    await deliver(world, 3_500)
    assert [step.job for step in advances(world)] == [job.id] * 3


async def test_failover_and_pause_during_a_burst_lose_and_repeat_no_run(world, burst):
    at_ms, (paused, *others) = burst[0].planned_ms, burst
    await world.claim(n=100)
    await deliver(world, 4_000)
    await world.write(PauseJob(paused.id))
    await outage(world, 3_000, 1_000)
    assert nominals(world, paused) == [at_ms]
    assert all(nominals(world, job) == [at_ms, at_ms + DAY] for job in others)
    assert len(await world.claim(n=300)) == 200


async def test_recurring_job_completes_after_its_until_time(world):
    start_ms = world.wall_ms()
    job = await recurring(world, every(SECOND, start_ms, until_ms=start_ms + 3 * SECOND))
    await world.pass_ms(10_000)
    assert nominals(world, job) == [start_ms + n * SECOND for n in (1, 2, 3)]
    assert job.timetable_ended
    for grant in await world.claim(n=10):
        await world.succeed(grant)
    assert job.state.name == "COMPLETED"
    await world.pass_ms(10_000)
    assert len(world.dispatcher._scheduler._wheel) == 0


async def test_cancelled_recurring_job_creates_no_more_occurrences(world):
    job = await recurring(world, every(SECOND, world.wall_ms()))
    await world.pass_ms(3_500)
    await world.cancel_job(job.id)
    count = len(nominals(world, job))
    await world.pass_ms(10_000)
    assert len(nominals(world, job)) == count
    assert all(
        execution.state is ExecutionState.CANCELLED for execution in world.state.executions_of(job)
    )


async def test_schedule_whose_next_time_does_not_advance_is_parked_and_others_continue(
    world, monkeypatch, caplog
):
    jobs = [await recurring(world, every(SECOND, world.wall_ms() + n + 1)) for n in range(20)]
    bad = jobs[7]
    faulty = bad.timetable.rules[0]
    original = rules._first_of_every
    monkeypatch.setattr(
        rules,
        "_first_of_every",
        lambda rule, after_ms: after_ms if rule == faulty else original(rule, after_ms),
    )
    await world.pass_ms(5_500)
    assert world.seen.parked == [bad.id]
    assert "not later" in bad.recurrence.parked
    assert f"job {bad.id}: schedule parked" in caplog.text
    for job in jobs:
        assert len(due(world, job)) == (1 if job is bad else 6)
    await outage(world, 3_000, 1_000)  # the next leader knows of it, too
    assert world.seen.parked == [bad.id]
    assert len(due(world, jobs[8])) == 10
    monkeypatch.undo()
    await world.write(ResumeJob(bad.id))
    await world.pass_ms(1_000)
    assert not bad.recurrence.parked
    assert len(due(world, bad)) == 11


async def test_exception_while_planning_parks_only_that_schedule(world, monkeypatch):
    good = await recurring(world, every(SECOND, world.wall_ms()))
    bad = await recurring(world, every(SECOND, world.wall_ms()))
    original = catchup.plan

    def broken(job, now_ms, **bounds):
        if job is bad:
            raise OverflowError("of the calendar")
        return original(job, now_ms, **bounds)

    monkeypatch.setattr(catchup, "plan", broken)
    await world.pass_ms(3_500)
    assert len(due(world, good)) == 3
    assert bad.recurrence.parked == "OverflowError: of the calendar"
    assert len(await world.claim(n=10)) == 3 + 1


async def test_schedule_that_fails_at_failover_is_parked_and_its_due_run_is_delivered(
    world, monkeypatch
):
    good = await recurring(world, every(MINUTE, world.wall_ms(), catch_up="none"))
    bad = await recurring(world, every(MINUTE, world.wall_ms(), catch_up="none"))
    original = catchup.plan

    def broken(job, now_ms, **bounds):
        if job is bad:
            raise ZeroDivisionError
        return original(job, now_ms, **bounds)

    monkeypatch.setattr(catchup, "plan", broken)
    await outage(world, HOUR, 100)
    assert bad.recurrence.parked.startswith("ZeroDivisionError")
    assert outcome_counts(good) == (1, 0, 0, 60)
    (grant,) = await world.claim(n=10)
    assert grant.execution.job is bad


async def test_rejected_schedule_advance_parks_the_job_instead_of_looping(world, monkeypatch):
    job = await recurring(world, every(SECOND, world.wall_ms()))
    original = catchup.plan

    def backwards(job, now_ms, **bounds):
        step = original(job, now_ms, **bounds)
        return step and type(step)(
            step.job, step.version, step.after_ms, [step.after_ms], step.after_ms
        )

    monkeypatch.setattr(catchup, "plan", backwards)
    await world.pass_ms(3_500)
    assert world.seen.parked == [job.id]
    assert "rejected" in job.recurrence.parked
    assert len(advances(world)) == 1


async def test_failed_proposal_to_park_a_schedule_is_retried(world, monkeypatch):
    job = await recurring(world, every(SECOND, world.wall_ms()))
    monkeypatch.setattr(catchup, "plan", lambda *_, **__: 1 // 0)
    world.commit.error = Overloaded()
    await world.pass_ms(2_000)
    assert "park" in world.seen.failed
    assert not job.recurrence.parked
    world.commit.error = None
    await world.pass_ms(500)
    assert job.recurrence.parked
    parkings = [op for entry in world.commit.entries for op in entry if type(op) is ParkTimetables]
    assert len(parkings) == 1
    assert world.seen.parked == [job.id]


async def test_catch_up_rejected_for_lack_of_budget_is_retried_later(world, monkeypatch):
    """The leader expects budget to be available, but the state machine rejects the advance."""
    job = await recurring(world, every(MINUTE, world.wall_ms(), catch_up="all"))
    await world.write(Lead("n1", ClusterSettings(catch_up_per_s=1)))
    await world.lose_leadership()
    world.timers.now_ms += HOUR
    world.dispatcher = world._new_dispatcher()
    monkeypatch.setattr(type(world.state), "catch_up_budget", lambda *_: 30)
    world.dispatcher.start(2)
    await world.pass_ms(1_000)
    assert outcome_counts(job) == (1, 0, 0, 0)
    monkeypatch.undo()
    await world.pass_ms(60 * SECOND)
    assert outcome_counts(job) == (60 + 1 + 1, 0, 0, 0)


@pytest.mark.parametrize("what", ["pause", "edit"])
async def test_schedule_advance_that_commits_after_a_pause_or_edit_is_ignored(world, what):
    start_ms = world.wall_ms()
    job = await recurring(world, every(SECOND, start_ms))
    await world.pass_ms(999)
    operation = PauseJob(job.id)
    if what == "edit":
        operation = UpdateJob(job.id, 0, Change(timetable=every(MINUTE, start_ms)))
    world.commit.stalled = True
    verdict = world.commit.propose(operation)
    await world.pass_ms(1)
    world.commit.stalled = False
    world.commit.commit()
    await world.pass_ms(2 * MINUTE)
    assert verdict.done()
    assert outcome_counts(job) == ((0, 0, 0, 0) if what == "pause" else (3, 0, 0, 0))


async def test_failed_schedule_advance_proposal_is_retried(world):
    start_ms = world.wall_ms()
    job = await recurring(world, every(SECOND, start_ms))
    await world.pass_ms(500)
    world.commit.error = Overloaded()
    await world.pass_ms(3_000)
    assert "advance" in world.seen.failed
    world.commit.error = None
    await world.pass_ms(500)
    assert due(world, job) == list(range(start_ms + SECOND, world.now_ms + 1, SECOND))


async def test_many_schedules_due_together_are_advanced_in_batches(world):
    at_ms = world.wall_ms() + 500
    for _ in range(3):
        hourly = [every(HOUR, at_ms) for _ in range(500)]
        await world.create(*(NewJob("q", b"", first_ms=at_ms, timetable=one) for one in hourly))
    await world.pass_ms(600)
    steps = [op for entry in world.commit.entries for op in entry if type(op) is AdvanceTimetables]
    assert sum(len(op.items) for op in steps) == 1_500
    assert max(len(op.items) for op in steps) <= 1_000
    assert len(steps) <= 20


async def test_one_loop_iteration_plans_a_bounded_number_of_schedules(world):
    await world.lead(2, plans_per_tick=10)
    at_ms = world.wall_ms() + 500
    await world.create(
        *(NewJob("q", b"", first_ms=at_ms, timetable=every(HOUR, at_ms)) for _ in range(35))
    )
    await world.pass_ms(500)
    steps = [op for entry in world.commit.entries for op in entry if type(op) is AdvanceTimetables]
    assert [len(op.items) for op in steps] == [10, 10, 10, 5]


async def test_expensive_schedules_are_planned_in_smaller_batches(world):
    """Sixteen rules count as sixteen schedules, and an expensive one is planned alone."""
    await world.lead(2, plans_per_tick=40)
    at_ms = world.wall_ms() + 500
    rule = Timetable(tuple(Every(HOUR, at_ms + n) for n in range(16)))
    await world.create(*(NewJob("q", b"", first_ms=at_ms, timetable=rule) for _ in range(5)))
    await world.pass_ms(500)
    steps = [op for entry in world.commit.entries for op in entry if type(op) is AdvanceTimetables]
    assert [len(op.items) for op in steps[:3]] == [2, 2, 1]
    await world.lose_leadership()
    world.timers.now_ms += 2 * HOUR
    before = len(world.commit.entries)
    await world.lead(3, plans_per_tick=40)
    await world.pass_ms(10)
    steps = [
        len(op.items)
        for entry in world.commit.entries[before:]
        for op in entry
        if type(op) is AdvanceTimetables
    ]
    assert steps[:5] == [1, 1, 1, 1, 1]


@pytest.mark.parametrize("gap_ms", [2 * HOUR, 515 * SECOND])
async def test_long_outage_of_a_multi_rule_schedule_is_caught_up_in_bounded_steps(world, gap_ms):
    start_ms = world.wall_ms()
    rules_ = tuple(Every(2_000, start_ms + n * 500) for n in range(4))
    jobs = [
        await recurring(world, Timetable(rules_, catch_up=rule, catch_up_limit=50))
        for rule in ("none", "one", "all")
    ]
    await world.pass_ms(100)
    await outage(world, gap_ms, 1_000)
    missed = gap_ms // 500
    for job, runs in zip(jobs, (0, 1, 50), strict=True):
        assert sum(outcome_counts(job)) == (world.now_ms - start_ms) // 500 + 1
        late = [at for at in due(world, job) if at <= start_ms + 100 + gap_ms]
        assert len(late) == runs
        assert late == [start_ms + n * 500 for n in range(missed - runs + 1, missed + 1)]
    folded = [item for item in advances(world) if item.outcomes and not item.nominals]
    assert len(folded) >= 3 * (missed // 1_000 - 1)
    assert folded
    assert max(outcome.count for item in folded for outcome in item.outcomes) <= 1_000


async def test_long_outage_of_a_schedule_with_many_exclusions_is_caught_up_in_bounded_steps(world):
    """Every other second is excluded, so one walk covers only a part of the outage."""
    start_ms = -(-world.wall_ms() // (2 * SECOND)) * 2 * SECOND
    every_second = (Every(SECOND, start_ms),)
    windows = (Window("*/2 * * * * *"),)
    jobs = [
        await recurring(
            world,
            Timetable(every_second, exclusions=windows, catch_up=rule, catch_up_limit=50),
        )
        for rule in ("none", "one", "all")
    ]
    await world.pass_ms(5 * SECOND)
    left_ms = world.now_ms
    await outage(world, 2 * HOUR, 1_000)
    odd = range(start_ms + SECOND, world.now_ms, 2 * SECOND)
    for job, runs in zip(jobs, (0, 1, 50), strict=True):
        assert sum(outcome_counts(job)) == len(odd) + 1, "including the planned one"
        missed = [at for at in odd if left_ms < at <= left_ms + 2 * HOUR]
        late = [at for at in due(world, job) if left_ms < at <= left_ms + 2 * HOUR]
        assert late == missed[len(missed) - runs :]
    folded = [item for item in advances(world) if item.outcomes and not item.nominals]
    assert len(folded) >= 3 * 3


async def test_distant_recurring_jobs_are_not_loaded_into_the_wheel(world):
    job = await recurring(world, every(HOUR, world.wall_ms()))
    await world.pass_ms(MINUTE)
    assert len(world.dispatcher._scheduler._wheel) == 0
    assert world.dispatcher._scheduler.planner.next_ms() is None
    await world.pass_ms(2 * HOUR)
    assert len(due(world, job)) == 2


def test_planner_advances_only_active_schedules_that_are_due():
    recurrence = Recurrence(every(SECOND, 0), 5_000, made=1)
    job = Job(1, "q", b"", 0, RetryPolicy(), 5, "", 0, "", Runs(), recurrence)
    bounds = {"grace_ms": 10_000, "limit": 100, "room": 100}
    assert catchup.plan(job, 4_999, **bounds) is None
    assert catchup.plan(job, 5_000, **bounds).nominals == (6_000,)
    for stop in ({"paused_ms": 1}, {"parked": "why"}, {"ended": True}):
        for name, value in stop.items():
            setattr(recurrence, name, value)
        assert catchup.plan(job, 5_000, **bounds) is None
        for name, value in stop.items():
            setattr(recurrence, name, type(value)())
    job.recurrence = None
    assert catchup.plan(job, 5_000, **bounds) is None


def test_schedule_ends_at_the_last_representable_timestamp():
    recurrence = Recurrence(every(SECOND, 0), LAST_INSTANT_MS - 500, made=1)
    job = Job(1, "q", b"", 0, RetryPolicy(), 5, "", 0, "", Runs(), recurrence)
    step = catchup.plan(job, LAST_INSTANT_MS, grace_ms=10_000, limit=100, room=100)
    assert (step.nominals, step.planned_ms, step.ended) == ((), job.planned_ms, True)


async def test_max_runs_ends_the_schedule_after_that_many_runs(world):
    start_ms = world.wall_ms()
    job = await recurring(world, every(SECOND, start_ms, max_runs=3))
    await world.pass_ms(1_500)
    await outage(world, MINUTE, 5_000)
    assert due(world, job)[0] == start_ms + SECOND
    assert outcome_counts(job)[0] == 3
    assert job.timetable_ended
    assert len(due(world, job)) == 3


@pytest.mark.parametrize("pending", [True, False])
def test_catch_up_step_creates_no_more_runs_than_its_budget_allows(pending):
    recurrence = Recurrence(every(MINUTE, 0, catch_up="all"), HOUR, made=1)
    job = Job(1, "q", b"", 0, RetryPolicy(), 5, "", 0, "", Runs(), recurrence)
    if pending:
        job.executions.add(Execution(job, HOUR, HOUR, 1))
    late = [HOUR + n * MINUTE for n in range(1, 31)]
    for budget in (0, 1, 3, 40):
        step = catchup.plan(job, late[-1], grace_ms=10_000, limit=100, room=budget)
        if not budget:
            assert step is None
            continue
        made = budget - pending
        assert list(step.nominals) == (late[:made] if budget < 31 else [*late, late[-1] + MINUTE])
        assert step.caught_up == min(budget, 30 + pending)
        assert step.planned_ms > job.planned_ms
