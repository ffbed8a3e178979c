"""Frees the idempotency key of work that was cancelled before it started.

The key has had no effect, so the same request must be able to create the work again.
"""

# Compiled with mypyc.

from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.workflows import ACTIVE, WAITING, Workflow
from timeball.cluster.state.schema.feature_levels import UNUSED_KEYS
from timeball.cluster.state.store import Store


def free_key_of_job(store: Store, execution: Execution) -> None:
    """Call this for an execution that may just have been cancelled, while no handler ran it."""
    job = execution.job
    if not job.idempotency_key or job.recurrence is not None:
        return
    # With a reason, such as a missed deadline, the job has failed. It then keeps its key.
    if execution.state is ExecutionState.CANCELLED and not execution.reason:
        if _is_unstarted(execution):
            _free(store, job.id, job.idempotency_key)


def free_key_of_workflow(store: Store, workflow: Workflow) -> None:
    """Call this for a workflow whose cancellation has just been requested."""
    if workflow.retries or workflow.counts[WAITING] + workflow.counts[ACTIVE] < workflow.step_count:
        return
    # No step has succeeded, so none has added steps to the root's.
    for job_id in workflow.subgraphs[0].jobs:
        job = store.jobs.get(job_id) if job_id else None
        if job is not None and not all(map(_is_unstarted, store.executions_of(job))):
            return
    _free(store, workflow.id, "")


def _is_unstarted(execution: Execution) -> bool:
    """Whether each of its leases was given back, as by a worker that prefetched or declined it."""
    if execution.table is not None and execution.table.checkpoints:
        return False
    return all(attempt.outcome is Outcome.RELEASED for attempt in execution.attempts)


def _free(store: Store, key_id: int, text: str) -> None:
    key = store.keys.with_id(key_id) if store.level >= UNUSED_KEYS else None
    if key is not None:
        if store.dump is not None:
            store.dump.keep_key(key)
        key.end_window()
    elif store.keys.packed.size:
        store.keys.free_packed(key_id, text)
