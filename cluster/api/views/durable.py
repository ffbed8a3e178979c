"""Converts the checkpoints, messages and waits of a durable execution to API responses."""

from __future__ import annotations

import heapq
from typing import Final, Literal

from timeball.client import messages
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.encoding.payloads import render_result, render_value
from timeball.cluster.api.encoding.timestamps import render_optional, render_timestamp
from timeball.cluster.http.messages import Format
from timeball.cluster.state.model.durable import Table
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema import durable
from timeball.cluster.state.schema.durable import Checkpoint, CheckpointKind, CheckpointStatus

MAX_WAITS_SHOWN: Final = 20

_WAIT_KINDS: Final[dict[CheckpointKind, Literal["sleep", "receive", "call"]]] = {
    CheckpointKind.SLEEP: "sleep",
    CheckpointKind.RECEIVE: "receive",
    CheckpointKind.CALL: "call",
}
KIND_NAMES: Final[dict[CheckpointKind, messages.CheckpointKind]] = {
    CheckpointKind.VALUE: "value",
    **_WAIT_KINDS,
}
_STATUS_NAMES: Final[dict[CheckpointStatus, messages.CheckpointStatus]] = {
    CheckpointStatus.PENDING: "pending",
    CheckpointStatus.DONE: "done",
    CheckpointStatus.TIMED_OUT: "timed_out",
    CheckpointStatus.FAILED: "failed",
}
_CHILD_STATES: Final[dict[str, messages.ExecutionStateName]] = {
    durable.CHILD_CANCELLED: "cancelled",
    durable.CHILD_EXPIRED: "skipped",
}


def delivered_table(table: Table, form: Format, now_ms: int) -> messages.Durable:
    """Render all checkpoints for the worker that gets their execution."""
    checkpoints = [
        worker_checkpoint(one, form, one.remaining_ms(now_ms)) for one in table.checkpoints.values()
    ]
    return messages.Durable(table.generation, checkpoints)


def worker_checkpoint(
    checkpoint: Checkpoint, form: Format, remaining_ms: int | None
) -> messages.Checkpoint:
    """Render a checkpoint for a worker, with its value exactly as it was sent."""
    return messages.Checkpoint(
        checkpoint.name,
        KIND_NAMES[checkpoint.kind],
        _STATUS_NAMES[checkpoint.status],
        render_value(checkpoint.value, form),
        remaining_ms,
        checkpoint.message,
        _child_id(checkpoint),
        _child_error(checkpoint),
    )


def checkpoint_view(checkpoint: Checkpoint, form: Format) -> messages.CheckpointView:
    """Render a checkpoint for a reader."""
    return messages.CheckpointView(
        name=checkpoint.name,
        kind=KIND_NAMES[checkpoint.kind],
        status=_STATUS_NAMES[checkpoint.status],
        value=render_result(checkpoint.value, form)[0],
        created_at=render_timestamp(checkpoint.created_ms),
        finished_at=render_optional(checkpoint.finished_ms),
        until_at=render_optional(checkpoint.until_ms),
        message=checkpoint.message,
        child_id=_child_id(checkpoint),
        error=_child_error(checkpoint),
    )


def message_view(message: durable.Message, form: Format) -> messages.MessageView:
    """Render an unread message."""
    return messages.MessageView(
        message_id=message.id,
        name=message.name,
        value=render_result(message.value, form)[0],
        sent_at=render_timestamp(message.sent_ms),
    )


def waits_of(execution: Execution) -> list[messages.Wait] | None:
    """Render what an execution waits for, the earliest deadline first; None unless suspended."""
    table = execution.table
    if table is None or not table.suspended:
        return None
    if not table.waiting_for:
        return [messages.Wait(kind="snooze", until_at=render_timestamp(execution.due_ms))]
    pending = (table.checkpoints[name] for name in table.waiting_for)
    return [
        messages.Wait(
            kind=_WAIT_KINDS[one.kind],
            name=one.name,
            until_at=render_optional(one.until_ms),
            message=one.message,
            child_id=_child_id(one),
        )
        for one in heapq.nsmallest(MAX_WAITS_SHOWN, pending, key=_deadline_ms)
    ]


def parent_id(table: Table) -> str | None:
    """Return the id of the execution that called this one, if one did."""
    parent = table.parent
    return None if parent is None else encode_execution_id(str(parent.job), parent.nominal_ms)


def _deadline_ms(checkpoint: Checkpoint) -> int:
    return checkpoint.until_ms or durable.FOREVER_MS


def _child_id(checkpoint: Checkpoint) -> str:
    child = checkpoint.child
    return "" if child is None else encode_execution_id(str(child[0]), child[1])


def _child_error(checkpoint: Checkpoint) -> messages.ChildError | None:
    error = checkpoint.error
    if error is None:
        return None
    return messages.ChildError(
        _CHILD_STATES.get(error.error_type, "dead"),
        error_type=error.error_type,
        message=error.message,
        backtrace=error.backtrace,
    )
