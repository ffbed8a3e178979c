"""Decides which matching executions a bulk action leaves alone, and names the reason.

A preview, the leader and the state machine all decide here.
"""

from typing import Final

from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKeys
from timeball.cluster.state.indexes.workflows import Workflows
from timeball.cluster.state.model.expiry import expires_by
from timeball.cluster.state.model.records import Execution, ExecutionState, JobState
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.bulk import (
    CANCEL,
    EMPTY,
    FORCE_CANCEL,
    GO_ON,
    MOVE,
    RETRY,
    RUN_NOW,
    WAKE_PARKED,
    BulkRequest,
    Remedy,
)
from timeball.cluster.state.schema.durable import MAX_CHECKPOINTS

RUNNING: Final = "running"
SCHEDULE: Final = "schedule"
WORKFLOW_STEP: Final = "workflow_step"
WORKFLOW_GONE: Final = "workflow_gone"
CONTINUED: Final = "continued"
ALREADY_DONE: Final = "already_done"
STATE_CHANGED: Final = "state_changed"
QUEUE_KEY: Final = "queue_key"
KEY_TAKEN: Final = "key_taken"
JOB_CANCELLED: Final = "job_cancelled"
EXPIRED: Final = "expired"
NO_ROOM: Final = "no_room"
IN_OUTBOX: Final = "in_outbox"
SUSPENDED: Final = "suspended"
PAUSED: Final = "paused"
CLEANING_UP: Final = "cleaning_up"
HANDLED: Final = "handled_by_parent"
FOREIGN_LIMIT: Final = "foreign_limit"
REACTION: Final = "reaction"
NOT_PARKED: Final = "not_parked"
OTHER_DIFFERENCE: Final = "other_difference"
CANNOT_GO_ON: Final = "cannot_go_on"
NO_CHECKPOINT: Final = "no_checkpoint"
HAS_MESSAGES: Final = "has_messages"


def obstacle(
    request: BulkRequest,
    execution: Execution,
    now_ms: int,
    workflows: Workflows,
    keys: IdempotencyKeys,
) -> str:
    """Return why an action leaves an execution alone; "" if it does not, given enough room."""
    if request.kind == RETRY:
        return _to_retry(execution, now_ms, workflows)
    if execution.state in TERMINAL:
        return STATE_CHANGED
    if request.remedy is not None:
        return _of_parked(execution, request.kind, request.remedy)
    if execution.state is not ExecutionState.SCHEDULED and not request.stops_running:
        return RUNNING
    if execution.table is not None and execution.table.cleanup is not None:
        # It is cancelled already, and only a forced cancel may cut its clean-up short.
        if request.kind in (CANCEL, EMPTY):
            return CLEANING_UP
        if request.kind == FORCE_CANCEL:
            return ""
    if execution.state is not ExecutionState.SCHEDULED:
        return ALREADY_DONE if execution.cancel_requested else ""
    if request.kind == MOVE:
        return _to_move(execution, request.to_queue, workflows, keys)
    # Its schedule owns that time: a pause, a skip or an edit of the schedule changes it.
    if _is_upcoming_run(execution, now_ms):
        return SCHEDULE
    if request.kind == RUN_NOW and execution.is_paused:
        return PAUSED
    waits = execution.table is not None and execution.table.waiting_for
    if request.kind == RUN_NOW and waits and execution.due_ms > now_ms:
        return SUSPENDED  # it would only suspend again
    return ALREADY_DONE if request.kind == RUN_NOW and execution.due_ms <= now_ms else ""


def _of_parked(execution: Execution, kind: str, remedy: Remedy) -> str:
    table = execution.table
    if table is None or table.parked is None:
        return NOT_PARKED
    if remedy.difference not in ("", table.parked.difference):
        return OTHER_DIFFERENCE
    if kind == GO_ON:  # also during a try, which then is repeated at once
        has_room = len(table.checkpoints) < MAX_CHECKPOINTS
        return "" if table.parked.difference and has_room else CANNOT_GO_ON
    if execution.state is not ExecutionState.SCHEDULED:
        return RUNNING
    if kind == WAKE_PARKED:
        return PAUSED if execution.is_paused else ""
    if execution.cancel_requested:
        return CLEANING_UP
    if remedy.from_checkpoint not in table.checkpoints:
        return NO_CHECKPOINT
    has_chosen = remedy.drop_messages or remedy.keep_messages
    return (
        "" if has_chosen or not table.message_after_step(remedy.from_checkpoint) else HAS_MESSAGES
    )


def _is_upcoming_run(execution: Execution, now_ms: int) -> bool:
    """Whether it is a run of a schedule that is not due, or that the planner has yet to pass."""
    recurrence = execution.job.recurrence
    if recurrence is None or execution.token:
        return False
    planned = execution.job.timetable_advances and execution.nominal_ms == recurrence.planned_ms
    return (planned and recurrence.moves) or execution.due_ms > now_ms


def _to_retry(execution: Execution, now_ms: int, workflows: Workflows) -> str:
    if execution.state is not ExecutionState.DEAD:
        return STATE_CHANGED
    # A step is retried with its workflow, which must also reopen the steps after it.
    if execution.job.id in workflows.steps_by_job:
        return WORKFLOW_STEP
    if execution.job.state is JobState.CANCELLED:
        return JOB_CANCELLED
    return EXPIRED if expires_by(execution, max(now_ms, execution.due_ms)) else ""


def _to_move(execution: Execution, queue: str, workflows: Workflows, keys: IdempotencyKeys) -> str:
    job = execution.job
    if job.queue == queue:
        return ALREADY_DONE
    # The queue belongs to the job, so one run of a schedule cannot move alone.
    if job.recurrence is not None:
        return SCHEDULE
    # A workflow's memory and access rights go by the queues in its definition.
    if job.id in workflows.steps_by_job:
        return WORKFLOW_STEP
    # Held concurrency keys, keys that are unique in a queue (tuples) and debounce keys are all
    # indexed by queue, and the target may have the same key.
    if execution.table is not None and execution.table.holds_key:
        return QUEUE_KEY
    held = keys.kept(job.id)
    is_unique_in_queue = held is not None and isinstance(held.name, tuple)
    return QUEUE_KEY if is_unique_in_queue or job.options.debounce is not None else ""
