"""Gives the schedules of a task the queue and the options that its code now declares.

The leader decides what each schedule should be (decision 0053). A schedule keeps its id, its name,
its times and its runs. It also keeps its version, which counts edits: an outbox row that was
written before a deploy must still apply after it.

A schedule that has had its last time only moves, so that its unfinished runs find a worker.
"""

from msgspec.structs import replace

from timeball.cluster.state.apply import budget, run_definitions
from timeball.cluster.state.apply.durable import deadlocks
from timeball.cluster.state.apply.job_updates import update_job
from timeball.cluster.state.hooks import Feature
from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import ExecutionState, Job
from timeball.cluster.state.model.task_schedules import can_follow, changes_place, must_wait
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.operations import FollowTasks, Redefinition, UpdateJob
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.validation import is_valid_options
from timeball.cluster.state.store import Store

REASON = "task_changed"
"""The reason in the events of a move."""


def follow_tasks(store: Store, operation: FollowTasks) -> list[ChangeStatus]:
    """Redefine each schedule that is as the leader saw it."""
    return [_follow(store, item) for item in operation.items]


def _follow(store: Store, item: Redefinition) -> ChangeStatus:
    job = store.job_to_change(item.job)
    options = item.change.options
    if job is None or job.recurrence is None or not can_follow(job):
        return ChangeStatus.UNKNOWN
    if options is None or not _is_valid(item, options):
        return ChangeStatus.INVALID
    # The leader tries again later.
    if job.version != item.version or must_wait(job, item.queue, item.partition_key, options):
        return ChangeStatus.OTHER_VERSION
    if changes_place(job, item.queue, item.partition_key, options):
        # A claim does not name its queue, so no run may move that the leader has left to claims.
        if any(run.sequence not in item.withheld for run in job.recurrence.live.values()):
            return ChangeStatus.OTHER_VERSION
        if item.queue != job.queue and (refusal := _refusal(store, job, item.queue)):
            return refusal
        _move(store, job, item, options)
    if job.recurrence.ended:
        return ChangeStatus.UNCHANGED
    status = update_job(store, UpdateJob(job.id, 0, item.change)).status
    # `update_job` has raised the version, but this is no edit.
    job.version = item.version
    return status


def _is_valid(item: Redefinition, options: Options) -> bool:
    return (
        options.put is not None
        and is_valid_options(options)
        and 0 < len(item.queue) <= bounds.MAX_QUEUE_CHARS
        and len(item.partition_key) <= bounds.MAX_KEY_CHARS
    )


def _refusal(store: Store, job: Job, queue: str) -> ChangeStatus | None:
    """No quota applies: the cluster does not grow, and the old queue may have no worker left."""
    requires = [(queue, job.options.requires)] if job.options.requires else []
    refusal = budget.capacity_refusal_of_all(store, 0, [queue], requires)
    return None if refusal is None else refusal.status


def _move(store: Store, job: Job, item: Redefinition, options: Options) -> None:
    """Change the queue and the keys of a schedule. The counts of all its runs go with it."""
    assert job.recurrence is not None
    source = store.queues[job.queue]
    live = list(job.recurrence.live.values())
    target = store.queues.get(item.queue) or store.add_queue(item.queue)
    # The event is emitted before and after the move, so that the readers of both queues get it.
    store.events.of_job(job, EventKind.JOB_UPDATED, REASON)
    if item.queue != job.queue:
        run_definitions.before_move(store, job, job.recurrence)
    for run in live:
        store.will_change(run)
        # A debt is what a run has stored beyond the limit of the old queue.
        store.durable.clear_debt(run)
        store.durable.discard_paused(run)
        store.durable.discard_parked(run)
    store.unplan(job)
    if not job.recurrence.ended:
        store.recurring.count(job, -1)
    _count(store, source, job, -1)

    job.queue = target.name
    job.partition_key = item.partition_key
    job.options = replace(job.options, concurrency_key=options.concurrency_key, put=options.put)

    _count(store, target, job, 1)
    if not job.recurrence.ended:
        store.recurring.count(job, 1)
    store.plan(job)
    store.recharge_job(job)
    for run in live:
        store.durable.add_paused(run)
        store.durable.add_parked(run)
    store.drop_if_empty(source)
    store.events.of_job(job, EventKind.JOB_UPDATED, REASON)
    store.touched += live
    # Its runs may now wait for a concurrency key whose holder waits for them.
    deadlocks.check_changed(store, [job])


def _count(store: Store, counts: QueueCounts, job: Job, one: int) -> None:
    """Add (1) or remove (-1) a schedule that has no lease. Totals of outcomes stay behind."""
    assert job.recurrence is not None
    live = list(job.recurrence.live.values())
    counts.jobs += one
    counts.count_options(job.options, one)
    store.count_for_tenant(job, one)
    counts.size += one * (job.recurrence.size + sum(run.size for run in live))
    counts.total_created += one * len(live)
    counts.suspended += one * sum(run.suspended for run in live)
    for run in store.executions_of(job):
        state = run.state.name.lower()
        setattr(counts, state, getattr(counts, state) + one)
        if run.state is ExecutionState.DEAD:
            counts.dead_size += one * run.size


FEATURE: Feature = Feature(rules={FollowTasks: follow_tasks})
