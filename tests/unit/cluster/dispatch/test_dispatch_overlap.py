"""Overlap rules, pauses and edits: what workers receive, and when."""

import pytest

from timeball.cluster.state.schema.definitions import Every, RetryPolicy, Timetable
from timeball.cluster.state.schema.operations import (
    AdvanceTimetables,
    BackfillJob,
    Change,
    NewJob,
    PauseJob,
    Replay,
    TriggerJob,
    UpdateJob,
)

SECOND = 1_000
MINUTE = 60_000
ONCE = RetryPolicy(max_attempts=1)


async def minutely(world, overlap, *, retry=None, **rest):
    """A job that runs every minute, starting a minute from now."""
    first_ms = world.wall_ms() + MINUTE
    timetable = Timetable((Every(MINUTE, first_ms),), overlap=overlap)
    new = NewJob("q", b"\xc0", first_ms=first_ms, timetable=timetable, retry=retry, **rest)
    ((job, _),) = await world.create(new)
    return world.state.job(job)


async def change_leader(world, ms=300):
    await world.lose_leadership()
    await world.pass_ms(ms)
    await world.lead(2)


class Workers:
    """Two workers that always claim, run each job for a while, and record concurrency."""

    def __init__(self, world, takes_ms, lease_ms=200_000):
        self.world = world
        self.takes_ms = takes_ms
        self.lease_ms = lease_ms
        self.running = {}
        self.ran = []
        self.max_running = 0
        self.tasks = []

    async def pass_ms(self, ms, step_ms=500):
        world = self.world
        for _ in range(ms // step_ms):
            for task in [task for task in self.tasks if task.done()]:
                self.tasks.remove(task)
                for grant in () if task.exception() else task.result():
                    self.running[grant] = world.now_ms
                    self.ran.append(grant.execution.nominal_ms)
            held = list(world.state.leased.values())
            self.max_running = max(self.max_running, len(held))
            for grant, since_ms in list(self.running.items()):
                if world.now_ms - since_ms >= self.takes_ms:
                    del self.running[grant]
                    await world.succeed(grant)
            while len(self.tasks) < 2 and world.dispatcher.term is not None:
                self.tasks.append(world.start_claim(wait_ms=30_000, lease_ms=self.lease_ms))
            await world.pass_ms(step_ms)

    def stop(self):
        for task in self.tasks:
            task.cancel()


@pytest.mark.parametrize(
    ("overlap", "max_running", "ran", "skipped"),
    [
        ("skip", 1, [0, 2, 4, 6, 8], 5),
        ("buffer_one", 1, [0, 1, 2, 4, 5, 7], 3),
        ("allow", 2, list(range(10)), 0),
        ("cancel_running", 1, [0, 1, 3, 4, 6, 7], 3),
    ],
)
async def test_overlap_policy_limits_90_second_runs_of_a_minutely_job_across_failovers(
    world, overlap, max_running, ran, skipped
):
    """Ten minutes with a change of leader in the middle of each run."""
    job = await minutely(world, overlap)
    first_ms = job.planned_ms
    workers = Workers(world, 90 * SECOND)
    for _ in range(5):
        await workers.pass_ms(100 * SECOND)
        await change_leader(world)
        await workers.pass_ms(20 * SECOND)
    workers.stop()
    assert workers.max_running == max_running
    minutes = [(at - first_ms) // MINUTE for at in workers.ran]
    assert minutes == ran
    assert job.recurrence.skipped == skipped


@pytest.mark.parametrize("end", ["success", "death", "expiry", "cancel"])
async def test_buffered_occurrence_is_delivered_however_the_previous_run_ends(world, end):
    job = await minutely(world, "buffer_one", retry=ONCE)
    await world.pass_ms(MINUTE)
    (first,) = await world.claim(lease_ms=200_000 if end != "expiry" else 90_000)
    await world.pass_ms(MINUTE)
    assert await world.claim(n=10) == []
    waiting = world.start_claim(wait_ms=100_000)
    await world.pass_ms(SECOND)
    assert not waiting.done()
    if end == "success":
        await world.succeed(first)
    elif end == "death":
        await world.fail(first)
    elif end == "cancel":
        rules = job.timetable.rules
        change = Change(timetable=Timetable(rules, overlap="cancel_running"))
        await world.write(UpdateJob(job.id, 0, change))
        await world.pass_ms(MINUTE)
        assert world.heartbeat(first).verdict == "cancel_requested"
        await world.release(first)
    else:
        await world.pass_ms(35 * SECOND)
    await world.settle()
    (second,) = waiting.result()
    later_ms = 2 * MINUTE if end == "cancel" else MINUTE  # the newest one runs
    assert second.execution.nominal_ms == first.execution.nominal_ms + later_ms


async def test_retry_runs_before_a_buffered_occurrence(world):
    policy = RetryPolicy(max_attempts=3, initial_ms=90_000, jitter_pct=0)
    await minutely(world, "buffer_one", retry=policy)
    await world.pass_ms(MINUTE)
    (first,) = await world.claim()
    await world.fail(first)
    await world.pass_ms(MINUTE)
    assert await world.claim(n=10) == []
    await change_leader(world)
    assert await world.claim(n=10) == []
    await world.pass_ms(31 * SECOND)
    (again,) = await world.claim(n=10)
    assert again.execution is first.execution
    await world.succeed(again)
    (second,) = await world.claim(n=10)
    assert second.execution is not first.execution


async def test_buffered_occurrence_is_not_leased_ahead_while_a_run_is_active(world):
    """Leasing it shortly before it is due would make two leases at a time."""
    await minutely(world, "buffer_one")
    await world.pass_ms(MINUTE)
    (first,) = await world.claim(lease_ms=200_000)
    tasks = [world.start_claim(n=5, wait_ms=200_000) for _ in range(3)]
    await world.pass_ms(MINUTE - 5)
    assert len(world.state.leased) == 1
    await world.pass_ms(10)
    assert len(world.state.leased) == 1
    await world.succeed(first)
    await world.settle()
    assert sum(task.done() for task in tasks) == 1


async def test_replayed_dead_letter_and_next_occurrence_run_one_after_another(world):
    job = await minutely(world, "buffer_one", retry=ONCE)
    await world.pass_ms(MINUTE)
    (dead,) = await world.claim()
    await world.fail(dead)
    await world.pass_ms(MINUTE)
    assert world.dispatcher.ready_depth("q") == 1
    await world.write(Replay([(job.id, dead.execution.nominal_ms, 0)]))
    seen = []
    for _ in range(2):
        (grant,) = await world.claim(n=10)
        assert len(world.state.leased) == 1
        seen.append(grant.execution.nominal_ms)
        await world.succeed(grant)
    assert seen == [dead.execution.nominal_ms, dead.execution.nominal_ms + MINUTE]


async def test_removing_the_overlap_policy_releases_a_waiting_execution(world):
    job = await minutely(world, "buffer_one", retry=ONCE)
    await world.pass_ms(MINUTE)
    (dead,) = await world.claim()
    await world.fail(dead)
    await world.pass_ms(MINUTE)
    (running,) = await world.claim(lease_ms=200_000)
    await world.write(Replay([(job.id, dead.execution.nominal_ms, 0)]))
    await world.pass_ms(MINUTE)
    assert await world.claim(n=10) == []
    rules = job.timetable.rules
    await world.write(UpdateJob(job.id, 0, Change(timetable=Timetable(rules))))
    freed = await world.claim(n=10)
    assert [grant.execution.nominal_ms for grant in freed] == [dead.execution.nominal_ms]
    assert running.execution.state.name == "LEASED"


async def test_backfilled_runs_are_delivered_one_at_a_time_under_overlap_skip(world):
    job = await minutely(world, "skip")
    past = [world.wall_ms() - n * MINUTE for n in range(20, 0, -1)]
    await world.write(BackfillJob(job.id, job.version, past))
    seen = []
    for _ in range(20):
        (grant,) = await world.claim(n=10)
        assert await world.claim(n=10) == []
        seen.append(grant.execution.nominal_ms)
        await world.succeed(grant)
    assert seen == past
    assert await world.claim(n=10) == []


async def test_triggered_run_is_delivered_at_once_and_does_not_shift_the_schedule(world):
    job = await minutely(world, "allow")
    planned_ms = job.planned_ms
    await world.pass_ms(20 * SECOND)
    await world.write(TriggerJob(job.id))
    (grant,) = await world.claim(n=10)
    assert grant.execution.nominal_ms == world.now_ms
    await world.succeed(grant)
    assert job.planned_ms == planned_ms
    await world.pass_ms(40 * SECOND)
    (grant,) = await world.claim(n=10)
    assert grant.execution.nominal_ms == planned_ms


async def test_paused_job_finishes_due_runs_and_fires_no_new_ones(world):
    job = await minutely(world, "allow")
    await world.pass_ms(MINUTE)
    await world.write(PauseJob(job.id))
    (grant,) = await world.claim(n=10)
    await world.succeed(grant)
    await world.pass_ms(10 * MINUTE)
    assert await world.claim(n=10) == []
    assert len(world.dispatcher._scheduler._wheel) == 0


async def test_priority_update_applies_to_executions_that_are_already_ready(world):
    jobs = [await minutely(world, "allow", priority=5) for _ in range(3)]
    await world.pass_ms(MINUTE)
    assert world.dispatcher.ready_depth("q") == 3
    await world.write(UpdateJob(jobs[2].id, 0, Change(priority=9)))
    assert world.dispatcher.ready_depth("q") == 3
    (grant,) = await world.claim()
    assert grant.execution.job is jobs[2]


async def test_active_lease_keeps_its_timeout_after_a_job_update(world):
    job = await minutely(world, "allow", timeout_ms=20 * SECOND, retry=ONCE)
    await world.pass_ms(MINUTE)
    (grant,) = await world.claim(lease_ms=15 * SECOND)
    await world.write(UpdateJob(job.id, 0, Change(timeout_ms=5 * SECOND)))
    await change_leader(world, 100)
    for _ in range(3):
        await world.pass_ms(4 * SECOND)
        assert world.heartbeat(grant).verdict == "extended"
    await world.pass_ms(20 * SECOND)
    assert world.heartbeat(grant).verdict in ("lost", "finished")


async def test_occurrence_held_for_catch_up_is_released_when_the_clock_steps_back(
    world, monkeypatch
):
    """A clock that was ahead held it back; by the correct clock it needs no catch-up."""
    job = await minutely(world, "allow")
    nominal_ms = job.planned_ms
    await world.lose_leadership()
    world.wall_offset_ms += MINUTE + 30 * SECOND
    monkeypatch.setattr(type(world.state), "catch_up_budget", lambda *_: 0)
    world.dispatcher = world._new_dispatcher()
    world.dispatcher.start(2)
    await world.settle()
    assert world.dispatcher.ready_depth("q") == 0
    world.wall_offset_ms -= 25 * SECOND
    monkeypatch.undo()
    await world.pass_ms(SECOND)
    assert world.dispatcher.ready_depth("q") == 1
    (grant,) = await world.claim(n=10)
    assert grant.execution.nominal_ms == nominal_ms


def set_back_before_the_step(world, monkeypatch, ms):
    """Set the clock back after the next advance is planned, before its entry is built."""
    propose = world.commit.propose

    def propose_late(op, **rest):
        verdict = propose(op, **rest)
        if type(op) is AdvanceTimetables:
            monkeypatch.undo()
            world.wall_offset_ms -= ms
        return verdict

    monkeypatch.setattr(world.commit, "propose", propose_late)


@pytest.mark.parametrize("overlap", ["skip", "cancel_running"])
async def test_overlap_policy_applies_even_if_the_clock_steps_back_during_planning(
    world, monkeypatch, overlap
):
    """The policy applies only in that advance; at an earlier log time nothing would be due."""
    job = await minutely(world, overlap)
    nominal_ms = job.planned_ms
    await world.write(TriggerJob(job.id))
    (held,) = await world.claim(lease_ms=200_000)
    set_back_before_the_step(world, monkeypatch, 8 * SECOND)
    await world.pass_ms(MINUTE)
    occurrence = world.execution((job.id, nominal_ms))
    assert job.planned_ms == nominal_ms + MINUTE
    assert held.execution.cancel_requested == (overlap == "cancel_running")
    await world.succeed(held)
    granted = [grant.execution for grant in await world.claim(n=10)]
    assert granted == ([] if overlap == "skip" else [occurrence])
    assert occurrence.reason == ("skipped:overlap" if overlap == "skip" else "")


async def test_backfill_does_not_overtake_a_due_occurrence_after_a_clock_step_back(
    world, monkeypatch
):
    """Otherwise it would be active when the occurrence comes due, which would be skipped."""
    job = await minutely(world, "skip")
    nominal_ms = job.planned_ms
    past_ms = nominal_ms - 2 * MINUTE
    set_back_before_the_step(world, monkeypatch, 8 * SECOND)
    await world.pass_ms(MINUTE)
    await world.write(BackfillJob(job.id, 1, [past_ms]))
    ran = []
    for _ in range(2):
        (grant,) = await world.claim(n=10)
        ran.append(grant.execution.nominal_ms)
        await world.succeed(grant)
    assert ran == [nominal_ms, past_ms]


async def test_occurrence_blocked_by_overlap_is_not_in_the_ready_queue(world):
    await minutely(world, "buffer_one")
    await world.pass_ms(MINUTE)
    (first,) = await world.claim(lease_ms=200_000)
    await world.pass_ms(MINUTE)
    assert world.dispatcher.ready_depth("q") == 0
    await change_leader(world)
    assert world.dispatcher.ready_depth("q") == 0
    await world.succeed(first)
    assert world.dispatcher.ready_depth("q") == 1


@pytest.mark.parametrize("end", ["failure", "release", "expiry"])
async def test_replayed_dead_letter_runs_once_the_active_occurrence_gives_up_its_lease(world, end):
    """The replayed dead letter waits for a leased run whose retry is due later than itself."""
    retry = RetryPolicy(max_attempts=2, initial_ms=10 * SECOND, jitter_pct=0)
    job = await minutely(world, "skip", retry=retry)
    await world.pass_ms(MINUTE)
    (dead,) = await world.claim()
    await world.fail(dead, non_retryable=True)
    await world.pass_ms(MINUTE)
    (held,) = await world.claim(lease_ms=10 * SECOND)
    await world.write(Replay([(job.id, dead.execution.nominal_ms, 0)]))
    await world.pass_ms(SECOND)
    assert await world.claim() == []
    if end == "failure":
        await world.fail(held)
    elif end == "release":
        await world.release(held)
    else:
        await world.pass_ms(10 * SECOND)
    (replayed,) = await world.claim()
    assert replayed.execution is dead.execution
    await world.succeed(replayed)
    await world.pass_ms(15 * SECOND)
    (again,) = await world.claim()
    assert again.execution is held.execution
