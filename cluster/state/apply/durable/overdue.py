"""Lets a child or a step that has run out of time resume with its parent or its workflow.

It has missed its deadline, or has expired between two attempts. A cancelled child resumes too.
A new job would repeat its steps with new keys. So it first becomes a dead
letter, and is then replayed like any other. So are the descendants that were cancelled with it.
"""

from itertools import dropwhile
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply.durable.endings import CANCELLED_WITH_PARENT
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.records import Execution, ExecutionState, JobState
from timeball.cluster.state.model.sizes import kept_bytes
from timeball.cluster.state.model.transitions import STOPPED, TransitionEvent, move
from timeball.cluster.state.schema import durable, feature_levels
from timeball.cluster.state.schema.durable import Checkpoint, CheckpointKind, CheckpointStatus
from timeball.cluster.state.store import Store

_OUT_OF_TIME: Final = (durable.DEADLINE_ERROR, durable.CHILD_EXPIRED)
_CLEANUP: Final = "$cleanup"
"""The checkpoint that precedes those of a clean-up."""


def was_stopped(call: Checkpoint) -> bool:
    """Return whether a deadline, an expiry or the end of its parent has stopped a call's child."""
    is_overdue = call.error is not None and call.error.error_type in _OUT_OF_TIME
    return is_overdue or call.error == CANCELLED_WITH_PARENT


def can_resume(level: int, now_ms: int, execution: Execution) -> bool:
    """Return whether a stopped execution has begun work that no clean-up step has undone."""
    if level < feature_levels.RESUMED_OVERDUE or execution.state not in STOPPED:
        return False
    table = execution.table or ExecutionTable()
    if has_expired(now_ms, execution) or has_undone(table):
        return False
    # Without checkpoints there is nothing to resume, so a new job takes its place.
    if execution.state is ExecutionState.SKIPPED and not table.checkpoints:
        return False
    return execution.token > 0 and execution.job.recurrence is None


def can_replay(level: int, now_ms: int, execution: Execution) -> bool:
    """Like `can_resume`, but also for a dead letter."""
    if execution.state is ExecutionState.DEAD:
        return not has_expired(now_ms, execution)
    return can_resume(level, now_ms, execution)


def has_expired(now_ms: int, execution: Execution) -> bool:
    """Return whether an absolute expiry forbids the replay of an execution."""
    # An execution that has suspended has started in time, and no longer expires.
    has_suspended = execution.table is not None and execution.table.has_suspended
    return 0 < execution.job.options.expires_ms <= now_ms and not has_suspended


def has_undone(table: ExecutionTable) -> bool:
    """Return whether a clean-up has stored a step, which may have undone earlier ones."""
    return any(not name.startswith(durable.OWN_PREFIX) for name in _cleanup_of(table))


def make_dead(store: Store, execution: Execution) -> None:
    """Move a stopped execution from the finished ones to the dead letters."""
    store.will_change(execution)
    counts = store.queues[execution.job.queue]
    if execution.state is ExecutionState.CANCELLED:
        counts.cancelled -= 1
    elif execution.state is ExecutionState.SKIPPED:
        counts.skipped -= 1
    counts.dead += 1
    store.counters.died += 1  # less replays and purges, this is the number of dead letters
    store.refund(execution)
    store.finished_bytes -= kept_bytes(execution)
    # Removing it from `finished` copies that queue, so retention does it once for the entry.
    store.no_longer_finished.append(execution)
    undo_cancellation(execution, store.log_time_ms)
    renew_expiry(store, execution)
    store.dead[execution] = None
    store.dead_bytes += kept_bytes(execution)
    store.charge(execution)


def make_stopped(store: Store, execution: Execution, ended_as: ExecutionState) -> None:
    """Undo `make_dead` for an execution that has not resumed after all. It still can later."""
    store.will_change(execution)
    counts = store.queues[execution.job.queue]
    counts.dead -= 1
    store.counters.replayed += 1  # it balances `died`, which never falls
    store.refund(execution)
    del store.dead[execution]
    store.dead_bytes -= kept_bytes(execution)
    move(execution, TransitionEvent.REPLAY, ended_as)
    if ended_as is ExecutionState.CANCELLED:
        execution.job.state = JobState.CANCELLED
        counts.cancelled += 1
    else:
        counts.skipped += 1
    execution.finished_ms = store.log_time_ms  # finished executions are in this order
    store.finished.append(execution)
    store.finished_bytes += kept_bytes(execution)
    store.charge(execution)


def undo_cancellation(execution: Execution, now_ms: int) -> None:
    """Change the record of a stopped execution into that of one that has just died."""
    move(execution, TransitionEvent.REPLAY, ExecutionState.DEAD)
    # A dead letter's job is completed. That of a cancelled job could not be replayed.
    execution.job.state = JobState.COMPLETED
    execution.cancel_requested = False
    execution.finished_ms = now_ms
    execution.due_ms = min(execution.due_ms, now_ms)
    if execution.table is not None:
        execution.table = uncancelled(execution.table)
    elif execution.job.options.expires_after_ms:
        execution.table = ExecutionTable()  # for `renew_expiry`


def renew_expiry(store: Store, dead: Execution) -> None:
    """Count `expires_after_ms` from now, as it would for a new job in the place of this one."""
    has_level = store.level >= feature_levels.RESUMED_OVERDUE
    if has_level and dead.table is not None and dead.job.options.expires_after_ms:
        dead.table.expiry_from_ms = store.log_time_ms


def uncancelled(cancelled: ExecutionTable) -> ExecutionTable:
    """Return a copy of a table, in which a replay tries all interrupted waits again."""
    table = ExecutionTable.from_record(cancelled.stored())
    table.drop(_cleanup_of(table))
    table.cleanup = None
    table.skips_cleanup = False
    table.failure_reported = False
    # A replay tries only `recent_failures` again; see `replays`.
    retried = dict.fromkeys(table.recent_failures)
    for one in list(table.checkpoints.values()):
        is_interrupted = one.error is not None and one.error.error_type == durable.INTERRUPTED
        if not (is_interrupted or one.name in table.children or one.error == CANCELLED_WITH_PARENT):
            continue
        retried[one.name] = None
        if one.child is not None:
            # This error makes the replay resume the child too; see `was_stopped`.
            table.put(replace(one, status=CheckpointStatus.FAILED, error=CANCELLED_WITH_PARENT))
        elif one.kind is CheckpointKind.SLEEP:  # it keeps its end
            table.put(replace(one, status=CheckpointStatus.PENDING, finished_ms=0, error=None))
            del retried[one.name]
    table.recent_failures = list(retried)
    return table


def _cleanup_of(table: ExecutionTable) -> set[str]:
    return set(dropwhile(_CLEANUP.__ne__, table.checkpoints))
