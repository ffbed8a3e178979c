"""What the end of an execution means for its parent and its children.

A child's outcome is copied into its parent's checkpoint in the entry that ends it, so retention may
remove the child at any time. Nothing here recurses: children are only marked for cancellation.

Each entry cancels a bounded number of them, so a tree of any size stalls no node. The children of a
parent that succeeds, dies or restarts go on.
"""

from collections.abc import Iterable
from heapq import heappush
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply.budget import may_grow
from timeball.cluster.state.apply.durable.streams import discard_calls
from timeball.cluster.state.apply.durable.successors import give_key_back
from timeball.cluster.state.apply.durable.tables import free_handled_keys, settle
from timeball.cluster.state.model.durable import ExecutionTable, checkpoint_bytes
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.run_facts import has_failed
from timeball.cluster.state.model.transitions import STOPPED, TERMINAL
from timeball.cluster.state.schema import durable, feature_levels
from timeball.cluster.state.schema.api_keys import Scope, in_scope
from timeball.cluster.state.schema.definitions import AttemptError
from timeball.cluster.state.schema.durable import Checkpoint, CheckpointStatus, Ending
from timeball.cluster.state.store import Store

CANCELLED_WITH_PARENT: Final = AttemptError(
    durable.CHILD_CANCELLED, "the child was cancelled with its parent"
)
_SUMMARY_BYTES: Final = 100
"""Of an error's type and of its message. A failure is stored even if the table is full."""


def execution_ended(store: Store, execution: Execution) -> None:
    """Handle the end of an execution that has a table.

    The children of one that succeeded or died go on: a replay of the dead one needs their results.
    """
    table = execution.table
    assert table is not None
    store.durable.clear_debt(execution)
    store.durable.discard_pinned(execution)
    store.durable.cleaning_up.pop(execution, None)
    for key in table.requests:
        store.durable.discard_asker(execution, key)
    table.abandoned = table.failure_reported = False
    if execution.state is ExecutionState.SUCCEEDED:
        free_handled_keys(store, table)
    # A cancelled task may have called further children before it stopped. `table.scope` keeps their
    # cancellation within the queues of the API key that asked for it.
    if execution.cancel_requested or execution.state in STOPPED:
        abandon(store, table.children.values(), table.scope or store.scope)
    replay_scope = table.replay_scope
    table.scope = table.replay_scope = ()
    # A successor may end while the job that had its idempotency key is still running.
    give_key_back(store, execution)
    link = table.parent
    if link is None:
        return
    parent = store.execution(link.job, link.nominal_ms)  # it gets the outcome, whatever its queue
    if parent is None or parent.table is None:
        return
    store.will_change(parent)
    if not awaits_child(parent, link.checkpoint, execution):
        return
    # The parent was replayed while this child was stopping. The call stays pending, and
    # `children.resume_stopped` replays the child at the end of the entry.
    if replay_scope and execution.state is ExecutionState.CANCELLED:
        store.durable.stopped.append((parent, execution, replay_scope))
        return
    # The parent may catch the error, so notification rules do not count this death yet.
    if has_failed(execution) and parent.state is not ExecutionState.DEAD:
        table.failure_reported = store.level >= feature_levels.HANDLED_FAILURES
    settle_call(store, parent, link.checkpoint, execution)


def awaits_child(parent: Execution, name: str, child: Execution) -> bool:
    """Return whether an unfinished or dead execution has this pending call of a child."""
    # A dead parent still takes outcomes, because its replay resumes from its checkpoints.
    has_ended = parent.state in TERMINAL and parent.state is not ExecutionState.DEAD
    table = None if has_ended else parent.table
    return table is not None and table.children.get(name) == child.job.id


def settle_call(store: Store, parent: Execution, name: str, child: Execution) -> Checkpoint:
    """Store the outcome of a child that has ended in its parent's pending checkpoint."""
    table = parent.table
    assert table is not None
    table.note_end(child.job.id, child.job.queue)
    has_memory = may_grow(store, parent.job.queue, 0)
    call = call_outcome(store.level, table, name, child, has_memory=has_memory)
    is_stopping = parent.cancel_requested and not parent.cleans_up
    is_cancelled = child.state is ExecutionState.CANCELLED
    if is_stopping and is_cancelled and store.level >= feature_levels.RESUMED_OVERDUE:
        # A replay of the parent recognises this error, and resumes the child; see `overdue`.
        call = replace(call, error=CANCELLED_WITH_PARENT)
    if call.status is CheckpointStatus.FAILED:
        # The stream items that a failed child has shared are removed from its parent.
        discard_calls(store, parent, [name])
    return settle(store, parent, call)


def call_outcome(
    level: int, table: ExecutionTable, name: str, child: Execution, *, has_memory: bool
) -> Checkpoint:
    """Return a pending call as it is once its child has ended."""
    # The nominal time changes if the child is rescheduled.
    call = replace(table.checkpoints[name], child=(child.job.id, child.nominal_ms))
    return with_ending(level, table, call, ending_of(child, "child"), has_memory=has_memory)


def ending_of(ended: Execution, noun: str) -> Ending:
    """Return the outcome of an execution. `noun` is what its error calls it."""
    if ended.state is ExecutionState.SUCCEEDED:
        return Ending(ended.result)
    return Ending(error=_error_of(ended, noun))


def with_ending(
    level: int, table: ExecutionTable, call: Checkpoint, ending: Ending, *, has_memory: bool
) -> Checkpoint:
    """Return a pending call with as much of an outcome as fits."""
    if ending.error is not None:
        error = ending.error
    elif table.fits(level, len(ending.result)):
        return replace(call, status=CheckpointStatus.DONE, value=ending.result)
    else:
        limit = durable.max_table_bytes(level)
        detail = f"with this result, the checkpoints would exceed {limit} bytes"
        error = AttemptError(durable.CHILD_RESULT_TOO_LARGE, detail)
    failed = replace(call, status=CheckpointStatus.FAILED, error=error)
    if has_memory and table.fits(level, checkpoint_bytes(failed)):
        return failed
    summary = AttemptError(_start_of(level, error.error_type), _start_of(level, error.message))
    return replace(failed, error=summary)


def _start_of(level: int, text: str) -> str:
    data = text.encode()
    mark = "…" if len(data) > _SUMMARY_BYTES and level >= feature_levels.MARKED_SUMMARIES else ""
    return data[: _SUMMARY_BYTES - len(mark.encode())].decode(errors="ignore") + mark


def _error_of(child: Execution, noun: str) -> AttemptError:
    if child.missed_deadline:
        return AttemptError(durable.DEADLINE_ERROR, f"the {noun} did not finish by its deadline")
    if child.state is ExecutionState.CANCELLED:
        return AttemptError(durable.CHILD_CANCELLED, f"the {noun} was cancelled")
    if child.state is ExecutionState.SKIPPED:
        return AttemptError(durable.CHILD_EXPIRED, f"the {noun} expired before it could finish")
    error = child.latest.error
    if error is None or not (error.error_type or error.message):
        return AttemptError(durable.CHILD_DEAD, f"the {noun} died: {child.reason}")
    return error


def abandon(store: Store, job_ids: Iterable[int], scope: Scope) -> None:
    """Mark the unfinished children in a scope, so that `children.cancel_abandoned` cancels them."""
    may_cancel = in_scope(scope)
    for job_id in job_ids:
        child = child_of(store, job_id)
        if child is None or child.state in TERMINAL or child.table is None:
            continue
        if may_cancel(child.job.queue) and not (child.table.abandoned or child.cancel_requested):
            store.will_change(child)
            # The mark and the scope are stored, because the cancellation may follow in a later
            # entry.
            child.table.abandoned = True
            child.table.scope = scope
            heappush(store.durable.abandoned, job_id)


def skip_cleanups_of_children(store: Store, table: ExecutionTable) -> None:
    """Mark the unfinished descendants in the store's scope for a forced cancellation."""
    may_cancel = in_scope(store.scope)
    parents = [table]
    while parents:
        # `table.children` has only pending calls, and a parent's clean-up has already failed those.
        for call in parents.pop().checkpoints.values():
            child = None if call.child is None else child_of(store, call.child[0])
            if child is None or child.table is None or not may_cancel(child.job.queue):
                continue
            if child.state is ExecutionState.CANCELLED:  # its own children may be cleaning up
                parents.append(child.table)
            elif child.state not in TERMINAL:
                store.will_change(child)
                child.table.abandoned = child.table.skips_cleanup = True
                child.table.scope = store.scope
                heappush(store.durable.abandoned, child.job.id)


def child_of(store: Store, job_id: int) -> Execution | None:
    """Return the execution of a child's job; None if it has left memory."""
    job = store.jobs.get(job_id)
    return job.executions if job is not None and isinstance(job.executions, Execution) else None
