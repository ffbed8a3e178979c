"""Worker instructions and their retention."""

import pytest

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.operations import InstructWorker
from timeball.cluster.state.schema.results import ChangeStatus


def instruct(log, worker="w1", instruction="quiet"):
    return log.apply(InstructWorker(worker, instruction))[0]


def instructions(log):
    return {worker: instruction for worker, (instruction, _) in log.machine.instructions.items()}


def test_latest_worker_instruction_holds_until_it_is_cleared(log):
    assert instruct(log) is ChangeStatus.CHANGED
    assert instruct(log, instruction="terminate") is ChangeStatus.CHANGED
    assert instruct(log, "w2") is ChangeStatus.CHANGED
    assert instructions(log) == {"w1": "terminate", "w2": "quiet"}
    assert instruct(log, instruction="") is ChangeStatus.CHANGED
    assert instructions(log) == {"w2": "quiet"}
    assert instruct(log, instruction="") is ChangeStatus.UNCHANGED


@pytest.mark.parametrize(
    ("worker", "instruction"), [("", "quiet"), ("w" * 201, "quiet"), ("w", "sing")]
)
def test_invalid_worker_instruction_is_rejected(log, worker, instruction):
    assert instruct(log, worker, instruction) is ChangeStatus.INVALID
    assert not instructions(log)


def test_number_of_instructed_workers_is_limited(log, monkeypatch):
    monkeypatch.setattr(bounds, "MAX_INSTRUCTIONS", 2)
    instruct(log, "w1")
    instruct(log, "w2")
    assert instruct(log, "w3") is ChangeStatus.FULL
    assert instruct(log, "w1", "terminate") is ChangeStatus.CHANGED
    instruct(log, "w2", "")
    assert instruct(log, "w3") is ChangeStatus.CHANGED
    assert instructions(log) == {"w1": "terminate", "w3": "quiet"}


def test_worker_instruction_expires_a_day_after_it_was_last_set(log):
    instruct(log, "w1")
    instruct(log, "w2")
    log.pass_ms(1_000)
    instruct(log, "w1")
    log.pass_ms(bounds.INSTRUCTION_KEPT_MS - 1_001)
    log.apply()
    assert instructions(log) == {"w1": "quiet", "w2": "quiet"}
    log.pass_ms(1)
    log.apply()
    assert instructions(log) == {"w1": "quiet"}
    log.pass_ms(1_000)
    log.apply()
    assert not instructions(log)


def test_one_entry_expires_a_bounded_number_of_worker_instructions(log):
    log.apply(*(InstructWorker(f"w{n}", "quiet") for n in range(300)))
    log.pass_ms(bounds.INSTRUCTION_KEPT_MS)
    log.apply()
    assert len(instructions(log)) == 300 - bounds.TRIM_STEP
    log.apply()
    assert not instructions(log)


def test_applied_entry_lists_the_workers_that_got_an_instruction(log):
    log.apply(InstructWorker("w1", "quiet"), InstructWorker("w2", ""), InstructWorker("w3", "sing"))
    assert log.applied.workers == ["w1"]
    log.apply()
    assert not log.applied.workers


def test_worker_instructions_survive_a_snapshot(log):
    instruct(log, "w2")
    instruct(log, "w1", "terminate")
    other = StateMachine()
    other.load(log.machine.dump())
    assert list(other.instructions.items()) == list(log.machine.instructions.items())
    assert other.digest() == log.machine.digest()
