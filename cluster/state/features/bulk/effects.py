"""What a bulk action does to one execution. A result is "", or the reason why it did nothing."""

from typing import Final

from timeball.cluster.state.apply import budget, cancellation, packing
from timeball.cluster.state.apply.durable import replays
from timeball.cluster.state.apply.durable.tables import start_deadline, wake
from timeball.cluster.state.apply.durable_operations import parking
from timeball.cluster.state.apply.job_updates import update_job
from timeball.cluster.state.apply.jobs import cancel_job
from timeball.cluster.state.archived.dead_letters import letters_moved, replay_archived
from timeball.cluster.state.features.bulk import obstacles
from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.long_lines import forget_order
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.timetables import first_in_line
from timeball.cluster.state.schema import bulk
from timeball.cluster.state.schema.feature_levels import DEBOUNCED_RUN_NOW
from timeball.cluster.state.schema.operations import Change, ReplayArchived, UpdateJob
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult
from timeball.cluster.state.store import Store

OUTDATED: Final = "outdated"
"""The leader has to read a dead letter again."""
_DUE_NOW: Final = Change(delay_ms=0)
_NOT_REPLAYED: Final = {
    ItemResult.ACCEPTED: "",
    ItemResult.IN_WORKFLOW: obstacles.WORKFLOW_STEP,
    ItemResult.WORKFLOW_GONE: obstacles.WORKFLOW_GONE,
    ItemResult.CONTINUED: obstacles.CONTINUED,
    ItemResult.JOB_CANCELLED: obstacles.JOB_CANCELLED,
    ItemResult.EXPIRED: obstacles.EXPIRED,
    ItemResult.KEY_TAKEN: obstacles.KEY_TAKEN,
}


def cancel(store: Store, execution: Execution, why: str, *, force: bool) -> None:
    """Cancel a one-shot job, or one run of a schedule. The schedule goes on."""
    # A missed deadline stays the reason, because it makes the end count as a failure.
    if execution.state is ExecutionState.SCHEDULED and not execution.missed_deadline:
        execution.reason = why
    if execution.job.recurrence is None:
        cancel_job(store, execution.job.id, force)
    else:
        cancellation.cancel(store, execution, why, force=force)


def run_now(store: Store, execution: Execution, why: str) -> str:
    """Reschedule a job that has not begun, as an edit would, or end a backoff or a snooze."""
    job = execution.job
    if not execution.token and execution.nominal_ms > store.log_time_ms:
        changed = update_job(store, UpdateJob(job.id, 0, _DUE_NOW))
        return "" if changed.status is ChangeStatus.CHANGED else obstacles.STATE_CHANGED
    if execution.suspended:  # a snooze
        wake(store, execution)
    store.discard_pending(execution)
    # A merge may have made a debounced job due before the time to which it was once moved.
    is_debounced = job.options.debounce is not None and store.level >= DEBOUNCED_RUN_NOW
    earliest_ms = 0 if is_debounced else execution.nominal_ms
    due_ms = min(execution.due_ms, max(store.log_time_ms, earliest_ms))
    if due_ms != execution.due_ms and not execution.token:
        forget_order(job)
    execution.due_ms = due_ms
    store.add_pending(execution)
    store.touched.append(execution)
    if not execution.token:
        start_deadline(store, execution)
    # A schedule's line is ordered by due time too, so another run may now be its first.
    first = first_in_line(job, store.level)
    if first is not None and first is not execution:
        store.touched.append(first)
    store.events.of_job(job, EventKind.JOB_UPDATED, why)
    return ""


def on_parked(store: Store, execution: Execution, kind: str, remedy: bulk.Remedy) -> str:
    """Let a parked run go on, retry it from a checkpoint, or end its backoff."""
    if kind == bulk.WAKE_PARKED:
        wake(store, execution)
        return ""
    if kind == bulk.GO_ON:
        parking.go_on(store, execution)
    elif replays.has_checkpoint(store, execution, remedy.from_checkpoint):
        parking.retry_from(store, execution, remedy)
    else:  # it would discard a child in a queue that the API key may not use
        return obstacles.NO_CHECKPOINT
    store.events.of_job(execution.job, EventKind.JOB_UPDATED, kind)
    return ""


def move(store: Store, execution: Execution, queue: str, why: str) -> str:
    """Move a waiting one-shot job to a queue that has room. It keeps its id and its due time."""
    job = execution.job
    requires = execution.job.options.requires
    if budget.capacity_refusal_of_all(store, 0, [queue], [(queue, requires)] if requires else []):
        return obstacles.NO_ROOM
    # The cluster does not grow, so the job is not counted twice.
    store.discard_pending(execution)
    store.memory.jobs -= execution.size
    refusal = budget.refusal(store, queue, 1, execution.size)
    store.memory.jobs += execution.size
    store.add_pending(execution)
    if refusal is not None:
        return obstacles.NO_ROOM
    packing.stop_counting(store, job)  # its line must not outlast the old queue
    source = store.queues[job.queue]
    target = store.queues.get(queue) or store.add_queue(queue)
    # A debt is what it has stored beyond the limit of the old queue. The new one has room for it.
    store.durable.clear_debt(execution)
    _count(source, job, execution.size, -1)
    _count(target, job, execution.size, 1)
    if execution.suspended:
        source.suspended -= 1
        target.suspended += 1
        store.durable.remove_awaiting(execution)
    store.drop_if_empty(source)
    job.version += 1
    # The event is emitted before and after the move, so that the readers of both queues get it.
    store.events.of_job(job, EventKind.JOB_UPDATED, why)
    store.durable.discard_pinned(execution)
    store.durable.discard_paused(execution)
    store.durable.discard_parked(execution)
    store.key_costs.discard(execution)
    store.count_for_tenant(job, -1)
    job.queue = target.name
    store.count_for_tenant(job, 1)
    store.charge_key(execution, target)
    if execution.suspended:
        store.durable.add_awaiting(execution)
    store.durable.add_paused(execution)
    store.durable.add_parked(execution)
    store.durable.add_pinned(execution)
    store.events.of_job(job, EventKind.JOB_UPDATED, why)
    store.touched.append(execution)
    return ""


def _count(counts: QueueCounts, job: Job, size: int, one: int) -> None:
    counts.jobs += one
    counts.scheduled += one
    counts.total_created += one
    counts.size += one * size
    counts.count_options(job.options, one)


def retry(store: Store, letter: tuple[int, int, int, bytes], queue: str) -> str:
    """Replay a dead letter, given as for `ReplayArchived`, if its queue has room."""
    # A single replay may exceed a quota, but a bulk action could flood the queue with them.
    if budget.refusal(store, queue, 1, 1) is not None:
        return obstacles.NO_ROOM
    # The step has checked the leader's count of moved letters. Its own replays raise that count.
    results = replay_archived(store, ReplayArchived(letters_moved(store.counters), [letter]))
    if isinstance(results, list):
        return _NOT_REPLAYED.get(results[0], obstacles.STATE_CHANGED)
    return OUTDATED if results is ChangeStatus.OUTDATED else obstacles.NO_ROOM
