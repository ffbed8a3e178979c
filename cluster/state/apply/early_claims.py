"""Grants a lease in the entry that creates or wakes its execution, which saves a commit.

The leader proposes such a claim before it can know what the entry does. So the claim is refused
whenever the leader would have had something to decide: an order, a turn at a limit, or a batch.
"""

# Compiled with mypyc.

from msgspec.structs import replace

from timeball.cluster.state.apply import leases
from timeball.cluster.state.apply.limit_usage import uses_of
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY, EarlyClaim
from timeball.cluster.state.store import Store


def claim_early(store: Store, operation: EarlyClaim) -> int:
    """Lease the expected execution if it is due and needs no decision. Return the token, or 0."""
    claim = operation.claim
    woken = operation.woken
    execution = _only_created(store) if woken is None else _resumed(store, *woken)
    # After a shortage in this entry, the leader may have to hold the execution back.
    if execution is None or execution.job.queue != operation.queue or store.durable.shortages:
        return 0
    job = execution.job
    now_ms = store.log_time_ms
    if (
        execution.due_ms > now_ms
        or job.options.batch is not None
        or uses_of(execution, now_ms, store.level)
    ):
        return 0
    # The ordinary claim checks everything else, such as tags, pauses and the queue's limits.
    return leases.claim(store, replace(claim, executions=[(job.id, execution.nominal_ms)]))[0]


def _only_created(store: Store) -> Execution | None:
    """Return the execution of a one-shot job, if this entry has created that job and no other."""
    # The leader cannot name the new job, whose id depends on the entry's index. Ids count from
    # `index * NUMBERED_PER_ENTRY`, so an only job has the first.
    if store.job_ids_left != NUMBERED_PER_ENTRY - 1:
        return None
    job = store.jobs.get(store.applied_index * NUMBERED_PER_ENTRY)
    executions = () if job is None or job.recurrence is not None else store.executions_of(job)
    return executions[0] if executions else None


def _resumed(store: Store, job_id: int, nominal_ms: int) -> Execution | None:
    execution = store.execution(job_id, nominal_ms)
    # The leader has only guessed that the entry wakes it, so the caller checks that it is due.
    return execution if execution is not None and execution.resumes else None
