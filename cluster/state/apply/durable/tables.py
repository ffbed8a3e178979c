"""Changes a table, and keeps the sizes and the due time of its execution in step.

Every checkpoint is settled by `settle`, which wakes an execution that waits for it. The caller has
looked the execution up for a change.

Progress and warnings are only for display, so they are dropped while memory is short. Warnings are
stored in the execution's table, so that an execution without any costs nothing.
"""

from msgspec.structs import replace

from timeball.cluster.state.apply import waits
from timeball.cluster.state.apply.budget import may_grow
from timeball.cluster.state.indexes.deadlines import counts_from_ms
from timeball.cluster.state.model.durable import TABLE_BYTES, ExecutionTable, warning_bytes
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.timetables import first_in_line, was_ahead
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.durable import (
    FOREVER_MS,
    Checkpoint,
    CheckpointKind,
    CheckpointStatus,
)
from timeball.cluster.state.schema.operations import Annotate
from timeball.cluster.state.store import Store

_FAILURES = (CheckpointStatus.FAILED, CheckpointStatus.TIMED_OUT)


def table_of(store: Store, execution: Execution) -> ExecutionTable:
    """Return an unfinished execution's table, creating it if necessary."""
    table = execution.table
    if table is None:
        table = execution.table = ExecutionTable()
        store.recharge(execution)
    return table


def add(store: Store, execution: Execution, checkpoint: Checkpoint) -> None:
    """Store a new checkpoint. The task has gone on, so it has handled the failures before it."""
    table = table_of(store, execution)
    free_handled_keys(store, table)
    table.recent_failures = []
    table.put(checkpoint)
    store.recharge(execution)


def free_handled_keys(store: Store, table: ExecutionTable) -> None:
    """Free the keys of the dead children that a task has gone on without.

    No replay of the task runs them again, nor the children that they have died of.
    """
    keys = store.durable.keys
    parents = [table] if table.recent_failures and keys.dead else []
    for parent in parents:  # which grows
        for name in parent.recent_failures:
            identity = parent.checkpoints[name].child
            if identity is None:
                continue
            keys.discard_dead(identity)
            child = store.execution(identity[0], identity[1])
            if child is not None and child.state is ExecutionState.DEAD and child.table is not None:
                parents.append(child.table)


def settle(store: Store, execution: Execution, checkpoint: Checkpoint) -> Checkpoint:
    """Replace a pending checkpoint of an unfinished or dead execution with its outcome."""
    table = execution.table
    assert table is not None
    assert table.checkpoints[checkpoint.name].status is CheckpointStatus.PENDING
    checkpoint = replace(checkpoint, finished_ms=store.log_time_ms)
    size_before = table.size
    table.put(checkpoint)
    if checkpoint.status in _FAILURES:
        # A replay of the dead letter tries these again, unless a later checkpoint is stored.
        table.recent_failures.append(checkpoint.name)
    # A dead parent still gets its children's outcomes, and retention limits the letters by size.
    if execution.state is ExecutionState.DEAD:
        store.dead_bytes += table.size - size_before
    store.recharge(execution)
    store.events.ended_waits.append(execution.token)
    if checkpoint.name in table.waiting_for:
        wake(store, execution)
    return checkpoint


def settle_if_due(store: Store, execution: Execution, checkpoint: Checkpoint) -> Checkpoint:
    """End a wait whose deadline has come by log time, or whose reply has. Return it as stored."""
    if waits.has_outcome(store, checkpoint):
        return settle(store, execution, replace(checkpoint, status=CheckpointStatus.DONE))
    if checkpoint.remaining_ms(store.log_time_ms) != 0:
        return checkpoint
    is_sleep = checkpoint.kind is CheckpointKind.SLEEP
    status = CheckpointStatus.DONE if is_sleep else CheckpointStatus.TIMED_OUT
    return settle(store, execution, replace(checkpoint, status=status))


def wake(store: Store, execution: Execution) -> None:
    """Make a suspended execution due now."""
    end_suspension(store, execution)
    store.discard_pending(execution)
    execution.due_ms = min(execution.due_ms, store.log_time_ms)
    store.add_pending(execution)
    store.touched.append(execution)
    # A schedule's line is ordered by due time too, so another run may now be its first.
    first = first_in_line(execution.job, store.level)
    if first is not None and first is not execution:
        store.touched.append(first)


def resume(store: Store, execution: Execution) -> None:
    """Settle the deadlines that a claimed execution waited for. Its delivery then has them."""
    table = execution.table
    assert table is not None
    begin_turn(store, execution)
    names = list(table.waiting_for)
    end_suspension(store, execution)
    for name in names:
        settle_if_due(store, execution, table.checkpoints[name])


def begin_suspension(store: Store, execution: Execution, names: tuple[str, ...]) -> None:
    """Mark a scheduled execution as waiting for these pending checkpoints, or as snoozing."""
    table = execution.table
    assert table is not None
    table.suspended = True
    table.waiting_for = dict.fromkeys(names)
    store.queues[execution.job.queue].suspended += 1
    store.durable.suspended += 1
    store.durable.add_awaiting(execution)


def end_suspension(store: Store, execution: Execution) -> None:
    """Undo `begin_suspension`, if the execution is suspended."""
    table = execution.table
    if table is not None and table.suspended:
        store.durable.remove_awaiting(execution)
        table.suspended = False
        table.waiting_for = {}
        store.queues[execution.job.queue].suspended -= 1
        store.durable.suspended -= 1


def start_deadline(store: Store, execution: Execution, from_ms: int = 0) -> None:
    """Count the job's deadline, if it has one, from `from_ms`, or else from when it can first run.

    That is the nominal time for most executions, which therefore need no table. The time is not
    known yet for one that waits for its turn.
    """
    if execution.job.options.deadline_ms and execution.state not in TERMINAL:
        due_ms = execution.nominal_ms if execution.suspended else execution.due_ms
        from_ms = from_ms or max(0 if execution.token else due_ms, store.log_time_ms)
        # This avoids creating a table only to store the default.
        if from_ms != counts_from_ms(execution):
            table_of(store, execution).deadline_from_ms = from_ms
        if waits.delays_deadline(store, execution):
            table_of(store, execution).deadline_from_ms = FOREVER_MS
        store.deadlines.update(execution)


def begin_turn(store: Store, execution: Execution, ended: Execution | None = None) -> None:
    """Start the deadline of an execution that may have been waiting in a line, or behind `ended`.

    A line's order changes with time and with replays, so not all that wait have `FOREVER_MS`.
    """
    if not execution.job.options.deadline_ms or store.level < feature_levels.WAIT_RULES:
        return
    was_behind = ended is not None and not waits.has_run(execution) and was_ahead(ended, execution)
    if was_behind or counts_from_ms(execution) == FOREVER_MS:
        store.will_change(execution)
        start_deadline(store, execution)


def end_pause(store: Store, execution: Execution) -> None:
    """Let a paused execution be leased again."""
    table = execution.table
    if table is not None and table.pause is not None:
        table.pause = None
        store.durable.discard_paused(execution)
        store.recharge(execution)
        store.touched.append(execution)


def end_parking(store: Store, execution: Execution) -> None:
    """Record that an execution is no longer parked, if it was."""
    table = execution.table
    if table is not None and table.parked is not None:
        table.parked = None
        store.durable.discard_parked(execution)
        store.recharge(execution)


# --- progress and warnings that a report adds to its outcome -----------------------------------


def annotate(store: Store, operation: Annotate) -> None:
    """Apply each item that has the latest token of an unfinished execution."""
    for item in operation.items:
        execution = store.execution_to_change(item.job, item.nominal_ms)
        if execution is None or execution.state in TERMINAL:
            continue
        # The token of an execution that was never leased is 0, which must match nothing.
        if not item.token or item.token != execution.token:
            continue
        if item.progress:
            set_progress(store, execution, item.progress)
        for text in item.warnings:
            warn(store, execution, text)


def set_progress(store: Store, execution: Execution, progress: bytes) -> bool:
    """Replace the progress of the latest attempt. Return False if it is too large for that."""
    if len(progress) > bounds.MAX_PROGRESS_BYTES:
        return False
    grows = len(progress) > len(execution.latest.progress)
    if grows and not may_grow(store, execution.job.queue, len(progress)):
        return False
    execution.latest.progress = progress
    store.recharge(execution)
    return True


def warn(store: Store, execution: Execution, text: str) -> None:
    """Add a warning to an unfinished execution, if there is room."""
    size = warning_bytes(text) + (TABLE_BYTES if execution.table is None else 0)
    if may_grow(store, execution.job.queue, size):
        table_of(store, execution).warn(text)
        store.recharge(execution)
