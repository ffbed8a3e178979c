"""Prepares the table of a dead execution that has just been replayed.

A replay resumes. It tries again only what the task has not handled: the calls that failed, and the
receives that timed out, after its last checkpoint was created, and the calls that its worker has
named. A child that is still a dead letter is replayed too, so that it resumes in turn and is not
created twice. A call whose child is outside `Store.scope` stays as it is. For a child that has
missed its deadline, see `overdue`.
"""

from collections.abc import Callable
from itertools import dropwhile
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply.durable import overdue, streams, waiters
from timeball.cluster.state.apply.durable.endings import abandon, child_of, settle_call
from timeball.cluster.state.apply.durable.tables import settle, table_of
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.transitions import STOPPED, TERMINAL
from timeball.cluster.state.schema.api_keys import in_scope
from timeball.cluster.state.schema.definitions import AttemptError
from timeball.cluster.state.schema.durable import (
    CHILD_CANCELLED,
    CHILD_RESULT_TOO_LARGE,
    CHILD_UNKNOWN,
    OWN_PREFIX,
    Checkpoint,
    CheckpointStatus,
    Parent,
)
from timeball.cluster.state.schema.feature_levels import (
    REFUSED_REPEATS,
    RESUMED_OVERDUE,
    RETRIED_OVERDUE,
)
from timeball.cluster.state.schema.results import ItemResult
from timeball.cluster.state.store import Store

Reopen = Callable[[Store, Execution], ItemResult]
"""Schedules a dead execution again, without looking at its table."""

_UNKNOWN: Final = AttemptError(
    CHILD_UNKNOWN,
    "the child ended while its parent was a dead letter, and its outcome is no longer stored;"
    " replay the parent once more to run the child again",
)


def has_checkpoint(store: Store, execution: Execution, name: str) -> bool:
    """Return whether an execution can be replayed from this checkpoint ("": none)."""
    table = execution.table
    if not name or table is None:
        return not name
    dropped = list(dropwhile(lambda one: one.name != name, table.checkpoints.values()))
    return bool(dropped) and all(_may_change(store, table, one) for one in dropped)


def _may_change(store: Store, table: ExecutionTable, checkpoint: Checkpoint) -> bool:
    if not store.scope or checkpoint.child is None:
        return True
    job = store.jobs.get(checkpoint.child[0])
    # The table remembers the queue of a child that has left memory.
    return in_scope(store.scope)(job.queue if job else table.last_queue(checkpoint.child[0]))


def children_first(executions: list[Execution | None]) -> list[int]:
    """Return the order in which to replay a batch, so that no parent replays one of the others."""

    def key(place: int) -> int:
        one = executions[place]
        is_child = one is not None and one.table is not None and one.table.parent is not None
        # A child is created after its parent, so descending ids put descendants first.
        return -one.job.id if one is not None and is_child else 0

    return sorted(range(len(executions)), key=key)


def prepare(
    store: Store,
    execution: Execution,
    from_checkpoint: str,
    reopen: Reopen,
    *,
    drop_messages: bool = False,
) -> None:
    """Update the tables of a replayed execution and of the dead children that it needs."""
    if from_checkpoint:
        drop_from(store, execution, from_checkpoint, drop_messages)
    replayed = [execution]
    while replayed:
        parent = replayed.pop()
        # A replay is a new start, which rate limits count.
        table_of(store, parent).continues = False
        replayed += _retry_failures(store, parent, reopen)
        _settle_ended_calls(store, parent)
        waiters.wait_again(store, parent)
        _update_shared_streams(store, parent)
        store.recharge(parent)


def accept_result(store: Store, call: Parent, child_id: int, result: bytes) -> None:
    """Give a dead parent the result of a failed child that has since succeeded on its own."""
    parent = store.execution_to_change(call.job, call.nominal_ms)
    if parent is None or parent.state is not ExecutionState.DEAD or parent.table is None:
        return
    table = parent.table
    if call.checkpoint not in table.recent_failures:
        return
    failed = table.checkpoints[call.checkpoint]
    is_its_child = failed.child is not None and failed.child[0] == child_id
    if is_its_child and table.fits(store.level, len(result)):
        size_before = table.size
        table.put(replace(failed, status=CheckpointStatus.DONE, value=result, error=None))
        table.recent_failures.remove(call.checkpoint)
        store.dead_bytes += table.size - size_before
        store.recharge(parent)


def drop_from(store: Store, execution: Execution, name: str, drop_messages: bool) -> None:
    """Discard a checkpoint and all later ones, so that their steps run again."""
    table = table_of(store, execution)
    dropped = set(dropwhile(lambda other: other != name, table.checkpoints))
    unwanted = [job_id for call, job_id in table.children.items() if call in dropped]
    abandon(store, unwanted, store.scope)
    if table.streams is not None:
        table.streams.discard(lambda source: source.removeprefix(OWN_PREFIX) in dropped)
    table.drop(dropped, drop_messages)
    # The steps that run again must get new idempotency keys, which include the generation.
    table.generation += 1


def _retry_failures(store: Store, parent: Execution, reopen: Reopen) -> list[Execution]:
    """Make each recent failure pending again, or drop it. Return the children that it replayed."""
    table = table_of(store, parent)
    replayed = []
    dropped = set()
    failures = table.recent_failures
    table.recent_failures = []
    for name in failures:
        failed = table.checkpoints[name]
        if not _may_change(store, table, failed):
            table.recent_failures.append(name)
            continue
        child = None if failed.child is None else child_of(store, failed.child[0])
        if child is None or not _takes_up_stopped(store, child, failed):
            child = _usable_child(child, failed)
        if child is not None and child.state is ExecutionState.DEAD:
            store.will_change(child)
            overdue.renew_expiry(store, child)
            if reopen(store, child) is ItemResult.ACCEPTED:
                replayed.append(child)
            else:
                child = None
        if child is None:
            # Without its checkpoint, the task makes the call again, which creates a new child.
            dropped.add(name)
        else:
            table.put(replace(failed, status=CheckpointStatus.PENDING, finished_ms=0, error=None))
    if dropped:
        table.drop(dropped)
    return replayed


def _takes_up_stopped(store: Store, child: Execution, failed: Checkpoint) -> bool:
    """Prepare a child that was told to stop. Return whether its call keeps it."""
    # The call has the child's first failure if the child has since been retried on its own.
    was_stopped = overdue.was_stopped(failed) or (
        store.level >= RETRIED_OVERDUE and child.missed_deadline
    )
    # A new child would repeat the steps of one that an operator has cancelled.
    if store.level >= REFUSED_REPEATS and failed.error is not None:
        was_stopped |= failed.error.error_type == CHILD_CANCELLED
    if store.level < RESUMED_OVERDUE or child.table is None or not was_stopped:
        return False
    if overdue.can_resume(store.level, store.log_time_ms, child):
        overdue.make_dead(store, child)
    elif child.state not in TERMINAL and (child.cancel_requested or child.table.abandoned):
        store.will_change(child)
        child.table.replay_scope = store.scope or ("*",)  # see `children.resume_stopped`
    return child.state not in STOPPED  # it may have succeeded before it could be stopped


def _usable_child(child: Execution | None, failed: Checkpoint) -> Execution | None:
    """Return the child of a failed call, if it can still give the call a result."""
    if child is None or child.table is None or child.cancel_requested:
        return None
    if child.state in (ExecutionState.CANCELLED, ExecutionState.SKIPPED):
        return None
    # That child has succeeded, and its stored result would not fit this time either.
    too_large = failed.error is not None and failed.error.error_type == CHILD_RESULT_TOO_LARGE
    return None if too_large else child


def _settle_ended_calls(store: Store, parent: Execution) -> None:
    """A child may have ended while its parent was only in the archive."""
    table = table_of(store, parent)
    for name, job_id in sorted(table.children.items()):
        child = child_of(store, job_id)
        if child is None:
            failed = replace(table.checkpoints[name], status=CheckpointStatus.FAILED)
            settle(store, parent, replace(failed, error=_UNKNOWN))
        elif child.state in TERMINAL:
            settle_call(store, parent, name, child)


def _update_shared_streams(store: Store, parent: Execution) -> None:
    """A dead parent gets neither the items of its children, nor their discards."""
    failed = []
    for call in table_of(store, parent).checkpoints.values():
        if call.child is not None and call.status is CheckpointStatus.FAILED:
            failed.append(call.name)
        elif call.child is not None and (child := child_of(store, call.child[0])) is not None:
            streams.catch_up(store, parent, child)
    streams.discard_calls(store, parent, failed)
