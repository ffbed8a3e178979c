"""Call hashes, and dropping the checkpoints that a task no longer wants, in the state machine."""

from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema.durable import CheckpointKind, CheckpointStatus, WriteStatus


def test_a_repeated_write_gets_the_first_hash(driver):
    run = driver.submit()
    driver.write(run, "pay", call_hash=7)
    assert driver.write(run, "pay", call_hash=8).checkpoint.call_hash == 7
    driver.check()


def test_a_dropped_receive_takes_no_message(driver):
    run = driver.submit()
    driver.receive(run, "a")
    driver.write(run, "winner", drop=("a", "unknown"))
    driver.send(run, "m1")
    assert (list(run.table.checkpoints), run.table.unread) == (["winner"], 1)
    driver.check()


def test_the_messages_of_dropped_receives_go_to_the_next_ones_in_order(driver):
    run = driver.submit()
    for name in "abc":
        driver.receive(run, name)
    driver.send(run, "m1")
    driver.send(run, "m2")
    driver.write(run, "winner", drop=("b", "a"))
    assert run.table.checkpoints["c"].message_id == "m1"
    assert [message.id for message in run.table.messages] == ["m2"]
    assert driver.send(run, "m1").status is WriteStatus.DUPLICATE
    driver.check()


def test_dropping_a_call_cancels_its_child(driver):
    run = driver.submit()
    child = driver.call(run, "ship")
    driver.write(run, "winner", drop=("ship",))
    assert (child.state, run.table.children) == (ExecutionState.CANCELLED, {})
    driver.check()


def test_only_the_first_write_of_a_value_drops(driver):
    run = driver.submit()
    driver.receive(run, "a")
    driver.write(run, "winner")
    driver.write(run, "winner", drop=("a",))
    sleep = driver.write(run, "b", CheckpointKind.SLEEP, delay_ms=1, drop=("a",))
    assert (sleep.status, list(run.table.checkpoints)) == (WriteStatus.INVALID, ["a", "winner"])


def test_a_replay_tries_a_winner_that_has_failed_again(driver):
    run = driver.submit()
    driver.receive(run, "a")
    driver.fail(driver.call(run, "ship"))
    driver.write(run, "winner", drop=("a",))
    driver.fail(run)
    driver.replay(run)
    assert run.table.checkpoints["ship"].status is CheckpointStatus.PENDING


def test_a_snooze_drops_checkpoints_but_a_wait_does_not(driver):
    run = driver.submit()
    driver.write(run, "a")
    driver.suspend(run, "a", drop=("a",))
    assert list(run.table.checkpoints) == ["a"]
    driver.suspend(run, drop=("a",))
    assert not run.table.checkpoints
    driver.check()
