"""Children, cancellation, replays, and what a suspended execution means for other features."""

import sys

import pytest

from support.workflows.durable_driver import DurableDriver, identity
from timeball.cluster.state.apply.durable import overdraft
from timeball.cluster.state.apply.durable_operations import children
from timeball.cluster.state.features.bulk import obstacles
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import bulk, durable
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import (
    Debounce,
    Every,
    Options,
    RetryPolicy,
    Timetable,
)
from timeball.cluster.state.schema.durable import CheckpointStatus, WriteStatus
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult, TriggerStatus
from timeball.cluster.state.schema.settings import Budget, QueueChange

PENDING, DONE, TIMED_OUT, FAILED = CheckpointStatus
CANCELLED = ExecutionState.CANCELLED
DAY_MS = 86_400_000


def waiting_parent(driver, parent=None, **child_fields):
    parent = parent or driver.submit()
    child = driver.call(parent, "a", **child_fields)
    driver.suspend(parent, "a")
    return parent, child


def recurring(driver, overlap):
    timetable = Timetable((Every(30 * DAY_MS, driver.now_ms),), overlap=overlap)
    return driver.submit(timetable=timetable, first_ms=driver.now_ms)


def run_bulk(driver, kind, *runs, to_queue=""):
    action = driver.apply(op.StartBulk(bulk.BulkRequest(kind, "{}", "all", to_queue)))
    driver.apply(op.StepBulk(action, 0, None, [identity(run) for run in runs]))
    return driver.machine.bulk_actions.get(action)


def test_child_is_created_once_and_its_result_wakes_the_parent_and_outlives_it(driver):
    driver.configure(keep_finished=0)
    parent = driver.submit()
    child = driver.call(parent, "a")
    assert driver.call(parent, "a") is child
    driver.suspend(parent, "a")
    driver.complete(child, b"\x2a")
    assert driver.machine.job(child.job.id) is None
    assert (parent.suspended, parent.due_ms) == (False, driver.now_ms)
    assert driver.try_call(parent, "a").checkpoint.value == b"\x2a"
    assert driver.machine.counters.created == 2


@pytest.mark.parametrize("error_type", ["Boom", "ChildCancelled", "ChildExpired"])
def test_child_that_does_not_succeed_fails_the_call(driver, error_type):
    parent, child = waiting_parent(driver, options=Options(expires_after_ms=50))
    if error_type == "Boom":
        driver.fail(child, final=False)
        assert parent.suspended
        driver.fail(child)
    elif error_type == "ChildCancelled":
        driver.apply(op.CancelJobs([child.job.id]))
    else:
        driver.now_ms += 50
        driver.apply(op.SkipExpired([identity(child)]))
    call = parent.table.checkpoints["a"]
    assert (call.status, call.error.error_type, parent.suspended) == (FAILED, error_type, False)


def test_child_that_expires_before_it_is_due_fails_the_call_at_once(driver):
    written = driver.try_call(driver.submit(), "a", options=Options(expires_ms=1))
    assert written.checkpoint.error.error_type == durable.CHILD_EXPIRED


def test_rescheduled_child_still_settles_its_call(driver):
    parent, child = waiting_parent(driver, delay_ms=DAY_MS)
    driver.apply(op.UpdateJob(child.job.id, 0, op.Change(delay_ms=0)))
    driver.complete(child)
    call = parent.table.checkpoints["a"]
    assert (call.status, call.child) == (DONE, identity(child))


def test_result_that_does_not_fit_the_parents_table_fails_the_call(driver):
    parent, large = driver.submit(), bytes(durable.MAX_VALUE_BYTES)
    for number in range(15):
        driver.write(parent, f"v{number}", value=large)
    driver.complete(waiting_parent(driver, parent)[1], large)
    assert parent.table.checkpoints["a"].error.error_type == durable.CHILD_RESULT_TOO_LARGE


@pytest.mark.parametrize("path", ["job", "bulk", "workflow", "overlap"])
def test_cancelling_a_suspended_parent_cancels_its_descendants(driver, path):
    if path == "workflow":
        driver.create("step")
        parent = driver.execution("step")
    else:
        parent = recurring(driver, "cancel_running")
    _, child = waiting_parent(driver, parent)
    _, grandchild = waiting_parent(driver, child)
    driver.lease(grandchild)
    if path == "job":
        driver.apply(op.CancelJobs([parent.job.id]))
    elif path == "bulk":
        run_bulk(driver, bulk.CANCEL, parent)
    elif path == "workflow":
        assert driver.states() == {"step": "scheduled"}
        driver.cancel()
    else:
        driver.now_ms += 1
        driver.apply(op.TriggerJob(parent.job.id))
    assert (parent.state, child.state, grandchild.cancel_requested) == (CANCELLED, CANCELLED, True)
    driver.suspend(grandchild, delay_ms=DAY_MS)
    assert grandchild.state is CANCELLED
    assert driver.machine.durable.suspended == 0


def test_cancelling_a_running_parent_cancels_its_children_also_later_ones(driver):
    parent = driver.submit()
    first = driver.call(parent, "a")
    driver.apply(op.CancelJobs([parent.job.id]))
    assert first.state is CANCELLED
    second = driver.call(parent, "b")
    driver.complete(parent)
    assert second.state is CANCELLED


@pytest.mark.slow
def test_deep_tree_is_cancelled_in_steps_that_survive_a_snapshot(driver, monkeypatch):
    monkeypatch.setattr(children, "CANCELS_PER_ENTRY", 400)
    root = last = driver.submit()
    for _ in range(sys.getrecursionlimit()):
        last = waiting_parent(driver, last)[1]
    driver.apply(op.CancelJobs([root.job.id]))
    assert driver.machine.counters.cancelled == 401
    driver.reload()
    while driver.machine.durable.abandoned:
        driver.apply(op.ContinueWorkflows())
    assert len(driver.machine.pending) == 0


def test_children_of_a_dead_parent_go_on_and_its_replay_has_their_results(driver):
    parent = driver.submit()
    child = driver.call(parent, "a")
    driver.fail(parent)
    driver.complete(child, b"\x2a")
    driver.check()
    driver.replay(parent)
    assert driver.try_call(parent, "a").checkpoint.value == b"\x2a"


def test_replay_resumes_and_retries_only_the_failures_that_were_not_handled(driver):
    run = driver.submit()
    driver.receive(run, "handled", timeout_ms=0)
    driver.write(run, "reminded")
    driver.receive(run, "fatal", timeout_ms=0)
    driver.fail(run)
    driver.replay(run)
    statuses = {name: one.status for name, one in run.table.checkpoints.items()}
    assert (statuses, run.table.generation) == ({"handled": TIMED_OUT, "reminded": DONE}, 0)


@pytest.mark.parametrize("count", [1, 3])
def test_replay_resumes_dead_children_instead_of_creating_them_again(driver, count):
    parent, child = waiting_parent(driver)
    _, grandchild = waiting_parent(driver, child)
    for run in (grandchild, child, parent):
        driver.fail(run)
    assert driver.replay(*[parent, child, grandchild][:count]) == [ItemResult.ACCEPTED] * count
    assert (driver.call(parent, "a"), driver.call(child, "a")) == (child, grandchild)
    driver.complete(grandchild)
    driver.complete(child, b"\x2a")
    assert parent.table.checkpoints["a"].value == b"\x2a"


def test_replay_creates_a_new_child_for_one_that_was_purged(driver):
    parent, child = waiting_parent(driver)
    driver.fail(child)
    driver.fail(parent)
    driver.apply(op.PurgeDead([(*identity(child), 0)]))
    driver.replay(parent)
    assert driver.try_call(parent, "a").status is WriteStatus.STORED


def test_replay_of_a_child_alone_does_not_change_the_stored_failure(driver):
    parent, child = waiting_parent(driver)
    driver.fail(child)
    driver.replay(child)
    driver.complete(child)
    assert parent.table.checkpoints["a"].status is FAILED


def test_replay_from_a_checkpoint_returns_its_messages_and_cancels_its_children(driver):
    run = driver.submit()
    for number in "123":
        driver.send(run, number)
    driver.receive(run, "kept")
    driver.receive(run, "again")
    child = driver.call(run, "later")
    driver.fail(run)
    assert driver.replay(run, from_checkpoint="typo") == [ItemResult.UNKNOWN_CHECKPOINT]
    assert driver.replay(run, from_checkpoint="again") == [ItemResult.ACCEPTED]
    assert (list(run.table.checkpoints), run.table.generation) == (["kept"], 1)
    assert [one.id for one in run.table.messages] == ["2", "3"]
    assert child.state is CANCELLED


def test_retry_of_a_workflow_resumes_its_dead_step(driver):
    driver.create("step")
    driver.write(driver.execution("step"), "a", value=b"\x01")
    driver.kill("step")
    driver.retry()
    assert driver.write(driver.execution("step"), "a").checkpoint.value == b"\x01"


def test_suspended_execution_frees_concurrency_limits_so_its_child_can_run(driver):
    driver.apply(op.ConfigureQueue("q", -1, QueueChange("", 1, 1)))
    parent = driver.submit(options=Options("tenant"))
    child = driver.call(parent, "a", options=Options("tenant"))
    assert not driver.can_claim(child)
    driver.suspend(parent, "a")
    assert driver.can_claim(child)


def test_suspended_occurrence_keeps_the_overlap_slot(driver):
    dead = recurring(driver, "skip")
    driver.fail(dead)
    driver.now_ms += 1
    run = driver.machine.execution(dead.job.id, driver.apply(op.TriggerJob(dead.job.id)).nominal_ms)
    driver.suspend(run, delay_ms=DAY_MS)
    driver.now_ms += 1
    assert driver.apply(op.TriggerJob(run.job.id)).status is TriggerStatus.SKIPPED
    driver.replay(dead)
    assert not driver.can_claim(dead)


def test_pausing_or_editing_a_schedule_leaves_its_suspended_run_as_it_is(driver):
    run = recurring(driver, "allow")
    driver.suspend(run, delay_ms=DAY_MS)
    timetable = Timetable((Every(DAY_MS, driver.now_ms),))
    change = op.Change(b"\x01", timetable=timetable, expires_after_ms=5)
    driver.apply(op.UpdateJob(run.job.id, 0, change), op.PauseJob(run.job.id))
    assert (run.suspended, run.due_ms) == (True, driver.now_ms + DAY_MS)
    assert run.job.recurrence.begun[run.nominal_ms].payload == b"\xc0"


def test_suspended_job_does_not_expire_and_cannot_be_rescheduled(driver):
    run = driver.submit(options=Options(expires_after_ms=1_000))
    driver.suspend(run, delay_ms=DAY_MS)
    changed = driver.apply(op.UpdateJob(run.job.id, 0, op.Change(delay_ms=0)))
    assert changed.status is ChangeStatus.BEGUN
    driver.now_ms += DAY_MS
    assert driver.can_claim(run)


def test_debounced_job_waits_for_the_suspended_one_with_its_key(driver):
    options = Options(debounce=Debounce(b"key", 10))
    first = driver.submit(options=options)
    driver.now_ms += 10
    driver.suspend(first, delay_ms=DAY_MS)
    second = driver.submit(options=options)
    driver.now_ms += 10
    assert second is not first
    assert not driver.can_claim(second)


def test_bulk_actions_move_a_suspended_job_and_end_a_snooze_but_no_sleep(driver):
    sleeper, snoozer = driver.submit(), driver.submit()
    driver.sleep(sleeper, "nap", DAY_MS)
    driver.suspend(sleeper, "nap")
    driver.suspend(snoozer, delay_ms=DAY_MS)
    run_bulk(driver, bulk.MOVE, sleeper, to_queue="other")
    action = run_bulk(driver, bulk.RUN_NOW, sleeper, snoozer)
    assert dict(action.left_alone) == {obstacles.SUSPENDED: 1}
    assert (sleeper.due_ms, snoozer.due_ms) == (driver.now_ms + DAY_MS, driver.now_ms)
    assert [driver.machine.queues[name].suspended for name in ("q", "other")] == [0, 1]


@pytest.mark.parametrize("change", [QueueChange(max_pending=1), QueueChange("draining")])
def test_parent_in_a_full_or_draining_queue_can_always_call_one_child(driver, change):
    parent = driver.submit()
    driver.submit()
    driver.apply(op.ConfigureQueue("q", -1, change))
    child = driver.call(parent, "a")
    if change.max_pending > 0:
        refused = driver.try_call(parent, "b")
        assert (refused.status, refused.refusal) == (WriteStatus.NO_ROOM, ChangeStatus.OVER_QUOTA)
    driver.complete(child)
    assert driver.try_call(parent, "b").status is WriteStatus.STORED


def test_at_a_full_budget_executions_finish_one_at_a_time():
    driver, value = DurableDriver(keep_finished=0), bytes(10_000)
    runs = [driver.submit() for _ in range(3)]
    for run in runs:
        driver.write(run, "a", value=value)
    driver.apply(op.SetBudget(Budget(driver.machine.memory.used - 25_000)))
    assert driver.send(runs[0], "1").refusal is ChangeStatus.NO_MEMORY
    created = driver.apply(op.CreateJobs("", [op.NewJob("q", b"")])).jobs[0]
    assert created.status is CreateStatus.NO_MEMORY
    while runs:
        statuses = [driver.write(run, "b", value=value).status for run in runs]
        assert statuses == [WriteStatus.STORED] + [WriteStatus.NO_ROOM] * (len(runs) - 1)
        driver.reload()
        runs = [driver.machine.execution(*identity(run)) for run in runs]
        driver.complete(runs.pop(0))


def test_overdraft_passes_to_the_child_of_its_holder_and_is_bounded(driver, monkeypatch):
    monkeypatch.setattr(overdraft, "OVERDRAFT_BYTES", 100_000)
    parent = driver.submit()
    driver.apply(op.SetBudget(Budget(driver.machine.memory.used)))
    _, child = waiting_parent(driver, parent)
    assert driver.write(child, "a", value=bytes(30_000)).status is WriteStatus.STORED
    assert driver.write(child, "b", value=bytes(90_000)).status is WriteStatus.NO_ROOM
    assert driver.complete(child, bytes(90_000)) is ItemResult.NO_ROOM
    assert child.attempts_used == 0
    assert driver.complete(child, bytes(9_000)) is ItemResult.ACCEPTED


def test_child_with_one_attempt_fails_rather_than_run_again_for_room(driver, monkeypatch):
    monkeypatch.setattr(overdraft, "OVERDRAFT_BYTES", 10_000)
    _, child = waiting_parent(driver, retry=RetryPolicy(max_attempts=1))
    driver.apply(op.SetBudget(Budget(driver.machine.memory.used)))
    assert driver.complete(child, bytes(90_000)) is ItemResult.RESULT_REFUSED
    assert child.state is ExecutionState.DEAD


def test_childs_error_that_is_cut_at_a_full_budget_is_marked():
    driver = DurableDriver()
    parent = driver.submit()
    child = driver.call(parent, "a")
    hold = driver.lease(child)
    driver.apply(op.SetBudget(Budget(1)))
    driver.apply(op.Fail([op.Failure(*hold, "Damaged", "x" * 500, 0, True)]))
    error = parent.table.checkpoints["a"].error
    assert (error.error_type, error.message) == ("Damaged", "x" * 97 + "…")
