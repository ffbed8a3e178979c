"""Repeats, and a backfill's own line, in the state machine."""

import pytest

from support.workflows.durable_driver import DurableDriver, identity
from timeball.cluster.state.model import backfills, timetables
from timeball.cluster.state.model.latest_runs import latest_run
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.model.run_facts import time_of
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Every, Options, Timetable
from timeball.cluster.state.schema.durable import Awaited, CheckpointKind, CheckpointStatus
from timeball.cluster.state.schema.feature_levels import REPEATS
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.settings import QueueChange

HOUR_MS = 3_600_000
TIMES = [HOUR_MS, 2 * HOUR_MS, 3 * HOUR_MS]


def schedule(driver, **fields):
    timetable = Timetable((Every(HOUR_MS, 0),), overlap="skip")
    return driver.submit(timetable=timetable, first_ms=driver.now_ms + HOUR_MS, **fields).job


def backfill(driver, job, times=TIMES, **options):
    result = driver.apply(op.BackfillJob(job.id, job.version, times, **options))
    return [job.executions[nominal_ms] for nominal_ms in result.created]


def come_due(driver, job):
    due, next_ms = job.executions[job.planned_ms], job.planned_ms + HOUR_MS
    driver.now_ms = job.planned_ms
    step = op.Advance(job.id, job.version, job.planned_ms, [next_ms], next_ms)
    driver.apply(op.AdvanceTimetables([step]))
    return due


def wait_for(driver, run, other):
    awaited = Awaited(*identity(other), (other.job.queue,))
    driver.write(run, "wait", CheckpointKind.CALL, awaited=awaited)
    driver.suspend(run, "wait")
    return run.table.checkpoints["wait"].status


@pytest.fixture
def driver():
    driver = DurableDriver()
    yield driver
    driver.check()


def test_repeat_is_refused_an_id_that_a_trigger_has_taken(driver):
    job = schedule(driver)
    taken_ms = driver.apply(op.TriggerJob(job.id)).nominal_ms
    repeat = op.BackfillJob(job.id, job.version, [], [(HOUR_MS, taken_ms)])
    assert driver.apply(repeat).status is ChangeStatus.OTHER_VERSION


def test_time_that_a_replay_has_made_active_gets_no_repeat(driver):
    job = schedule(driver)
    (run,) = backfill(driver, job, [HOUR_MS])
    driver.fail(run)
    driver.replay(run)
    assert backfill(driver, job, [], repeats=[(HOUR_MS, driver.now_ms)]) == []


def test_latest_run_is_the_one_that_has_ended_last(driver):
    job = schedule(driver)
    (run,) = backfill(driver, job, [HOUR_MS])
    driver.fail(run)
    (repeat,) = backfill(driver, job, [], repeats=[(HOUR_MS, driver.now_ms)])
    assert time_of(repeat) == HOUR_MS
    assert latest_run(job, HOUR_MS) == (repeat.nominal_ms, ExecutionState.SCHEDULED)
    driver.fail(repeat)
    assert latest_run(job, HOUR_MS) == (repeat.nominal_ms, ExecutionState.DEAD)
    driver.replay(run)
    driver.complete(run)
    assert latest_run(job, HOUR_MS) == (HOUR_MS, ExecutionState.SUCCEEDED)


def test_schedule_remembers_a_bounded_number_of_times_that_have_left_memory(driver, monkeypatch):
    if not backfills.__file__.endswith(".py"):
        pytest.skip("compiled code has the constant built in")
    monkeypatch.setattr(backfills, "BACKFILLED_TIMES_KEPT", 2)
    job = schedule(driver)
    dead, *others = backfill(driver, job)
    driver.fail(dead)
    for run in others:
        driver.complete(run)
    driver.configure(keep_finished=0)
    assert [latest_run(job, time_ms) is not None for time_ms in TIMES] == [True, False, True]


def test_backfill_without_at_once_joins_one_in_progress_but_not_one_that_has_ended(driver):
    job = schedule(driver)
    runs = backfill(driver, job, TIMES[:1], at_once=2) + backfill(driver, job, TIMES[1:])
    assert [driver.can_claim(run) for run in runs] == [True, True, False]
    for run in runs:
        driver.complete(run)
    later = backfill(driver, job, [4 * HOUR_MS, 5 * HOUR_MS])
    assert [driver.can_claim(run) for run in later] == [True, False]


def test_waiting_run_does_not_sort_a_full_line(driver, monkeypatch):
    first, second, third = backfill(driver, schedule(driver), at_once=2)
    driver.lease(first)
    driver.lease(second)
    with monkeypatch.context() as patch:
        patch.delattr(timetables, "leading_backfills")
        assert timetables.waits(third, REPEATS)


def test_own_line_is_deadlocked_only_if_all_its_places_wait_for_a_later_run(driver):
    first, second, third = backfill(driver, schedule(driver), at_once=2)
    assert wait_for(driver, first, third) is CheckpointStatus.PENDING
    assert wait_for(driver, second, third) is CheckpointStatus.FAILED


def test_deadline_counts_from_a_runs_turn_in_its_own_line(driver):
    job = schedule(driver, options=Options(deadline_ms=5_000))
    first, second, _ = backfill(driver, job, at_once=1)
    driver.lease(first)
    driver.now_ms += 4_000
    driver.complete(first)
    for after_ms, cancelled in ((4_000, 0), (1_000, 1)):
        driver.now_ms += after_ms
        assert driver.apply(op.CancelOverdue([identity(second)])) == [cancelled]


def test_queue_that_a_backfill_has_filled_skips_no_scheduled_run(driver):
    job = schedule(driver)
    backfill(driver, job, [number * 1_000 for number in range(1, 120)])
    driver.apply(op.ConfigureQueue(job.queue, -1, QueueChange(max_pending=100)))
    assert driver.can_claim(come_due(driver, job))


def test_due_run_passes_a_waiting_backfill_when_the_level_rises():
    driver = DurableDriver(level=REPEATS - 1)
    timetable = Timetable((Every(HOUR_MS, 0),), overlap="buffer_one")
    job = driver.submit(timetable=timetable, first_ms=driver.now_ms + HOUR_MS).job
    backfill(driver, job)
    due = come_due(driver, job)
    assert not driver.can_claim(due)
    entry = op.encode_entry(driver.now_ms, [op.RaiseLevel(REPEATS - 1, REPEATS)])
    assert due in driver.machine.apply(driver.machine.applied_index + 1, entry).touched
