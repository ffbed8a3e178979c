"""Decides whether the cluster and a queue have room for more work (decision 0037).

Without a quota, a queue may take `queue_share_pct` of what the rest of the state leaves free, of
both `max_pending` and the memory for new work. A queue that is full therefore leaves room for the
next, however many there are.
"""

# Compiled with mypyc.

from collections.abc import Collection
from typing import Final

from timeball.cluster.state.apply.queues import is_draining
from timeball.cluster.state.apply.retention import keeps_all_dead
from timeball.cluster.state.indexes.idempotency_keys import KeyName, key_bytes
from timeball.cluster.state.indexes.memory import REQUESTS_PART
from timeball.cluster.state.model.batches import lost_attempts
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.sizes import Usage
from timeball.cluster.state.schema import bounds, feature_levels, workflows
from timeball.cluster.state.schema.definitions import AttemptError
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.workflows import WorkflowResult
from timeball.cluster.state.store import Store

DETAILS_DROPPED: Final = " [details dropped: the cluster is low on memory]"
_MESSAGE_KEPT: Final = 80
_MARGIN_PART: Final = 16
_LEFTOVERS_SHARE_PCT: Final = 90


def set_budget(store: Store, operation: SetBudget) -> bool:
    """Adopt a budget, unless it is invalid."""
    if not operation.budget.is_valid():
        return False
    store.memory.set_budget(operation.budget)
    return True


def charge_keys(store: Store) -> None:
    """Count the keys of the jobs that the cluster had before it reached `KEY_COSTS`."""
    executions = list(store.leased.values())
    for _, bucket in store.pending.upto(bounds.MAX_TIME_MS):
        executions += bucket
    for execution in executions:
        store.charge_key(execution, store.queues[execution.job.queue])


def has_room(store: Store, count: int) -> bool:
    """Return whether `max_pending` allows this many more jobs or steps."""
    return store.backlog + count <= store.settings.max_pending


def capacity_refusal(store: Store, queue: str, requires: tuple[str, ...]) -> WorkflowResult | None:
    """Return why a queue can take no further job, whatever its size; None if it can."""
    # Nearly every create takes this shortcut. Only a configured queue can drain, and only a new one
    # can exceed the number of queues.
    is_ordinary = queue in store.queues and not (store.configured and queue in store.configured)
    if is_ordinary and not requires and store.backlog < store.settings.max_pending:
        return None
    return capacity_refusal_of_all(store, 1, [queue], [(queue, requires)] if requires else [])


def capacity_refusal_of_all(
    store: Store,
    count: int,
    queues: Collection[str],
    requirements: Collection[tuple[str, tuple[str, ...]]],
    added_in: str = "",
) -> WorkflowResult | None:
    """Like `capacity_refusal`, for jobs and steps that are accepted as a whole.

    `added_in` is the queue of the job that adds them, which takes them even while it drains.
    """
    # All nodes must give the same refusal, and a set's order differs between processes.
    for queue in sorted(queues):
        if queue != added_in and is_draining(store, queue):
            return WorkflowResult(ChangeStatus.DRAINING, 0, queue)
    if not has_room(store, count):
        return WorkflowResult(ChangeStatus.FULL, 0, workflows.PENDING)
    new_queues = len([queue for queue in queues if queue not in store.queues])
    if new_queues and len(store.queues) + new_queues > bounds.max_queues(store.level):
        return WorkflowResult(ChangeStatus.FULL, 0, workflows.QUEUES)
    new_sets: dict[str, int] = {}
    for queue, requires in sorted(requirements):
        counts = store.queues.get(queue)
        known = {} if counts is None else counts.requirements
        if requires not in known:
            new_sets[queue] = new_sets.get(queue, 0) + 1
            if len(known) + new_sets[queue] > bounds.max_requirements(store.level):
                return WorkflowResult(ChangeStatus.TOO_MANY_REQUIREMENTS, 0, queue)
    return None


def refusal(store: Store, queue: str, jobs: int, size: int) -> ChangeStatus | None:
    """Return why a queue cannot take this many more jobs and bytes; None if it can."""
    memory = store.memory
    if (
        (store.backlog + jobs) * 100 <= store.settings.max_pending * memory.share_pct
        # Divided first: compiled code multiplies numbers beyond 2**30 slowly.
        and memory.used + size <= memory.new_work_limit // 100 * memory.share_pct
        and not (store.configured and queue in store.configured)
    ):
        return None  # even if this queue held everything
    return refusal_of_all(store, {queue: Usage(jobs, size)})


def refusal_of_all(
    store: Store, demand: dict[str, Usage], with_margin: bool = False, is_let_through: bool = False
) -> ChangeStatus | None:
    """Like `refusal`, for work in several queues that is accepted as a whole.

    `with_margin` raises each limit by a sixteenth, for work that lets other work end. For work that
    `is_let_through`, a queue may exceed its quota by as much as it leaves free for the others.
    """
    # Releases without a budget accept this work, and all nodes must apply an entry alike.
    if store.level < feature_levels.MEMORY_BUDGET:
        return None
    memory = store.memory
    free_jobs = store.settings.max_pending - store.backlog
    free = memory.free
    if with_margin:
        free_jobs += store.settings.max_pending // _MARGIN_PART
        free += memory.new_work_limit // _MARGIN_PART
    for more in demand.values():
        free_jobs -= more.jobs
        free -= more.size
    for queue, more in sorted(demand.items()):
        counts = store.queues.get(queue)
        configured = store.configured.get(queue)
        own = memory.of_queue(queue, counts)
        jobs = own.jobs + more.jobs
        size = own.size + more.size
        max_jobs = 0 if configured is None else configured.settings.max_pending
        max_bytes = 0 if configured is None else configured.settings.max_bytes
        if is_let_through:
            jobs -= max(free_jobs, 0) if max_jobs else 0
            size -= max(free, 0) if max_bytes else 0
        if with_margin:
            max_jobs += (max_jobs + _MARGIN_PART - 1) // _MARGIN_PART
            max_bytes += max_bytes // _MARGIN_PART
        # Only what the work adds to is checked, so too many jobs do not stop a job from growing.
        if (more.jobs and 0 < max_jobs < jobs) or (more.size and 0 < max_bytes < size):
            return ChangeStatus.OVER_QUOTA
        if more.jobs and free_jobs < 0:
            return ChangeStatus.FULL
        if more.size and free < 0:
            return ChangeStatus.NO_MEMORY
        # A quota replaces the share, so an operator can give one queue more than its share.
        if more.jobs and not max_jobs and _exceeds_share(jobs, free_jobs, memory.share_pct):
            return ChangeStatus.OVER_PENDING_SHARE
        with_keys = size if counts is None else size + counts.key_size
        with_keys += store.durable.keys.dead_size_by_queue.get(queue, 0)
        if more.size and not max_bytes and _exceeds_share(with_keys, free, memory.share_pct):
            return ChangeStatus.OVER_MEMORY_SHARE
    return None


def refusal_for_leftovers(store: Store, queue: str) -> ChangeStatus | None:
    """Return why a queue takes no new job because of what its earlier ones have left behind.

    That is its part of the archive, its recent request ids, and the failures that no archive
    takes. A quota covers none of them, so they have a share in any case. Replays are no new jobs.
    """
    if len(store.full_in_archive) and queue in store.full_in_archive:
        return ChangeStatus.OVER_ARCHIVE_SHARE
    memory = store.memory
    if memory.used <= memory.pressure_limit or store.level < feature_levels.QUEUE_SHARES:
        return None
    # Any busy queue has the part that retention leaves, and is not the cause of a shortage by that.
    size = max(store.requests.size_by_queue.get(queue, 0) - memory.limit // REQUESTS_PART, 0)
    if failures := _kept_failure_bytes(store, queue):
        # Its unfinished jobs may die too.
        size += failures + memory.of_queue(queue, store.queues.get(queue)).size
    if size and _exceeds_share(size, memory.free, _LEFTOVERS_SHARE_PCT):
        return ChangeStatus.OVER_MEMORY_SHARE
    return None


def is_full_of_failures(store: Store, queue: str) -> bool:
    """Return whether the failures that no archive takes have alone used up a queue's share."""
    memory = store.memory
    if memory.used <= memory.pressure_limit or store.level < feature_levels.QUEUE_SHARES:
        return False
    size = _kept_failure_bytes(store, queue)
    return size > 0 and _exceeds_share(size, memory.free, _LEFTOVERS_SHARE_PCT)


def _kept_failure_bytes(store: Store, queue: str) -> int:
    """Return the size of a queue's dead letters and failed workflows, if they must stay."""
    if not keeps_all_dead(store):
        return 0
    counts = store.queues.get(queue)
    dead = 0 if counts is None else counts.dead_size
    return dead + store.workflows.failed.bytes_by_queue.get(queue, 0)


def has_room_for_key(store: Store, queue: str, name: KeyName, is_follow_up: bool = False) -> bool:
    """Return whether a queue may add an idempotency key with a window.

    Keys may stay for weeks, so those of a queue take only a share of what the rest leaves free.
    Other queues, and jobs without a key, then go on in the remainder.
    """
    if store.level < feature_levels.LASTING_KEYS:
        return True
    memory = store.memory
    size = key_bytes(name)
    free = memory.free - size
    if store.level < feature_levels.QUEUE_SHARES:
        if is_follow_up:
            return memory.fits(size)
        return not _exceeds_share(store.keys.size + size, free, _LEFTOVERS_SHARE_PCT)
    own = store.keys.size_by_queue.get(queue, 0) + size
    if is_follow_up:
        # Accepted work may use the margin. No more, as an endless chain needs no other room. A
        # queue whose keys take less than that is not the cause of a shortage.
        margin = memory.new_work_limit // _MARGIN_PART
        is_within = own <= margin or not _exceeds_share(own, free + margin, _LEFTOVERS_SHARE_PCT)
        return is_within and memory.fits(size)
    return not _exceeds_share(own, free, _LEFTOVERS_SHARE_PCT)


def can_hold_keys(store: Store, queue: str, count: int) -> bool:
    """Return whether a queue's jobs may hold this many more keys until they end."""
    held = store.keys.held + count
    free = store.settings.idempotency_keys_held - held
    counts = store.queues.get(queue)
    if free < 0 or count <= 0 or counts is None or store.level < feature_levels.QUEUE_SHARES:
        return free >= 0
    # A job holds at most one key, so the queue's unfinished jobs bound its part of them.
    own = min(held, counts.scheduled + counts.leased + count)
    return not _exceeds_share(own, free, _LEFTOVERS_SHARE_PCT)


def charged_queue(store: Store, queue: str) -> str:
    """Return what a key or a request id records as its queue."""
    return queue if store.level >= feature_levels.QUEUE_SHARES else ""


def _exceeds_share(own: int, free: int, share_pct: int) -> bool:
    """The share is rounded up."""
    return (own - 1) * 100 >= (own + free) * share_pct


def quota_bytes(store: Store, queue: str) -> int:
    """Return a queue's `max_bytes`, or `MAX_SETTING` if it has none."""
    configured = store.configured.get(queue)
    return (0 if configured is None else configured.settings.max_bytes) or bounds.MAX_SETTING


def free_bytes(store: Store, queue: str) -> int:
    """Return how far a queue is below its limit: its quota or share, and the room for new work."""
    memory = store.memory
    free = memory.free
    counts = store.queues.get(queue)
    own = memory.of_queue(queue, counts).size
    limit = quota_bytes(store, queue)
    if limit == bounds.MAX_SETTING:
        if counts is not None:
            own += counts.key_size
        limit = (own + free) * memory.share_pct // 100
    return min(free, limit - own)


def margin_bytes(store: Store, queue: str) -> int:
    """Return how far work in progress may exceed the limit of its queue."""
    memory = store.memory
    limit = quota_bytes(store, queue)
    if limit == bounds.MAX_SETTING:
        limit = memory.new_work_limit * memory.share_pct // 100
    return min(limit, memory.new_work_limit) // _MARGIN_PART


def reserve_bytes(store: Store, queue: str) -> int:
    """Return what is left of a queue's limit and margin, for growth that is no execution's debt."""
    return free_bytes(store, queue) + margin_bytes(store, queue)


def may_grow(store: Store, queue: str, size: int) -> bool:
    """Return whether work in progress may store something that it can do without."""
    # `fits` goes by the whole budget, of which new work may fill only a part.
    if not store.memory.fits(size):
        return False
    return store.level < feature_levels.DRAINING_BUDGET or size <= reserve_bytes(store, queue)


def shed_details(store: Store, execution: Execution) -> None:
    """Cut a rescheduled execution down to a summary of its latest attempt, if memory is short.

    Errors and output can be hundreds of times the size of a job, and a report cannot be refused.
    The last attempt is always stored whole, because retention bounds finished executions.
    """
    if execution.state is not ExecutionState.SCHEDULED:
        return
    why = refusal(store, execution.job.queue, 0, 1)
    # A queue at its quota is no shortage of memory, so the details stay while its margin lasts.
    if why is None or (why is ChangeStatus.OVER_QUOTA and may_grow(store, execution.job.queue, 0)):
        return
    attempt = execution.latest
    error = attempt.error
    if error is not None and (
        error.backtrace or attempt.output or len(error.message) > _MESSAGE_KEPT
    ):
        message = error.message[:_MESSAGE_KEPT] + DETAILS_DROPPED
        attempt.error = AttemptError(error.error_type, message)
    attempt.progress = attempt.output = b""
    # A batch task's lost attempts decide the size of its next batch, so they must be kept.
    lost = [] if execution.job.options.batch is None else lost_attempts(execution)
    earlier = [one for one in lost if one is not attempt]  # or it would be retried for ever
    for one in earlier:
        one.error = None
        one.progress = b""
        one.output = b""
    execution.tries = (*earlier, attempt) if earlier else attempt
    store.recharge(execution)
