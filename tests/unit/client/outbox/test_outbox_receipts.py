"""The receipts of outbox rows in the replicated state."""

from support.fixtures import Log
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL, OUTBOX
from timeball.cluster.state.schema.operations import NewJob, RaiseLevel, ReleaseRows, SendRow
from timeball.cluster.state.schema.outbox import RELEASED_KEPT

JOB = NewJob("mail", b"\xc0")


def upgraded():
    log = Log()
    log.apply(RaiseLevel(FIRST_LEVEL, OUTBOX))
    return log


def test_receipts_and_the_forgotten_index_survive_a_snapshot():
    log = upgraded()
    old_index = log.index
    held, _ = log.apply(SendRow("held", old_index, JOB), SendRow("gone", old_index, JOB))
    log.apply(ReleaseRows(["gone", *map(str, range(RELEASED_KEPT))]))
    loaded = StateMachine()
    loaded.load(log.machine.dump())
    assert loaded.memory.used == log.machine.memory.used > 100 * RELEASED_KEPT
    log.machine = loaded
    assert log.apply(SendRow("held", 0, JOB), SendRow("gone", old_index, JOB)) == [held, None]


def test_rows_wait_while_the_most_receipts_are_held():
    log = upgraded()
    log.settings(idempotency_keys_held=1)
    first, second = log.apply(SendRow("a", 0, JOB), SendRow("b", 0, JOB))
    assert second.status is CreateStatus.KEYS_FULL
    _, second = log.apply(ReleaseRows(["a"]), SendRow("b", 0, JOB))
    assert second.id > first.id


def test_discarded_row_is_not_created_by_a_late_relay():
    log = upgraded()
    _, receipt = log.apply(ReleaseRows(["a"]), SendRow("a", 0, JOB))
    assert receipt.id == log.machine.backlog == 0
