"""Creates the job that continues an ended execution, which itself does not change.

The leader chooses what the new table has (`history.continuations`), because the original may be
only in its archive. A large table is staged like the record of a dead letter.
"""

import msgspec

from timeball.cluster.state.apply import budget, jobs
from timeball.cluster.state.apply.durable import waiters
from timeball.cluster.state.apply.durable_operations import children
from timeball.cluster.state.archived.dead_letters import resume_children, take_staged
from timeball.cluster.state.indexes import continued
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.model.sizes import new_job_bytes
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.durable import TableRecord
from timeball.cluster.state.schema.feature_levels import REFUSED_REPEATS
from timeball.cluster.state.schema.operations import ContinueExecution
from timeball.cluster.state.schema.results import ChangeStatus, Continued
from timeball.cluster.state.snapshot.dead_letter import Family, decode_family
from timeball.cluster.state.store import Store


def continue_execution(store: Store, operation: ContinueExecution) -> Continued:
    """Create a job that begins with a table. All of it is new work."""
    new = operation.job
    encoded = take_staged(store, operation.table)
    # Another request has staged its own record since, so the leader must stage this one again.
    if not encoded:
        return Continued(ChangeStatus.OUTDATED)
    original = operation.original if store.level >= REFUSED_REPEATS else None
    if original is not None and _has_run_again(store, original, operation.earlier):
        return Continued(ChangeStatus.OUTDATED)
    family = Family(encoded, []) if operation.moved is None else decode_family(encoded)
    try:
        table = ExecutionTable.from_record(msgspec.msgpack.decode(family.record, type=TableRecord))
    except msgspec.DecodeError:
        return Continued(ChangeStatus.INVALID)
    # Like a child, it must be a new job: a key or a debounce could return an existing one.
    if not children.is_valid_child(store, new):
        return Continued(ChangeStatus.INVALID)
    resumed = {one.job for one in family.related}
    running = [table.checkpoints[name] for name, job in table.awaited.items() if job not in resumed]
    # An awaited job has left memory since the leader read it. Only the archive has its outcome.
    if any(waiters.awaited_by(store, call) is None for call in running):
        return Continued(ChangeStatus.OUTDATED)
    requires = () if new.options is None else new.options.requires
    if (no_capacity := budget.capacity_refusal(store, new.queue, requires)) is not None:
        return Continued(no_capacity.status, subject=no_capacity.subject)
    store.count_other_bytes()  # the staged table must not count twice
    if (
        no_room := budget.refusal(store, new.queue, 1, new_job_bytes(new) + table.size)
    ) is not None:
        return Continued(no_room)
    # This is the last step that can refuse, because it changes the state when it succeeds.
    if operation.moved is not None:
        refusal = resume_children(store, family.related, operation.moved)
        if refusal is not None:
            return Continued(refusal)
    execution = jobs.create_accepted(store, new)
    if original is not None:
        continued.remember(store.keys, original, execution)
    # A job that expires before it is due has ended already.
    if execution.state is ExecutionState.SCHEDULED:
        table.rewind(store.log_time_ms)  # `repair-time` does not reach the archive
        execution.table = table
        store.durable.add_pinned(execution)
        if original is not None:
            store.durable.keys.replace_dead(original, execution)
        waiters.wait_again(store, execution)
        store.recharge(execution)
    return Continued(ChangeStatus.CHANGED, execution.job.id, execution.nominal_ms)


def _has_run_again(store: Store, original: tuple[int, int], earlier: int) -> bool:
    """Whether the original was retried or continued since the leader read it."""
    execution = store.execution(*original)
    if execution is not None and execution.state not in TERMINAL:
        return True
    return continued.continuation_of(store.keys, store.log_time_ms, original) != earlier
