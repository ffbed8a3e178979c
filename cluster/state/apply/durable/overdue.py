"""Lets a child or a step that a deadline has stopped resume with its parent or its workflow.

It has failed, and a new job would repeat its steps with new keys. So it first becomes a dead
letter, and is then replayed like any other. So are the descendants that were cancelled with it.
"""

from __future__ import annotations

from itertools import dropwhile
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply.durable.endings import CANCELLED_WITH_PARENT
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.expiry import expires_ms
from timeball.cluster.state.model.records import Execution, ExecutionState, JobState
from timeball.cluster.state.model.sizes import kept_bytes
from timeball.cluster.state.model.transitions import TransitionEvent, move
from timeball.cluster.state.schema import durable, feature_levels
from timeball.cluster.state.schema.durable import Checkpoint, CheckpointKind, CheckpointStatus
from timeball.cluster.state.store import Store

_CLEANUP: Final = "$cleanup"
"""The checkpoint that precedes those of a clean-up."""


def was_stopped(call: Checkpoint) -> bool:
    """Return whether a deadline, or the end of its parent, has cancelled the child of a call."""
    is_overdue = call.error is not None and call.error.error_type == durable.DEADLINE_ERROR
    return is_overdue or call.error == CANCELLED_WITH_PARENT


def can_resume(level: int, execution: Execution) -> bool:
    """Return whether a cancelled execution has begun work that no clean-up step has undone."""
    if level < feature_levels.RESUMED_OVERDUE or execution.state is not ExecutionState.CANCELLED:
        return False
    cleanup = () if execution.table is None else _cleanup_of(execution.table)
    has_undone = any(not name.startswith(durable.OWN_PREFIX) for name in cleanup)
    return execution.token > 0 and execution.job.recurrence is None and not has_undone


def make_dead(store: Store, execution: Execution) -> None:
    """Move an execution that `can_resume` from the finished ones to the dead letters."""
    store.will_change(execution)
    store.refund(execution)
    store.finished_bytes -= kept_bytes(execution)
    store.no_longer_finished.append(execution)
    undo_cancellation(execution, store.log_time_ms)
    store.dead[execution] = None
    store.dead_bytes += kept_bytes(execution)
    store.charge(execution)
    counts = store.queues[execution.job.queue]
    counts.cancelled -= 1
    counts.dead += 1


def undo_cancellation(execution: Execution, now_ms: int) -> None:
    """Change the record of a cancelled execution into that of one that has just died."""
    move(execution, TransitionEvent.REPLAY, ExecutionState.DEAD)
    execution.job.state = JobState.COMPLETED
    execution.cancel_requested = False
    execution.finished_ms, execution.due_ms = now_ms, min(execution.due_ms, now_ms)
    if execution.table is not None:
        execution.table = uncancelled(execution.table)
    if expires_ms(execution):  # it has started in time
        execution.table = execution.table or ExecutionTable()
        execution.table.has_suspended = True


def uncancelled(cancelled: ExecutionTable) -> ExecutionTable:
    """Return a copy of a table, in which a replay tries all interrupted waits again."""
    table = ExecutionTable.from_record(cancelled.stored())
    table.drop(_cleanup_of(table))
    table.cleanup, table.skips_cleanup, table.failure_reported = None, False, False
    retried = dict.fromkeys(table.recent_failures)
    for one in list(table.checkpoints.values()):
        is_interrupted = one.error is not None and one.error.error_type == durable.INTERRUPTED
        if not (is_interrupted or one.name in table.children or one.error == CANCELLED_WITH_PARENT):
            continue
        retried[one.name] = None
        if one.child is not None:
            table.put(replace(one, status=CheckpointStatus.FAILED, error=CANCELLED_WITH_PARENT))
        elif one.kind is CheckpointKind.SLEEP:  # it keeps its end
            table.put(replace(one, status=CheckpointStatus.PENDING, finished_ms=0, error=None))
            del retried[one.name]
    table.recent_failures = list(retried)
    return table


def _cleanup_of(table: ExecutionTable) -> set[str]:
    return set(dropwhile(_CLEANUP.__ne__, table.checkpoints))
