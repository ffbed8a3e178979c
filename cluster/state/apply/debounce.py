"""Merges a debounced submit into the job that waits with its key (decision 0039).

The job keeps its id and its nominal time, which is that of the first submit, so every submit names
the same execution. Only the due time moves.

A moved job is *touched*, which makes the leader take it out of its wheel or ready queue.

An idempotency key belongs to one submit. The key of a merged submit refers to the job that covers
it. Keys are ordered by job id, so such a key takes an unused id.
"""

# Compiled with mypyc.

from timeball.cluster.state.apply import budget
from timeball.cluster.state.apply.durable.tables import start_deadline
from timeball.cluster.state.apply.queues import is_draining
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import NOT_RECORDED, Execution, Job
from timeball.cluster.state.model.sizes import definition_bytes, string_bytes
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Debounce, NewJob, RetryPolicy
from timeball.cluster.state.store import Store


def debounced_due_ms(debounce: Debounce, first_ms: int, last_ms: int) -> int:
    """Return when a job is due whose first and last submits came at these times."""
    due_ms = last_ms + debounce.delay_ms
    if debounce.max_wait_ms:
        due_ms = min(due_ms, first_ms + debounce.max_wait_ms)
    return min(due_ms, bounds.MAX_TIME_MS)


def refusal_of_merge(
    store: Store, execution: Execution, new: NewJob, policy: RetryPolicy
) -> CreateStatus | None:
    """Return why a submit is refused. It adds no job, so it needs room only for what grows."""
    job = execution.job
    options = new.options
    assert options is not None
    # A merge skips the checks of a new job, so those that also apply to it are repeated here.
    if is_draining(store, job.queue):
        return CreateStatus.DRAINING
    if not store.queues[job.queue].can_add_requirements(options.requires, store.level):
        return CreateStatus.TOO_MANY_REQUIREMENTS
    key = job.idempotency_key
    _, partition_key = _placing(job, new)
    growth = definition_bytes(new.payload, partition_key, key, policy, options, None) - job.size
    growth += string_bytes(new.tenant)
    refusal = budget.refusal(store, job.queue, 0, growth) if growth > 0 else None
    return None if refusal is None else CreateStatus[refusal.name]


def _placing(job: Job, new: NewJob) -> tuple[int, str]:
    """Return the priority and the partition key of a job after a merge.

    What the submit has only inherited must not put the job behind others, such as an import's.
    """
    inherited = () if new.options is None else new.options.inherited
    priority = max(job.priority, new.priority) if "priority" in inherited else new.priority
    return priority, job.partition_key if "partition_key" in inherited else new.partition_key


def merge(store: Store, execution: Execution, new: NewJob, policy: RetryPolicy) -> None:
    """Give a job that was never leased the submit's definition, and start its delay again."""
    job = execution.job
    options = new.options
    assert options is not None
    assert options.debounce is not None
    # A snapshot in progress must save the record before it changes.
    store.will_change(execution)
    store.discard_pending(execution)
    execution.due_ms = debounced_due_ms(options.debounce, job.created_ms, store.log_time_ms)
    store.add_pending(execution)
    store.touched.append(execution)
    counts = store.queues[job.queue]
    counts.count_options(job.options, -1)
    counts.count_options(options, 1)
    job.version += 1
    job.payload = new.payload
    job.retry = policy
    job.priority, job.partition_key = _placing(job, new)
    store.set_tenant(job, new.tenant)  # the digest covers it, but an edit may have changed it
    job.timeout_ms = new.timeout_ms
    job.options = options
    # A repair of log time would otherwise restart the job's own delay in place of the debounce.
    job.delay_ms = NOT_RECORDED  # an edit may have set it
    store.recharge_job(job)
    # The deadline counts from the new due time, and the new options may have none.
    store.deadlines.discard(execution)
    start_deadline(store, execution)
    store.events.of_job(job, EventKind.JOB_UPDATED)
