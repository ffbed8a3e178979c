"""The state machine's rules for deadlines, and for pausing one execution."""

import pytest

from support.workflows.durable_driver import identity
from timeball.cluster.state.model.events import OVERDUE
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Debounce, Every, Options, Timetable
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.settings import Budget

LIMITED = Options(deadline_ms=5_000)
CLEANS = Options(deadline_ms=5_000, cleanup_timeout_ms=60_000)


def enforce(driver, run, after_ms):
    driver.now_ms += after_ms
    return driver.apply(op.CancelOverdue([identity(run)])) == [1]


def left_ms(driver, run):
    return driver.machine.deadlines.times[run] - driver.machine.log_time_ms


def pause(driver, run, paused=True):
    return driver.apply(op.SetPaused(*identity(run), paused)).status


def test_job_is_not_cancelled_before_its_deadline(driver):
    run = driver.submit(options=LIMITED, delay_ms=10_000)
    assert (left_ms(driver, run), run.table) == (15_000, None)
    assert not enforce(driver, run, 14_000)
    assert enforce(driver, run, 1_000)
    assert (run.state, run.reason) == (ExecutionState.CANCELLED, "deadline_exceeded")


def test_no_attempt_starts_after_the_deadline(driver):
    run = driver.submit(options=LIMITED)
    driver.now_ms += 5_000
    assert not driver.can_claim(run)
    assert run.state is ExecutionState.CANCELLED
    counted = driver.machine._store.events.transitions
    assert [state for _, _, state in counted] == [OVERDUE], "metrics tell it from a cancellation"


def test_deadline_of_a_job_for_a_past_time_counts_from_its_creation(driver):
    run = driver.submit(options=LIMITED, first_ms=1)
    assert left_ms(driver, run) == 5_000


def test_rescheduling_and_debouncing_move_the_deadline(driver):
    run = driver.submit(options=LIMITED, delay_ms=1_000)
    driver.apply(op.UpdateJob(run.job.id, 0, op.Change(delay_ms=60_000)))
    assert left_ms(driver, run) == 65_000
    for _ in range(2):
        driver.now_ms += 500
        run = driver.submit(options=Options(debounce=Debounce(b"d", 9_000), deadline_ms=5_000))
        assert left_ms(driver, run) == 14_000


def test_restart_keeps_the_deadline_and_a_replay_starts_it_again(driver):
    run = driver.submit(options=LIMITED)
    at_ms = driver.machine.deadlines.times[run]
    driver.now_ms += 1_000
    driver.suspend(run, restart=b"\x01")
    assert driver.machine.deadlines.times[run] == at_ms
    driver.fail(run)
    assert not enforce(driver, run, 60_000)
    driver.replay(run)
    assert left_ms(driver, run) == 5_000


def test_success_that_comes_before_the_worker_stops_has_no_reason(driver):
    run = driver.submit(options=LIMITED)
    driver.lease(run)
    assert enforce(driver, run, 5_000)
    driver.complete(run)
    assert (run.state, run.reason) == (ExecutionState.SUCCEEDED, "")


def test_failed_cleanup_keeps_the_deadline_as_the_reason(driver):
    run = driver.submit(options=CLEANS)
    driver.receive(run, "approval")
    driver.suspend(run, "approval")
    assert enforce(driver, run, 5_000)
    driver.check()
    driver.fail(run)
    assert (run.state, run.reason) == (ExecutionState.CANCELLED, "deadline_exceeded")
    assert "its clean-up failed" in run.table.warnings[0]


def test_deadline_does_not_change_an_earlier_cancellation(driver):
    run = driver.submit(options=LIMITED)
    driver.lease(run)
    driver.apply(op.CancelJobs([run.job.id]))
    assert not enforce(driver, run, 5_000)


def test_missed_deadline_is_a_failure_of_its_schedule(driver):
    timetable = Timetable((Every(60_000, 0),), pause_on_failure=True)
    run = driver.submit(options=LIMITED, timetable=timetable)
    assert enforce(driver, run, 5_000)
    recurrence = run.job.recurrence
    assert (recurrence.failures, recurrence.pause_reason, recurrence.ended) == (1, "failure", False)


@pytest.mark.parametrize("delay_ms", [0, 7_000])
def test_repair_of_log_time_starts_the_deadline_again(driver, delay_ms):
    present_ms = driver.now_ms
    driver.now_ms += 86_400_000
    run = driver.submit(options=LIMITED, delay_ms=delay_ms)
    driver.now_ms = present_ms
    driver.apply(op.RewindLogTime(present_ms))
    assert left_ms(driver, run) == 5_000 + delay_ms


def test_paused_execution_gets_no_lease_even_if_a_message_wakes_it(driver):
    run = driver.submit()
    driver.receive(run, "approval")
    driver.suspend(run, "approval")
    assert pause(driver, run) is ChangeStatus.CHANGED
    assert pause(driver, run) is ChangeStatus.UNCHANGED
    driver.send(run, "yes")
    driver.check()
    assert not driver.can_claim(run)
    pause(driver, run, False)
    assert driver.can_claim(run)


def test_cancellation_ends_a_pause_so_that_the_cleanup_runs(driver):
    run = driver.submit(options=CLEANS)
    driver.write(run, "reserved")
    pause(driver, run)
    driver.suspend(run)
    driver.apply(op.CancelJobs([run.job.id]))
    assert pause(driver, run) is ChangeStatus.ENDED
    assert driver.can_claim(run)


def test_dead_letter_is_not_paused_after_its_replay(driver):
    run = driver.submit()
    driver.lease(run)
    pause(driver, run)
    driver.fail(run)
    driver.replay(run)
    assert driver.can_claim(run)


def test_pause_needs_room_in_the_budget(driver):
    run = driver.submit()
    driver.apply(op.SetBudget(Budget(1)))
    assert pause(driver, run) is ChangeStatus.NO_MEMORY
