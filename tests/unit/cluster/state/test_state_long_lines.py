"""The work of a run's end grows neither with its schedule's line nor with other days' waits."""

from random import Random

import pytest

from support.sim.checks.sizes import long_line_adds_up
from support.workflows.durable_driver import DurableDriver, identity
from timeball.cluster.state.apply import overlap
from timeball.cluster.state.model import timetables
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Every, Options, Timetable
from timeball.cluster.state.schema.durable import (
    Awaited,
    AwaitedTime,
    CheckpointKind,
    CheckpointStatus,
)

HOUR_MS = 3_600_000


@pytest.fixture
def driver():
    driver = DurableDriver()
    yield driver
    driver.check()


def counted(monkeypatch, module, name):
    if not module.__file__.endswith(".py"):
        pytest.skip("compiled code calls the function directly")
    calls, function = [], getattr(module, name)
    monkeypatch.setattr(module, name, lambda *args: calls.append(args) or function(*args))
    return calls


def schedule(driver, jitter_ms=0, **fields):
    timetable = Timetable((Every(HOUR_MS, 0),), overlap="buffer_all", jitter_ms=jitter_ms)
    return driver.submit(timetable=timetable, first_ms=driver.now_ms + HOUR_MS, **fields).job


def advance(driver, job):
    driver.now_ms = max(driver.now_ms, job.planned_ms)
    next_ms = job.planned_ms + HOUR_MS
    step = op.Advance(job.id, job.version, job.planned_ms, [next_ms], next_ms)
    driver.apply(op.AdvanceTimetables([step]))


def backfill(driver, job, hours, **options):
    times = [hour * HOUR_MS for hour in hours]
    result = driver.apply(op.BackfillJob(job.id, job.version, times, **options))
    return [job.executions[nominal_ms] for nominal_ms in result.created]


def wait_for_time(driver, waiter, run, name="day", **fields):
    awaited = Awaited(*identity(run), (run.job.queue,))
    time = AwaitedTime("", run.nominal_ms, "")
    driver.write(waiter, name, CheckpointKind.CALL, awaited=awaited, awaited_time=time, **fields)


@pytest.mark.parametrize("has_backfill", [False, True])
def test_run_is_compared_with_few_others_of_a_long_line(driver, monkeypatch, has_backfill):
    job = schedule(driver)
    backfill(driver, job, range(1, 1 + 3 * has_backfill))
    runs = [job.executions[driver.apply(op.TriggerJob(job.id)).nominal_ms] for _ in range(200)]
    places = counted(monkeypatch, timetables, "place_in_line")
    driver.now_ms += 1_000
    for run in runs:
        driver.complete(run)
    assert {run.state for run in runs} == {ExecutionState.SUCCEEDED}
    assert len(places) < 20 * len(runs)


def test_step_of_a_catch_up_does_not_search_the_line_for_expired_runs(driver, monkeypatch):
    job = schedule(driver)
    driver.now_ms += 200 * HOUR_MS
    checks = counted(monkeypatch, overlap, "expires_by")
    for _ in range(100):
        next_ms = job.planned_ms + HOUR_MS
        step = op.Advance(job.id, job.version, job.planned_ms, [next_ms], next_ms, caught_up=1)
        driver.apply(op.AdvanceTimetables([step]))
    assert len(job.recurrence.live) > 100
    assert job.recurrence.caught_up_ms
    assert len(checks) < 200


@pytest.mark.parametrize("seed", range(8))
def test_front_of_a_long_line_gives_the_order_of_the_whole_line(driver, seed):
    random = Random(seed)
    options = Options("key", hold_key=True, deadline_ms=30 * HOUR_MS) if seed % 2 else None
    job = schedule(driver, jitter_ms=20 * HOUR_MS if seed % 4 > 1 else 0, options=options)
    recurrence, level = job.recurrence, driver.machine.level
    long_steps = 0
    for step in range(200):
        driver.now_ms += 10
        first = timetables.first_in_line(job, level)
        some = random.choice(list(recurrence.live.values()) or [None])
        dead = [x for x in job.executions.values() if x.state is ExecutionState.DEAD]
        can_run = first is not None and first.due_ms <= driver.now_ms
        match random.randrange(12):
            case 0 if can_run and driver.can_claim(first):
                driver.complete(first)
            case 1 if can_run and driver.can_claim(first):
                driver.fail(first, final=random.random() < 0.5)
            case 2 if dead:
                driver.replay(random.choice(dead))
            case 3 | 4 if some is not None:
                kind = random.choice(["cancel", "run_now", "run_now"])
                driver.apply(op.ActOnExecution(*identity(some), kind))
            case 5 if seed > 3:
                backfill(driver, job, [step + 1], at_once=random.choice([0, 0, 2]))
            case 6:
                driver.now_ms = driver.machine.log_time_ms - 50
                driver.apply(op.RewindLogTime(driver.now_ms))
            case 7 | 8:
                advance(driver, job)
            case _:
                driver.apply(op.TriggerJob(job.id))
        whole = timetables.runs_in_line(recurrence, level)
        line = sorted(whole, key=lambda run: timetables.place_in_line(run, level))
        assert [timetables.first_in_line(job, level)] == (line[:1] or [None])
        assert [run for run in line if not timetables.waits(run, level)] == line[:1]
        assert long_line_adds_up(recurrence)
        long_steps += len(line) > 8
    assert long_steps > 100


@pytest.mark.parametrize("waiters", [1, 100])
def test_end_of_a_run_visits_no_wait_for_another_time(driver, monkeypatch, waiters):
    runs = backfill(driver, schedule(driver), range(1, 101))
    waiting = [driver.submit() for _ in range(waiters)] * (len(runs) // waiters)
    for waiter, run in zip(waiting, runs, strict=True):
        wait_for_time(driver, waiter, run, str(run.nominal_ms))
    visits = []
    for waiter in set(waiting):
        waiter.table.checkpoints = Noting(waiter.table.checkpoints, visits)
    for waiter, run in zip(waiting, runs, strict=True):
        assert str(run.nominal_ms) in waiter.table.awaited
        driver.complete(run)
        assert waiter.table.checkpoints[str(run.nominal_ms)].status is CheckpointStatus.DONE
    assert len(visits) < 10 * len(runs)
    assert not driver.machine.waiter_count(runs[0].job.id)


class Noting(dict):
    def __init__(self, items, visits):
        super().__init__(items)
        self.visits = visits

    def __getitem__(self, name):
        self.visits.append(name)
        return super().__getitem__(name)
