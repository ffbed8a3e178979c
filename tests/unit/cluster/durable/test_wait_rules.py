"""What each kind of wait means for wake-ups, deadlines, expiry and the search for cycles."""

import msgspec
import pytest
from msgspec.structs import replace

from support.workflows.durable_driver import DurableDriver, identity
from support.workflows.state_driver import JOB, steps
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import durable
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.bulk import BulkRequest
from timeball.cluster.state.schema.definitions import (
    Debounce,
    Every,
    KeyRule,
    Options,
    StoredWorkflow,
    Timetable,
)
from timeball.cluster.state.schema.durable import Activity, CheckpointKind, CheckpointStatus
from timeball.cluster.state.schema.requests import CLOSE, AwaitedReply
from timeball.cluster.state.schema.results import ItemResult
from timeball.cluster.state.schema.settings import QueueChange
from timeball.cluster.state.schema.workflows import ALWAYS, StepDefinition

KEY = {"idempotency_key": "k", "key_rule": KeyRule(until_ended=True)}
LIMITED = Options(deadline_ms=5_000)
DEBOUNCED = Options(deadline_ms=5_000, debounce=Debounce(b"d", 100))
HOUR_MS = 3_600_000


def recipient(driver, message_id, **job):
    created = driver.apply(op.SendOrStart(replace(JOB, **KEY | job), "m", message_id, b"\x01", ""))
    return driver.machine.execution(created.job, created.nominal_ms)


def closed(driver):
    run = recipient(driver, "first")
    driver.receive(run, "first")
    driver.receive(run, "close", CLOSE)
    return run


def is_overdue(driver, run, after_ms=0):
    driver.now_ms += after_ms
    return driver.apply(op.CancelOverdue([identity(run)])) == [1]


def ask(driver, asker, asked, timeout_ms=-1):
    driver.send(asked, "a")
    driver.receive(asker, "wait", AwaitedReply(*identity(asked), "a").message, timeout_ms)


def wait_for(driver, waiter, other):
    awaited = durable.Awaited(*identity(other), (JOB.queue,))
    driver.write(waiter, "wait", CheckpointKind.CALL, awaited=awaited)


def status(run):
    return run.table.checkpoints["wait"].status


def debounced(driver):
    first = driver.submit(options=DEBOUNCED)
    driver.now_ms += 100
    driver.lease(first)
    return first, driver.submit(options=DEBOUNCED)


def backfilled(driver, count=2):
    timetable = Timetable((Every(HOUR_MS, 0),), overlap="skip")
    job = driver.submit(options=LIMITED, timetable=timetable, first_ms=driver.now_ms + HOUR_MS).job
    nominals = [HOUR_MS * (1 + number) for number in range(count)]
    driver.apply(op.BackfillJob(job.id, job.version, nominals))
    return [job.executions[nominal_ms] for nominal_ms in nominals]


def buffered(driver):
    timetable = Timetable((Every(1_000, 0),), overlap="buffer_one")
    first = driver.submit(options=LIMITED, timetable=timetable, first_ms=driver.now_ms)
    driver.lease(first)
    return first, advance(driver, first.job)


def advance(driver, job):
    driver.now_ms, next_ms = job.planned_ms, job.planned_ms + 1_000
    step = op.Advance(job.id, job.version, job.planned_ms, nominals=[next_ms], planned_ms=next_ms)
    driver.apply(op.AdvanceTimetables([step]))
    return job.executions[next_ms]


def behind_a_cancelled_holder(driver, **job):
    first = driver.submit(**KEY)
    driver.lease(first)
    driver.apply(op.CancelJobs([first.job.id]))
    second = recipient(driver, "a", **job)
    assert not driver.can_claim(second)
    driver.fail(first)
    return second


def test_successor_starts_after_a_holder_that_was_cancelled_before_any_checkpoint(driver):
    assert driver.can_claim(behind_a_cancelled_holder(driver))


def test_upgrade_starts_stranded_successors_and_ends_existing_cycles():
    driver = DurableDriver(level=15, keep_finished=0)
    stranded = behind_a_cancelled_holder(driver, options=Options(expires_after_ms=1_000))
    one, other = driver.submit(), driver.submit()
    for asker, asked in ((one, other), (other, one)):
        ask(driver, asker, asked)
        driver.suspend(asker, "wait")
    driver.now_ms += HOUR_MS
    assert not any(map(driver.can_claim, (stranded, one, other)))
    driver.reload()
    driver.apply(op.RaiseLevel(15, 16))
    assert list(map(driver.can_claim, (stranded, one, other))) == [True, True, False]
    driver.check()


@pytest.mark.parametrize("level", [15, 16])
@pytest.mark.parametrize("within_queue", [False, True])
def test_replayed_dead_letter_never_runs_beside_another_job_of_its_key(level, within_queue):
    driver = DurableDriver(level=level)
    first = closed(driver)
    rule = KeyRule(until_ended=True, within_queue=within_queue)
    second = recipient(driver, "second", key_rule=rule)
    driver.fail(first)
    driver.apply(op.RaiseLevel(15, 16))
    driver.check()
    assert driver.replay(first) == [ItemResult.KEY_TAKEN]
    driver.complete(second)
    assert driver.replay(first) == [ItemResult.ACCEPTED]
    driver.check()
    third = recipient(driver, "third")
    assert not driver.can_claim(third)
    driver.complete(first)
    assert driver.can_claim(third)


def test_replayed_predecessor_holds_its_key_against_an_enqueue(driver):
    first, second = closed(driver), recipient(driver, "second")
    driver.fail(first)
    driver.complete(second)
    driver.replay(first)
    assert driver.submit(**KEY) is first


@pytest.mark.parametrize("has_message", [False, True])
def test_job_whose_key_has_a_window_is_replayed_only_while_no_other_has_it(driver, has_message):
    first = driver.submit(idempotency_key="k")
    if has_message:
        recipient(driver, "first")
    driver.fail(first)
    second = recipient(driver, "second")
    assert driver.replay(first) == [ItemResult.KEY_TAKEN]
    driver.complete(second)
    assert driver.replay(first) == [ItemResult.ACCEPTED]
    assert recipient(driver, "third") is first


@pytest.mark.parametrize("late_ms", [999, 1_000])
@pytest.mark.parametrize("ahead_ms", [0, 10**10])
def test_expires_after_of_a_successor_counts_from_when_it_can_run(driver, late_ms, ahead_ms):
    first, present_ms = closed(driver), driver.now_ms
    driver.now_ms += ahead_ms
    second = recipient(driver, "second", options=Options(expires_after_ms=1_000))
    driver.apply(op.RewindLogTime(present_ms))
    driver.now_ms = present_ms + 60_000
    driver.complete(first)
    driver.reload()
    driver.now_ms += late_ms
    assert driver.can_claim(second) is (late_ms < 1_000)


@pytest.mark.parametrize("line", [debounced, backfilled, buffered])
@pytest.mark.parametrize("waited_ms", [3_000, 60_000])
def test_deadline_counts_from_the_end_of_the_run_ahead(driver, line, waited_ms):
    first, second = line(driver)
    driver.lease(first)
    assert not is_overdue(driver, second, waited_ms)
    driver.check()
    driver.complete(first)
    assert not is_overdue(driver, second, 4_999)
    assert is_overdue(driver, second, 1)


@pytest.mark.parametrize("are_replayed", [False, True])
def test_ten_runs_that_go_one_at_a_time_each_get_their_deadline(driver, are_replayed):
    runs = backfilled(driver, 10)
    if are_replayed:
        for run in runs:
            driver.fail(run)
        driver.now_ms += 1
        driver.replay(*reversed(runs))
    for run in runs:
        driver.lease(run)
        driver.now_ms += 4_000
        assert driver.apply(op.CancelOverdue(list(map(identity, runs)))) == [0]
        driver.complete(run)
    assert {run.state for run in runs} == {ExecutionState.SUCCEEDED}


def test_skipped_later_run_does_not_extend_a_deadline(driver):
    timetable = Timetable((Every(HOUR_MS, 0),), overlap="skip")
    run = driver.submit(options=LIMITED, timetable=timetable, first_ms=driver.now_ms)
    driver.now_ms += 4_000
    driver.apply(op.TriggerJob(job=run.job.id, request_id=""))
    assert is_overdue(driver, run, 1_000)


def test_deadline_starts_when_an_edit_allows_runs_to_overlap(driver):
    _, second = backfilled(driver)
    driver.now_ms += 3_000
    timetable = replace(second.job.timetable, overlap="allow")
    driver.apply(op.UpdateJob(second.job.id, 0, op.Change(timetable=timetable)))
    assert driver.machine.deadlines.times[second] == driver.now_ms + 5_000


@pytest.mark.parametrize("is_idle", [False, True])
@pytest.mark.parametrize(("first", "last"), [(ask, ask), (ask, wait_for), (wait_for, ask)])
def test_cycle_with_a_request_ends_the_wait_that_closes_it(driver, first, last, is_idle):
    one, other = driver.submit(), driver.submit()
    for wait, run, target in ((first, one, other), (last, other, one)):
        wait(driver, run, target)
        if is_idle:
            driver.write(run, "$watch", activity=Activity.IDLE)
        else:
            driver.suspend(run, "wait")
    assert status(one) is CheckpointStatus.PENDING
    assert status(other) is (CheckpointStatus.TIMED_OUT if last is ask else CheckpointStatus.FAILED)
    assert any("deadlock" in text for text in other.table.warnings) is (last is ask)


@pytest.mark.parametrize("is_answered", [False, True])
def test_request_with_a_time_limit_or_a_reply_is_part_of_no_cycle(driver, is_answered):
    one, other = driver.submit(), driver.submit()
    ask(driver, one, other, -1 if is_answered else 5_000)
    driver.write(one, "$watch", activity=Activity.IDLE)
    if is_answered:
        driver.write(other, "reply", message="$replied/a")
    wait_for(driver, other, one)
    driver.suspend(other, "wait")
    assert status(other) is CheckpointStatus.PENDING


@pytest.mark.parametrize("line", [debounced, backfilled, buffered])
def test_run_that_waits_for_the_one_behind_it_gets_an_error(driver, line):
    first, second = line(driver)
    wait_for(driver, first, second)
    driver.suspend(first, "wait")
    if line is buffered:
        advance(driver, first.job)
    assert status(first) is CheckpointStatus.FAILED
    assert first.table.checkpoints["wait"].error.error_type == durable.DEADLOCK


def test_step_that_waits_for_the_run_of_its_own_workflow_gets_an_error(driver):
    template = StoredWorkflow(
        steps=msgspec.msgpack.encode(steps("a", "b")), queues=("q",), step_count=2
    )
    timetable = Timetable((Every(HOUR_MS, 0),))
    run = driver.submit(options=Options(workflow=template), timetable=timetable)
    driver.apply(op.StartWorkflowRuns([identity(run)]))
    (driver.id,) = driver.machine.workflows.by_id
    outsider, step = driver.submit(), driver.execution("b")
    for waiter in (outsider, step):
        wait_for(driver, waiter, run)
        driver.suspend(waiter, "wait")
    assert (status(outsider), status(step)) == (CheckpointStatus.PENDING, CheckpointStatus.FAILED)


def test_cycle_through_a_step_that_runs_after_a_cancellation_is_noticed(driver):
    graph = [StepDefinition("a", JOB), StepDefinition("last", JOB, (0,), ALWAYS)]
    template = StoredWorkflow(steps=msgspec.msgpack.encode(graph), queues=("q",), step_count=2)
    run = driver.submit(
        options=Options(workflow=template), timetable=Timetable((Every(HOUR_MS, 0),))
    )
    driver.apply(op.StartWorkflowRuns([identity(run)]))
    (driver.id,) = driver.machine.workflows.by_id
    driver.apply(op.CancelJobs([run.job.id]))
    assert run.cancel_requested
    step = driver.execution("last")
    wait_for(driver, step, run)
    driver.suspend(step, "wait")
    assert status(step) is CheckpointStatus.FAILED


def test_cycle_that_a_lowered_limit_closes_is_noticed(driver):
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=2)))
    options = Options(concurrency_key="k", hold_key=True)
    holder, other = driver.submit(options=options), driver.submit(options=options)
    wait_for(driver, holder, other)
    driver.suspend(holder, "wait")
    assert status(holder) is CheckpointStatus.PENDING
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    assert status(holder) is CheckpointStatus.FAILED


@pytest.mark.parametrize("change", ["move", "expiry"])
def test_cycle_that_a_change_of_the_awaited_job_closes_is_noticed(driver, change):
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    options = Options(concurrency_key="k", hold_key=True)
    holder = driver.submit(options=options)
    if change == "move":
        other = driver.submit(queue="other", options=options)
        action = driver.apply(op.StartBulk(BulkRequest("move", "{}", to_queue="q")))
        operation = op.StepBulk(action, 0, None, executions=[identity(other)])
    else:
        other = driver.submit(options=replace(options, expires_after_ms=HOUR_MS))
        operation = op.UpdateJob(other.job.id, 0, op.Change(expires_after_ms=0))
    wait_for(driver, holder, other)
    driver.suspend(holder, "wait")
    assert status(holder) is CheckpointStatus.PENDING
    driver.apply(operation)
    assert (other.job.version, status(holder)) == (2, CheckpointStatus.FAILED)


def test_wait_for_a_later_run_that_will_be_buffered_is_a_cycle(driver):
    first, second = buffered(driver)
    assert second.due_ms > driver.now_ms
    wait_for(driver, first, second)
    driver.suspend(first, "wait")
    assert status(first) is CheckpointStatus.FAILED


def test_cycle_that_a_new_overlap_rule_closes_is_noticed(driver):
    first, second = backfilled(driver)
    job, strict = first.job, first.job.timetable
    driver.apply(op.UpdateJob(job.id, 0, op.Change(timetable=replace(strict, overlap="allow"))))
    wait_for(driver, first, second)
    driver.suspend(first, "wait")
    assert status(first) is CheckpointStatus.PENDING
    driver.apply(op.UpdateJob(job.id, 0, op.Change(timetable=strict)))
    assert status(first) is CheckpointStatus.FAILED


def test_cycle_through_an_idle_lease_with_an_expiry_is_noticed(driver):
    idle, other = driver.submit(options=Options(expires_after_ms=4_000)), driver.submit()
    wait_for(driver, idle, other)
    driver.write(idle, "$watch", activity=Activity.IDLE)
    ask(driver, other, idle)
    driver.suspend(other, "wait")
    assert (status(idle), status(other)) == (CheckpointStatus.PENDING, CheckpointStatus.TIMED_OUT)


def test_holder_that_waits_for_an_idle_lease_with_its_key_gets_an_error(driver):
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    idle = driver.submit(options=Options(concurrency_key="k"))
    driver.receive(idle, "wait")
    driver.write(idle, "$watch", activity=Activity.IDLE)
    holder = driver.submit(options=Options(concurrency_key="k", hold_key=True))
    wait_for(driver, holder, idle)
    driver.suspend(holder, "wait")
    driver.send(idle, "a")
    driver.write(idle, "$watch", activity=Activity.RETURNING)
    assert (status(idle), idle.is_idle) == (CheckpointStatus.DONE, True)
    assert status(holder) is CheckpointStatus.FAILED


def limit_keys(driver, limit=1):
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=limit)))


def replayed_with_the_overdraft(driver, hold_key=True):
    limit_keys(driver)
    options = Options(concurrency_key="k", hold_key=hold_key)
    replayed, holder = driver.submit(options=options), driver.submit(options=options)
    driver.fail(replayed)
    driver.lease(holder)
    driver.replay(replayed)
    ask(driver, holder, replayed)
    driver.apply(op.LetThrough([identity(replayed)], []))
    driver.write(holder, "$watch", activity=Activity.IDLE)
    assert replayed.table.overdraws
    return replayed, holder


def test_replay_with_the_overdraft_waits_for_the_holder_of_its_key(driver):
    replayed, holder = replayed_with_the_overdraft(driver, "until_dead")
    assert status(holder) is CheckpointStatus.TIMED_OUT
    assert not driver.can_claim(replayed)


def test_upgrade_ends_a_cycle_through_a_replay_with_the_overdraft():
    driver = DurableDriver(level=16)
    _, holder = replayed_with_the_overdraft(driver)
    assert status(holder) is CheckpointStatus.PENDING
    driver.apply(op.RaiseLevel(16, 17))
    assert status(holder) is CheckpointStatus.TIMED_OUT
    driver.check()


def test_cycle_that_the_end_of_an_overdraft_closes_is_noticed(driver):
    limit_keys(driver)
    other = driver.submit(options=Options(concurrency_key="k"))
    driver.suspend(other)
    holder = driver.submit(options=Options(concurrency_key="k", hold_key=True))
    wait_for(driver, holder, other)
    driver.apply(op.LetThrough([identity(other)], []))
    driver.suspend(holder, "wait")
    assert status(holder) is CheckpointStatus.PENDING
    driver.write(driver.submit(), "fits")
    assert not other.table.overdraws
    assert status(holder) is CheckpointStatus.FAILED


@pytest.mark.parametrize("is_idle", [False, True])
def test_cycle_that_the_awaited_job_closes_by_giving_up_its_place_is_noticed(driver, is_idle):
    limit_keys(driver, 2)
    other = driver.submit(options=Options(concurrency_key="k"))
    driver.sleep(other, "nap", 1_000)
    holder = driver.submit(options=Options(concurrency_key="k", hold_key=True))
    wait_for(driver, holder, other)
    driver.suspend(holder, "wait")
    limit_keys(driver)
    assert status(holder) is CheckpointStatus.PENDING
    if is_idle:
        driver.write(other, "$watch", activity=Activity.IDLE)
    else:
        driver.suspend(other, "nap")
    assert status(holder) is CheckpointStatus.FAILED
