"""The work of a run's end grows neither with its schedule's line nor with other days' waits."""

import pytest

from support.workflows.durable_driver import DurableDriver, identity
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Every, Timetable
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


def schedule(driver, jitter_ms=0, **fields):
    timetable = Timetable((Every(HOUR_MS, 0),), overlap="buffer_all", jitter_ms=jitter_ms)
    return driver.submit(timetable=timetable, first_ms=driver.now_ms + HOUR_MS, **fields).job


def backfill(driver, job, hours, **options):
    times = [hour * HOUR_MS for hour in hours]
    result = driver.apply(op.BackfillJob(job.id, job.version, times, **options))
    return [job.executions[nominal_ms] for nominal_ms in result.created]


def wait_for_time(driver, waiter, run, name="day", **fields):
    awaited = Awaited(*identity(run), (run.job.queue,))
    time = AwaitedTime("", run.nominal_ms, "")
    driver.write(waiter, name, CheckpointKind.CALL, awaited=awaited, awaited_time=time, **fields)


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
