"""Checkpoints, sleeps, suspension and messages in the state machine."""

import pytest

from support.workflows.durable_driver import identity
from support.workflows.state_driver import JOB
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import bounds, durable
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Debounce, Options, RetryPolicy
from timeball.cluster.state.schema.durable import (
    FOREVER_MS,
    CheckpointKind,
    CheckpointStatus,
    CheckpointWrite,
    Suspension,
    WriteStatus,
)
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult

PENDING, DONE, TIMED_OUT, _ = CheckpointStatus
DAY_MS = 86_400_000


def test_first_write_of_a_checkpoint_wins_in_every_later_attempt(driver):
    run = driver.submit()
    first = driver.write(run, "charge", value=b"\x01")
    assert (first.status, first.checkpoint.status) == (WriteStatus.STORED, DONE)
    driver.fail(run, final=False)
    again = driver.write(run, "charge", value=b"\x02")
    assert (again.status, again.checkpoint) == (WriteStatus.DUPLICATE, first.checkpoint)
    assert run.table.checkpoints["charge"].value == b"\x01"


def test_name_of_another_kind_or_message_is_refused(driver):
    run = driver.submit()
    driver.receive(run, "a")
    assert driver.sleep(run, "a", 5).status is WriteStatus.OTHER_KIND
    assert driver.receive(run, "a", "other").status is WriteStatus.OTHER_KIND


def test_stale_token_stores_nothing_and_cannot_suspend(driver):
    run = driver.submit()
    old = driver.lease(run)

    def write():
        call = CheckpointWrite(*old, "b", CheckpointKind.CALL, child=JOB)
        results = driver.apply(op.WriteCheckpoints([CheckpointWrite(*old, "a"), call]))
        return {one.status for one in results}

    driver.apply(op.Expire([(*old, False)]))
    assert write() == {WriteStatus.STALE}
    driver.now_ms += 5_000
    new = driver.lease(run)
    assert write() == {WriteStatus.STALE}
    assert driver.apply(op.Suspend([Suspension(*old, restart=b"\x01")])) == [ItemResult.STALE]
    driver.complete(run)
    old = new
    assert write() == {WriteStatus.FINISHED}
    assert run.table is None
    assert driver.machine.counters.created == 1


@pytest.mark.parametrize(
    "fields",
    [
        {"name": ""},
        {"name": "x" * 257},
        {"delay_ms": 5},
        {"kind": CheckpointKind.SLEEP},
        {"kind": CheckpointKind.SLEEP, "delay_ms": bounds.MAX_DURATION_MS + 1},
        {"kind": CheckpointKind.RECEIVE},
        {"kind": CheckpointKind.CALL},
        {"kind": CheckpointKind.CALL, "child": op.NewJob("q", b"", idempotency_key="k")},
        {
            "kind": CheckpointKind.CALL,
            "child": op.NewJob("q", b"", options=Options(debounce=Debounce(b"d", 5))),
        },
    ],
)
def test_invalid_write_changes_nothing(driver, fields):
    run = driver.submit()
    assert driver.write(run, **{"name": "a"} | fields).status is WriteStatus.INVALID
    assert run.table is None


def test_checkpoints_and_messages_are_limited_in_number_and_bytes(driver, monkeypatch):
    monkeypatch.setattr(durable, "MAX_CHECKPOINTS", 5)
    monkeypatch.setattr(durable, "MAX_UNREAD_MESSAGES", 5)
    monkeypatch.setattr(durable, "MAX_TABLE_BYTES", 4 * durable.MAX_VALUE_BYTES)
    run, large = driver.submit(), bytes(durable.MAX_VALUE_BYTES)
    assert driver.write(run, "a", value=large + b"x").status is WriteStatus.TOO_LARGE
    assert driver.send(run, "a", large + b"x").status is WriteStatus.TOO_LARGE
    values = dict(zip("abcdefg", [large] * 4 + [b"\x01"] * 3, strict=True))
    stored = [True, True, True, False, True, True, False]
    writes = [driver.write(run, name, value=value).status for name, value in values.items()]
    assert writes == [WriteStatus.STORED if one else WriteStatus.TABLE_FULL for one in stored]
    sends = [driver.send(run, name, value).status for name, value in values.items()]
    assert sends == [WriteStatus.STORED if one else WriteStatus.MAILBOX_FULL for one in stored]


def test_sleep_does_not_end_before_its_time(driver):
    run = driver.submit()
    assert driver.sleep(run, "nap", 1_000).remaining_ms == 1_000
    driver.now_ms += 999
    assert driver.sleep(run, "nap", 1_000).remaining_ms == 1
    driver.suspend(run, "nap")
    assert run.due_ms == driver.now_ms + 1
    assert not driver.can_claim(run), "it is not leased ahead"
    driver.now_ms += 1
    assert driver.can_claim(run)
    assert run.table.checkpoints["nap"].status is DONE, "the delivery needs no further write"


def test_suspension_uses_no_attempt_and_a_repeat_changes_nothing(driver):
    run = driver.submit(retry=RetryPolicy(2))
    driver.fail(run, final=False)
    hold = driver.lease(run)
    snooze = op.Suspend([Suspension(*hold, delay_ms=500)])
    assert driver.apply(snooze) == [ItemResult.ACCEPTED]
    kind, state, *_, why = driver.events[-1]
    assert (kind, state, why) == (EventKind.RELEASED, ExecutionState.SCHEDULED, "suspended")
    driver.now_ms += 100
    assert driver.apply(snooze) == [ItemResult.DUPLICATE]
    assert (run.attempts_used, run.due_ms) == (1, driver.now_ms + 400)
    assert driver.machine.queues["q"].suspended == 1
    assert driver.apply(op.Succeed([op.Success(*hold)])) == [ItemResult.STALE]


def test_suspension_after_the_lease_expired_refunds_the_attempt(driver):
    run = driver.submit()
    driver.receive(run, "a")
    hold = driver.lease(run)
    driver.apply(op.Expire([(*hold, False)]))
    assert driver.apply(op.Suspend([Suspension(*hold, ("a",))])) == [ItemResult.ACCEPTED]
    assert (run.attempts_used, run.due_ms) == (0, FOREVER_MS)


def test_suspensions_do_not_push_a_failure_or_its_output_out_of_the_history(driver):
    run = driver.submit()
    driver.fail(run, final=False, output=b"why")
    for _ in range(2 * bounds.ATTEMPTS_KEPT):
        driver.suspend(run, output=b"polled")
    assert len(run.attempts) == bounds.ATTEMPTS_KEPT
    assert (run.attempts[0].outcome, run.attempts[0].output) == (Outcome.FAILED, b"why")
    assert run.latest.output == b"polled"


def test_suspending_for_an_unknown_checkpoint_keeps_the_lease(driver):
    run = driver.submit()
    assert driver.suspend(run, "typo") is ItemResult.UNKNOWN_CHECKPOINT
    assert run.state is ExecutionState.LEASED


def test_message_wakes_an_execution_that_waits_for_it_and_no_other_does(driver):
    run = driver.submit()
    driver.receive(run, "a")
    driver.sleep(run, "nap", DAY_MS)
    driver.suspend(run, "a", "nap")
    driver.send(run, "1", name="other")
    assert run.due_ms == driver.now_ms + DAY_MS
    driver.send(run, "2", b"\x07")
    assert (run.suspended, run.due_ms) == (False, driver.now_ms)
    assert driver.receive(run, "a").checkpoint.value == b"\x07"
    assert run.table.checkpoints["nap"].status is PENDING


def test_message_just_before_the_suspension_makes_it_due_at_once(driver):
    run = driver.submit()
    driver.receive(run, "a")
    driver.send(run, "1")
    driver.suspend(run, "a")
    assert (run.suspended, run.due_ms) == (False, driver.now_ms)


def test_messages_are_received_in_order_and_each_once(driver):
    run = driver.submit()
    driver.send(run, "1", b"\x01")
    driver.send(run, "2", b"\x02")
    for name in "abcd":
        driver.receive(run, name)
    for number in (3, 1, 3, 4, 5):
        driver.send(run, str(number), bytes([number]))
    assert [one.value[0] for one in run.table.checkpoints.values()] == [1, 2, 3, 4]
    assert [one.id for one in run.table.messages] == ["5"]


def test_repeated_send_is_a_duplicate_after_the_end_and_a_new_one_is_refused(driver):
    run = driver.submit()
    driver.send(run, "1")
    driver.complete(run)
    assert driver.send(run, "1").status is WriteStatus.DUPLICATE
    assert driver.send(run, "2").status is WriteStatus.FINISHED


@pytest.mark.parametrize(("after_ms", "status", "unread"), [(99, DONE, 0), (100, TIMED_OUT, 1)])
def test_of_a_message_and_a_timeout_exactly_one_wins(driver, after_ms, status, unread):
    run = driver.submit()
    driver.receive(run, "a", timeout_ms=100)
    driver.suspend(run, "a")
    driver.now_ms += after_ms
    driver.send(run, "1")
    driver.now_ms += 500
    assert driver.receive(run, "a", timeout_ms=100).checkpoint.status is status
    assert run.table.unread == unread


def test_restart_drops_checkpoints_and_keeps_messages_and_their_ids(driver):
    run = driver.submit()
    driver.fail(run, final=False)
    driver.send(run, "1")
    driver.send(run, "2")
    driver.receive(run, "a")
    restart = op.Suspend([Suspension(*driver.lease(run), restart=b"\x09")])
    assert [driver.apply(restart) for _ in range(2)] == [[0], [ItemResult.DUPLICATE]]
    assert (run.table.generation, run.attempts_used, run.due_ms) == (1, 0, driver.now_ms)
    assert {n: one.value for n, one in run.table.checkpoints.items()} == {"$restart": b"\x09"}
    assert driver.send(run, "1").status is WriteStatus.DUPLICATE
    assert driver.receive(run, "a").checkpoint.message_id == "2"


def test_operator_ends_a_sleep_or_a_snooze_but_no_receive(driver):
    sleeper, snoozer, receiver = runs = [driver.submit() for _ in range(3)]
    driver.sleep(sleeper, "nap", DAY_MS)
    driver.suspend(sleeper, "nap")
    driver.suspend(snoozer, delay_ms=DAY_MS)
    driver.receive(receiver, "a")
    driver.suspend(receiver, "a")
    assert driver.apply(op.EndSleep(*identity(receiver), "a")) is ChangeStatus.INVALID
    changed = [driver.apply(op.EndSleep(*identity(run))) for run in runs]
    assert changed == [ChangeStatus.CHANGED, ChangeStatus.CHANGED, ChangeStatus.UNCHANGED]
    assert [run.due_ms for run in runs] == [driver.now_ms, driver.now_ms, FOREVER_MS]
    assert sleeper.table.checkpoints["nap"].status is DONE


def test_repair_of_log_time_starts_delays_again_and_keeps_absolute_times(driver):
    present_ms = driver.now_ms
    early = driver.submit()
    driver.sleep(early, "nap", 3 * DAY_MS)
    driver.suspend(early, "nap")
    driver.now_ms += DAY_MS
    relative, absolute, snoozer, waiter = runs = [driver.submit() for _ in range(4)]
    driver.sleep(relative, "nap", 5_000)
    driver.sleep(absolute, "nap", until_ms=present_ms + 2 * DAY_MS)
    driver.receive(waiter, "nap")
    for run in (relative, absolute, waiter):
        driver.suspend(run, "nap")
    driver.suspend(snoozer, delay_ms=7_000)
    driver.apply(op.RewindLogTime(present_ms))
    waits = [run.due_ms - present_ms for run in (early, *runs)]
    assert waits == [3 * DAY_MS, 5_000, 2 * DAY_MS, 7_000, FOREVER_MS - present_ms]
    driver.now_ms = present_ms + 5_000
    assert driver.sleep(relative, "nap", 5_000).checkpoint.status is DONE


def test_snapshot_in_progress_has_the_tables_as_they_were(driver):
    parent, other = driver.submit(), driver.submit()
    children = [driver.call(parent, name) for name in "ab"]
    grandchild = driver.call(children[1], "c")
    driver.suspend(parent, "a")
    driver.lease(other)
    digest, dump = driver.machine.digest(), driver.machine.dump()
    driver.write(other, "a")
    driver.complete(children[0])
    driver.apply(op.CancelJobs([children[1].job.id]))
    assert grandchild.state is ExecutionState.CANCELLED
    twin = StateMachine()
    twin.load(dump)
    assert twin.digest() == digest
