"""Replies, closed inboxes and send-or-start in the state machine."""

import pytest
from msgspec.structs import replace

from support.workflows.durable_driver import identity
from support.workflows.state_driver import JOB
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.model.requests import status_of
from timeball.cluster.state.schema import durable
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import KeyRule, Options
from timeball.cluster.state.schema.durable import CheckpointStatus, WriteStatus
from timeball.cluster.state.schema.requests import (
    CLOSE,
    IS_CLOSED,
    IS_OPEN,
    AwaitedReply,
    RequestStatus,
)
from timeball.cluster.state.schema.settings import QueueChange

KEYED = replace(JOB, idempotency_key="k", key_rule=KeyRule(until_ended=True))


def send_or_start(driver, message_id, value=b"\x01", **job):
    return driver.apply(op.SendOrStart(replace(KEYED, **job), "m", message_id, value, message_id))


def recipient(driver, message_id, **job):
    created = send_or_start(driver, message_id, **job)
    return driver.machine.execution(created.job, created.nominal_ms)


def closed(driver):
    run = recipient(driver, "first")
    driver.receive(run, "first")
    assert driver.receive(run, "close", CLOSE).checkpoint.value == IS_CLOSED
    return run


def asking(driver):
    asked, asker = driver.submit(), driver.submit()
    driver.send(asked, "a")
    driver.receive(asked, "request")
    driver.receive(asker, "wait", AwaitedReply(*identity(asked), "a").message)
    return asked, asker


@pytest.mark.parametrize("end", ["reply", "complete", "fail", "restart"])
@pytest.mark.parametrize("is_suspended", [True, False])
def test_asker_resumes_with_any_outcome_also_on_a_node_that_has_restarted(
    driver, end, is_suspended
):
    asked, asker = asking(driver)
    if is_suspended:
        driver.suspend(asker, "wait")
    driver.reload()
    asked, asker = (driver.machine.execution(*identity(one)) for one in (asked, asker))
    driver.write(asked, "other", value=b"\x01", message="$replied/b")
    assert asker.table.checkpoints["wait"].status is CheckpointStatus.PENDING
    if end == "reply":
        driver.write(asked, "reply", value=b"\x01", message="$replied/a")
    elif end == "restart":
        driver.suspend(asked, restart=b"\xc0")
    else:
        getattr(driver, end)(asked)
    if not is_suspended:
        driver.suspend(asker, "wait")
    assert asker.table.checkpoints["wait"].status is CheckpointStatus.DONE
    assert driver.can_claim(asker)
    assert not driver.machine._store.durable.awaiting


def test_replay_from_a_checkpoint_takes_its_reply_back(driver):
    asked, _ = asking(driver)
    driver.write(asked, "reply", value=b"\x01", message="$replied/a")
    driver.fail(asked)
    assert status_of(asked, "a") is RequestStatus.REPLIED
    driver.replay(asked, from_checkpoint="reply")
    assert status_of(asked, "a") is RequestStatus.PENDING


def test_inbox_closes_only_when_it_is_empty_and_then_refuses_messages(driver):
    run = driver.submit()
    driver.send(run, "a")
    assert driver.receive(run, "close", CLOSE).checkpoint.value == IS_OPEN
    driver.receive(run, "a")
    assert driver.receive(run, "close#2", CLOSE).checkpoint.value == IS_CLOSED
    assert driver.send(run, "b").status is WriteStatus.FINISHED
    assert driver.send(run, "a").status is WriteStatus.DUPLICATE


@pytest.mark.parametrize("end", ["complete", "fail"])
def test_successor_waits_for_the_closed_job_through_a_snapshot_and_a_time_repair(driver, end):
    first = closed(driver)
    second = recipient(driver, "second")
    driver.reload()
    driver.apply(op.RewindLogTime(driver.machine.log_time_ms - 1_000))
    first, second = (driver.machine.execution(*identity(one)) for one in (first, second))
    assert recipient(driver, "third") is second
    assert second.due_ms == durable.FOREVER_MS
    getattr(driver, end)(first)
    assert (second.table.checkpoints, second.table.unread) == ({}, 2)
    assert driver.can_claim(second)


@pytest.mark.parametrize("cleanup_ms", [0, 60_000])
def test_jobs_of_a_key_do_not_overlap_after_a_waiting_one_is_cancelled(driver, cleanup_ms):
    first = closed(driver)
    second = recipient(driver, "second", options=Options(cleanup_timeout_ms=cleanup_ms))
    driver.apply(op.CancelJobs([second.job.id]))
    assert second.state is ExecutionState.CANCELLED
    driver.check()
    third = recipient(driver, "third")
    assert not driver.can_claim(third)
    driver.complete(first)
    assert driver.can_claim(third)
    driver.check()


def test_successor_that_was_created_while_time_was_ahead_counts_from_the_repair(driver):
    first, present_ms = closed(driver), driver.machine.log_time_ms
    driver.now_ms += 10**10
    second = recipient(driver, "second", options=Options(deadline_ms=5_000))
    driver.apply(op.RewindLogTime(present_ms))
    driver.now_ms = present_ms
    assert second not in driver.machine.deadlines.times
    driver.complete(first)
    assert driver.machine.deadlines.times[second] == present_ms + 5_000
    assert driver.can_claim(second)


@pytest.mark.parametrize("delay_ms", [0, 90_000])
def test_deadline_of_a_successor_counts_from_when_it_can_first_run(driver, delay_ms):
    first, sent_ms = closed(driver), driver.now_ms
    second = recipient(driver, "second", delay_ms=delay_ms, options=Options(deadline_ms=5_000))
    driver.now_ms += 60_000
    assert driver.apply(op.CancelOverdue([identity(second)])) == [0]
    driver.check()
    driver.complete(first)
    driver.now_ms = sent_ms + max(delay_ms, 60_000) + 4_999
    assert driver.receive(second, "message").checkpoint.value == b"\x01"
    driver.now_ms += 1
    assert driver.apply(op.CancelOverdue([identity(second)])) == [1]


def test_repair_of_the_time_leaves_a_valid_expiry_on_runs_that_wait_without_an_end(driver):
    closed(driver)
    present_ms, options = driver.machine.log_time_ms, Options(expires_after_ms=60_000)
    driver.now_ms += 10**10
    successor, run = recipient(driver, "second", options=options), driver.submit(options=options)
    driver.receive(run, "wait")
    driver.suspend(run, "wait")
    driver.apply(op.RewindLogTime(present_ms))
    driver.reload()
    assert (successor.job.options.expires_ms, run.job.options.expires_ms) == (0, durable.FOREVER_MS)


def test_successor_does_not_start_after_its_absolute_expiry(driver):
    first = closed(driver)
    second = recipient(driver, "second", options=Options(expires_ms=driver.now_ms + 1_000))
    driver.now_ms += 60_000
    driver.complete(first)
    driver.check()
    assert not driver.can_claim(second)


def test_job_that_waits_for_its_own_successor_gets_an_error(driver):
    first = closed(driver)
    awaited = durable.Awaited(*identity(recipient(driver, "second")), (JOB.queue,))
    driver.write(first, "wait", durable.CheckpointKind.CALL, awaited=awaited)
    driver.suspend(first, "wait")
    assert first.table.checkpoints["wait"].error.error_type == durable.DEADLOCK


def test_successor_does_not_start_before_its_own_delay(driver):
    first = closed(driver)
    second = recipient(driver, "second", delay_ms=60_000)
    driver.complete(first)
    assert second.due_ms == second.nominal_ms > driver.machine.log_time_ms


def test_successor_that_is_rescheduled_still_waits(driver):
    first = closed(driver)
    second = recipient(driver, "second", delay_ms=60_000)
    driver.apply(op.UpdateJob(second.job.id, 0, op.Change(delay_ms=0)))
    driver.check()
    assert not driver.can_claim(second)
    driver.complete(first)
    assert driver.can_claim(second)


def test_repeat_after_the_end_of_its_job_starts_nothing(driver):
    first = closed(driver)
    driver.complete(first)
    repeat = send_or_start(driver, "first")
    assert (repeat.status, repeat.job) == (CreateStatus.DUPLICATE, first.job.id)


def test_without_room_for_its_message_no_job_is_created_and_the_key_stays(driver):
    first = closed(driver)
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(max_bytes=50_000)))
    assert send_or_start(driver, "large", bytes(60_000)).status is CreateStatus.OVER_QUOTA
    assert driver.machine.queues["q"].jobs == 1
    assert recipient(driver, "large").suspended
    assert first.state is not ExecutionState.SUCCEEDED


def test_full_inbox_refuses_the_message_until_there_is_room(driver, monkeypatch):
    monkeypatch.setattr(durable, "MAX_UNREAD_MESSAGES", 1)
    run = recipient(driver, "a")
    assert send_or_start(driver, "b").status is WriteStatus.MAILBOX_FULL
    driver.receive(run, "a")
    assert send_or_start(driver, "b").status is CreateStatus.MERGED


def test_key_with_a_window_is_kept_to_the_end_and_counts_again_after_a_later_job(driver):
    windowed = {"idempotency_key": "k", "key_rule": KeyRule(window_ms=60_000)}
    first = driver.submit(**windowed)
    assert recipient(driver, "a") is first
    assert driver.machine.keys.held == 1
    driver.complete(first)
    second = recipient(driver, "b")
    driver.reload()
    driver.complete(driver.machine.execution(*identity(second)))
    assert identity(driver.submit(**windowed)) == identity(first)


def test_key_of_another_queue_is_refused_and_either_scope_counts_in_its_own(driver):
    run = recipient(driver, "a")
    assert send_or_start(driver, "b", queue="other").status is CreateStatus.KEY_REUSED
    assert recipient(driver, "c", key_rule=KeyRule(within_queue=True, until_ended=True)) is run
