"""Calls that wait for a job which is not their child. They never cancel or replay that job.

Its outcome is copied in the entry that ends it. The job knows nothing of its waiters: the store
derives them from the tables of unfinished executions.

Such a call names its job in another field than a child, so no rule for children reaches it. A
waiter without room for the result loses its wait, and asks again when it has room.

A call with an `awaited_time` waits for whichever run of a schedule is the latest of that time.
"""

from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply import waits
from timeball.cluster.state.apply.budget import may_grow
from timeball.cluster.state.apply.durable import backpressure, endings, overdraft, tables
from timeball.cluster.state.indexes.durable import NO_TIME, awaited_ms
from timeball.cluster.state.model.awaited_times import outcome_of_time
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.run_facts import time_of
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.definitions import AttemptError
from timeball.cluster.state.schema.durable import (
    CHILD_UNKNOWN,
    Awaited,
    AwaitedTime,
    Checkpoint,
    CheckpointStatus,
    Ending,
)
from timeball.cluster.state.store import Store

UNKNOWN: Final = Ending(
    error=AttemptError(CHILD_UNKNOWN, "there is no such job, or it is no longer stored")
)


def awaited_by(store: Store, call: Checkpoint) -> Execution | None:
    """Return the execution that a call waits for, if it is in memory and is not its child."""
    return None if call.awaited is None else waits.wait_of(store, call).other


def new_wait(
    store: Store,
    pending: Checkpoint,
    awaited: Awaited,
    time: AwaitedTime | None,
    archived: Ending | None,
) -> Checkpoint | None:
    """Return the checkpoint to store; None if the job has left memory since the leader looked."""
    call = replace(pending, awaited=awaited, awaited_time=time)
    other = None if archived is not None else awaited_by(store, call)
    if time is not None and archived is None:
        outcome = outcome_of_time(store.jobs.get(awaited.job), time.time_ms)
        if outcome is None:
            return call
        other = outcome if isinstance(outcome, Execution) else None
    if other is not None and other.state not in TERMINAL:
        return call
    if other is not None:
        call = _with_queue_of(call, other)
        archived = endings.ending_of(other, "job")
    # The state cannot read the archive. The write is refused, and its retry brings the outcome.
    if archived is None:
        return None
    status = CheckpointStatus.DONE if archived.error is None else CheckpointStatus.FAILED
    call = replace(call, value=archived.result, error=archived.error)
    return replace(call, status=status, finished_ms=store.log_time_ms)


def waiting_instead(table: ExecutionTable, checkpoint: Checkpoint) -> Checkpoint:
    """Return a checkpoint of `table` for another execution, which does not own its child."""
    if checkpoint.child is None:
        return checkpoint
    # A continuation must not cancel or replay the children of its original.
    queues = table.queues.get(checkpoint.child[0], ("",))
    return replace(checkpoint, child=None, awaited=Awaited(*checkpoint.child, queues, True))


def note_wait(store: Store, waiter: Execution, call: Checkpoint) -> None:
    """Index a wait that has just been stored."""
    if call.status is CheckpointStatus.PENDING:
        store.durable.add_wait(waiter, call)
    elif call.status is CheckpointStatus.FAILED:
        tables.table_of(store, waiter).recent_failures.append(call.name)


def execution_ended(store: Store, ended: Execution) -> None:
    """Give an execution's outcome to those that wait for it, and end its own waits."""
    index = store.durable
    job_id = ended.job.id
    index.forget_waits(ended)
    if job_id not in index.waiters:
        return
    for waiter, call in _waits_for(store, job_id, [NO_TIME, time_of(ended)]):
        assert call.awaited is not None
        if call.awaited_time is not None:
            _review(store, waiter, call, ended.job)
        # A one-shot job may have been rescheduled, which changes its nominal time.
        elif ended.job.recurrence is None or call.awaited.nominal_ms == ended.nominal_ms:
            store.will_change(waiter)
            _deliver(store, waiter, call, ended)


def review_times(store: Store, job: Job) -> None:
    """End those waits for a schedule's times that its end, or its move, has decided."""
    for waiter, call in _waits_for(store, job.id):
        if call.awaited_time is not None:
            _review(store, waiter, call, job)


def follow_move(store: Store, old: Job, new: Job, moves: Callable[[Execution], bool]) -> None:
    """Let the waits for a schedule's times go to its new job, unless their run stays in the old."""
    assert new.recurrence is not None
    for waiter, call in _waits_for(store, old.id):
        run = awaited_by(store, call)
        if call.awaited_time is None or (run is not None and not moves(run)):
            continue
        assert call.awaited is not None
        store.will_change(waiter)
        awaited = replace(call.awaited, job=new.id)
        time = replace(call.awaited_time, schedule=new.recurrence.name)
        moved = replace(call, awaited=awaited, awaited_time=time)
        tables.table_of(store, waiter).put(moved)
        store.recharge(waiter)
        store.durable.add_wait(waiter, moved)


def _waits_for(
    store: Store, job_id: int, times: list[int] | None = None
) -> Iterator[tuple[Execution, Checkpoint]]:
    """Yield the pending calls that wait for a job, or for these of its times. Forget ended ones."""
    for waiter, name, time_ms in store.durable.waits_for(job_id, times):
        table = tables.table_of(store, waiter)
        if _is_pending(table, name, job_id, time_ms):
            yield waiter, table.checkpoints[name]
        if not _is_pending(table, name, job_id, time_ms):
            store.durable.discard_wait(waiter, job_id, name, time_ms)


def _is_pending(table: ExecutionTable, name: str, job_id: int, time_ms: int) -> bool:
    """A wait may have timed out, or have been dropped and its name used for another."""
    return table.awaited.get(name) == job_id and awaited_ms(table.checkpoints[name]) == time_ms


def _review(store: Store, waiter: Execution, call: Checkpoint, job: Job) -> None:
    """End the wait for a time, if its schedule has an outcome for it."""
    assert call.awaited_time is not None
    outcome = outcome_of_time(job, call.awaited_time.time_ms)
    if outcome is None:
        return
    store.will_change(waiter)
    if isinstance(outcome, Execution):
        _deliver(store, waiter, call, outcome)
    else:
        _settle(store, waiter, call, outcome)


def _deliver(store: Store, waiter: Execution, call: Checkpoint, ended: Execution) -> None:
    """Any number may wait for a large result. One without room asks again when it next runs."""
    assert call.awaited is not None
    table = tables.table_of(store, waiter)
    size = len(ended.result)
    if size and not backpressure.take_room(store, waiter, size, is_woken=True):
        # A running task may be waiting on this checkpoint, and one that has inherited a call would
        # create a second child if that were dropped. Both get the result in spite of the limit.
        if waiter.state is ExecutionState.SCHEDULED and not call.awaited.was_called:
            if call.name in table.waiting_for:
                tables.wake(store, waiter)
            table.drop({call.name})
            store.recharge(waiter)
            return
        overdraft.charge(store, waiter, size, is_woken=True)
    _settle(store, waiter, _with_queue_of(call, ended), endings.ending_of(ended, "job"))


def _settle(store: Store, waiter: Execution, call: Checkpoint, ending: Ending) -> None:
    table = tables.table_of(store, waiter)
    has_memory = may_grow(store, waiter.job.queue, 0)
    settled = endings.with_ending(store.level, table, call, ending, has_memory=has_memory)
    tables.settle(store, waiter, settled)


def _with_queue_of(call: Checkpoint, ended: Execution) -> Checkpoint:
    awaited = call.awaited
    assert awaited is not None
    # The job may have moved. Its queues are stored, because they decide who may read the outcome.
    queues = tuple(dict.fromkeys((awaited.queues[0], ended.job.queue)))
    return replace(call, awaited=replace(awaited, nominal_ms=ended.nominal_ms, queues=queues))


def wait_again(store: Store, waiter: Execution) -> None:
    """Take up the pending waits of an execution that has just been replayed or continued.

    A wait whose job has left memory is dropped, so that the worker has it read from the archive.
    For a call, that would create a second child. A wait for a time is dropped too, because its
    schedule may have another job by now.
    """
    table = tables.table_of(store, waiter)
    for key in table.requests:
        store.durable.add_asker(waiter, key)
    for name in sorted(table.awaited):
        call = table.checkpoints[name]
        other = awaited_by(store, call)
        assert call.awaited is not None
        if call.awaited_time is not None:
            table.drop({name})
        elif other is not None and other.state not in TERMINAL:
            note_wait(store, waiter, call)
        elif other is not None:
            _deliver(store, waiter, call, other)
        elif call.awaited.was_called:
            _settle(store, waiter, call, UNKNOWN)
        else:
            table.drop({name})
