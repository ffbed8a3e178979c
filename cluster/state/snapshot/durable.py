"""The invariants of a durable execution's table, checked when it is loaded."""

from __future__ import annotations

from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.durable import (
    MAX_CHECKPOINTS,
    Checkpoint,
    CheckpointKind,
    CheckpointStatus,
    TableRecord,
)
from timeball.cluster.state.schema.limits import MAX_TIME_MS

_FAILURES = (CheckpointStatus.FAILED, CheckpointStatus.TIMED_OUT)


def is_valid_table(execution: Execution, record: TableRecord) -> bool:
    """Return whether an execution's table, which was built from `record`, is consistent."""
    table = execution.table
    assert table is not None
    statuses = {one.name: one.status for one in record.checkpoints}
    if not (
        len(statuses) == len(record.checkpoints) <= MAX_CHECKPOINTS
        and all(_is_valid(one) for one in record.checkpoints)
        and all(statuses.get(name) is CheckpointStatus.PENDING for name in record.waiting_for)
        and all(statuses.get(name) in _FAILURES for name in record.recent_failures)
        and not (execution.state in TERMINAL and (record.abandoned or record.overdraws))
        and (execution.state is ExecutionState.SCHEDULED or not record.holds_key)
        and (execution.cancel_requested or record.cleanup is None)
        and (record.debt == 0 if execution.state in TERMINAL else record.debt >= 0)
    ):
        return False
    if not record.suspended:
        return not record.waiting_for
    if execution.state is not ExecutionState.SCHEDULED or not execution.resumes:
        return False
    if not record.waiting_for or record.cleanup is not None:  # which is due by its deadline
        return True
    return execution.due_ms >= table.due_ms_of(record.waiting_for)


def _is_valid(checkpoint: Checkpoint) -> bool:
    times = (checkpoint.created_ms, checkpoint.finished_ms, checkpoint.until_ms)
    return (
        all(0 <= time_ms <= MAX_TIME_MS for time_ms in times)
        and (checkpoint.child is not None) is (checkpoint.kind is CheckpointKind.CALL)
        and bool(checkpoint.message) is (checkpoint.kind is CheckpointKind.RECEIVE)
    )
