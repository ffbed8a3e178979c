"""Decides whether work in progress may grow: by a checkpoint, a child, a message or a result.

It may fill the limit of its queue, and go beyond it as `overdraft` allows. What is refused waits
without a lease. Each shortage is listed for the leader, which delivers the execution again when
`capacity` says that it has room.

What is stored beyond the limit is a *debt*. The debts of a queue share its *margin*. Beyond that,
only the *holders* of the overdraft may grow. An execution that is *let through* was made one by the
leader, because its queue had stalled.

Below the feature level `DRAINING_BUDGET`, only the whole budget limits work in progress. The rules
of earlier levels stay here, because an old journal must be applied as it was then.

One child at a time counts as work in progress, and so does a message that a receive waits for. That
child is exempt from `max_pending`, because waiting parents may be what fills it. Further children,
and messages that nothing waits for, are new work.

The leader's part is not replicated. After a failover, each waiting execution may run once more
before it is held back again.
"""

from typing import Final

from timeball.cluster.state.apply import budget
from timeball.cluster.state.apply.durable import overdraft
from timeball.cluster.state.apply.durable.tables import table_of
from timeball.cluster.state.apply.queues import is_draining
from timeball.cluster.state.indexes.durable import Need, Shortage
from timeball.cluster.state.model.durable import TABLE_BYTES
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.sizes import Usage, new_job_bytes
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult
from timeball.cluster.state.store import Store

AMPLE: Final = 64
"""A queue with room for this many more values of a size is not short of room."""
_OLDEST_WORKFLOW_BYTES: Final = 4 * 1024 * 1024
"""How far the oldest workflow of a queue may exceed the quota on its own."""
_STREAM_RESERVE_PART: Final = 10
"""The reserve of a queue's streams is at least the budget divided by this."""
_SMALL_STREAMS_BYTES: Final = 1024 * 1024
"""Below the feature level `STREAM_DEBTS`, only streams up to this size have a reserve."""


def take_room(store: Store, execution: Execution, size: int, *, is_woken: bool = False) -> bool:
    """Return whether an execution may grow by `size` bytes, which the caller then stores."""
    if store.level < feature_levels.DRAINING_BUDGET:
        return _take_from_budget(store, execution, size)
    # `overdraft.writes_left` divides by the size.
    size = max(size, 1)
    if execution.table is None:  # its first write also creates its table
        size += TABLE_BYTES
    # With debts, even a write that fits goes through `charge`, which forgives them once the queue
    # is within its limit.
    if not store.durable.debts and size <= budget.free_bytes(store, execution.job.queue):
        return True
    if not _has_room(store, execution, size, is_woken=is_woken):
        return False
    overdraft.charge(store, execution, size, is_woken=is_woken)
    return True


def overshoot(store: Store, execution: Execution, size: int, may_wait: bool = False) -> bool:
    """Return whether a function that is streaming may store `size` bytes without `take_room`.

    It cannot suspend, so its queue may exceed its limit by as much as that leaves free for the
    others, besides its debts. This is no debt, so the margin stays for other writes.
    A lowered limit may leave none of that, so there is also a reserve, which is charged as debts.

    A write that cannot wait would be lost, so it gets more, above all in a small budget. That may
    take the room of other queues.
    """
    if store.level < feature_levels.UNINTERRUPTED_STREAMS or not store.memory.fits(size):
        return False
    queue = execution.job.queue
    table = execution.table
    # Small streams matter only at earlier feature levels, whose journals must apply as they did.
    is_small = size + (0 if table is None else table.stream_bytes) <= _SMALL_STREAMS_BYTES
    if is_small and store.level < feature_levels.BOUNDED_SMALL_STREAMS:
        return True
    debts = store.durable.debts.get(queue, 0)
    overdraft_bytes = overdraft.limit_bytes(store)
    at_least = 0 if may_wait else overdraft_bytes // 2
    beyond = size - budget.free_bytes(store, queue) - (0 if may_wait else debts)
    if beyond <= max(store.memory.free, at_least):
        return True
    reserve = max(at_least, store.memory.limit // _STREAM_RESERVE_PART)
    if store.level < feature_levels.STREAM_DEBTS:
        reserve = overdraft_bytes // 4 if is_small else 0
    if debts + size > reserve:
        return False
    table_of(store, execution)  # creates the table, in which the debt is stored
    store.durable.add_debt(execution, size)
    return True


def note_overshoot(store: Store, execution: Execution, size: int) -> None:
    """In a full queue, have the leader hold back further executions that would stream as much."""
    if size and budget.free_bytes(store, execution.job.queue) < 0:
        store.durable.shortages.append(Shortage(execution, Need(size)))


def _has_room(store: Store, execution: Execution, size: int, *, is_woken: bool = False) -> bool:
    if overdraft.writes_left(store, execution.job.queue, size):
        return True
    return overdraft.may_hold(store, execution, size, is_woken=is_woken)


def _fits_budget(store: Store, execution: Execution, size: int) -> bool:
    """One execution at a time may overdraw the budget. A suspended one passes that right on."""
    if store.memory.fits(size):
        return True
    holders = store.durable.holders
    if execution in holders:
        return store.memory.fits(size - overdraft.limit_bytes(store))
    is_free = all(holder.suspended for holder in holders)
    return is_free and store.memory.fits(size - overdraft.limit_bytes(store) // 2)


def _take_from_budget(store: Store, execution: Execution, size: int) -> bool:
    if not _fits_budget(store, execution, size):
        return False
    if not store.memory.fits(size):
        overdraft.release_paid(store)
        table_of(store, execution).overdraws = True
        store.durable.holders[execution] = None
    return True


def refuse(store: Store, execution: Execution, size: int, name: str) -> ChangeStatus:
    """List a write for which there is no room, and return the limit that it has reached."""
    if store.level < feature_levels.DRAINING_BUDGET:
        return ChangeStatus.NO_MEMORY
    if execution.table is None:
        size += TABLE_BYTES
    store.durable.shortages.append(Shortage(execution, Need(size, refused=size), name))
    return budget.refusal(store, execution.job.queue, 0, size) or ChangeStatus.NO_MEMORY


def note_refusal(store: Store, execution: Execution, size: int, is_message: bool = False) -> None:
    """List a refusal for the last resort only. It holds no execution back."""
    if store.level >= feature_levels.LAST_RESORT:  # a shortage prevents an early claim
        store.durable.shortages.append(Shortage(execution, Need(0, refused=size), "", is_message))


def refusal_of_follow_ups(
    store: Store, execution: Execution, demand: dict[str, Usage]
) -> ChangeStatus | None:
    """Return why queues have no room for what a completion adds, which may use their margins."""
    with_margin = store.level >= feature_levels.DRAINING_BUDGET
    is_let_through = execution.table is not None and execution.table.may_exceed_quotas
    status = budget.refusal_of_all(store, demand, with_margin, is_let_through)
    if status is not None:
        note_follow_ups(store, execution, demand)
    return status


def note_follow_ups(store: Store, execution: Execution, demand: dict[str, Usage]) -> None:
    """Like `note_refusal`, for the jobs or steps that a completion adds."""
    if store.level >= feature_levels.LAST_RESORT:
        need = Need(0, refused=sum(one.size for one in demand.values()))
        store.durable.shortages.append(Shortage(execution, need, targets=tuple(demand)))


def should_suspend(store: Store, execution: Execution, size: int) -> bool:
    """After a write, return whether as much again from every running execution may be refused."""
    queue = execution.job.queue
    need = Need(size)
    # A worker that suspends after a stored write loses nothing. After a refused one, it must run
    # that step again.
    running = min(store.queues[queue].leased, AMPLE)
    if budget.free_bytes(store, queue) >= running * size:
        return False
    if store.level < feature_levels.DRAINING_BUDGET:
        return False
    store.durable.shortages.append(Shortage(execution, need))
    return capacity(store, execution, need) < running


def capacity(store: Store, execution: Execution, need: Need) -> int:
    """Return how many executions with this need may run at once, if this one is among them.

    `need.size` may be an estimate from other executions of the task. It never keeps this one from
    the overdraft, because this one may need less. Only the size of its own refused write does.
    """
    queue = execution.job.queue
    size = need.size
    table = execution.table
    if need.is_result and execution.job.id in store.workflows.steps_by_job:
        is_blocked = _step_verdict(store, execution, size) is ItemResult.NO_ROOM
        least = bounds.MAX_SETTING if table is not None and table.is_let_through else 1
        return 0 if is_blocked else max(budget.reserve_bytes(store, queue) // size, least)
    # A child's result is stored by its parent, so it is the parent that needs the room.
    keeper = overdraft.parent_of(store, execution) if need.is_result else execution
    if keeper is None:
        return bounds.MAX_SETTING
    to_start = not need.is_result and (table is None or not table.checkpoints)
    left = overdraft.writes_left(store, keeper.job.queue, size, to_start=to_start)
    is_holder = keeper in store.durable.holders
    if (left and not is_holder) or not overdraft.may_hold(store, keeper, need.refused):
        return left
    return bounds.MAX_SETTING if is_holder else 1


def result_verdict(store: Store, execution: Execution, size: int) -> ItemResult:
    """Return `ACCEPTED`, `NO_ROOM` if the result must wait, or `RESULT_REFUSED`.

    Retention bounds the results of jobs, but workflows and parents keep those they need.
    """
    is_step = execution.job.id in store.workflows.steps_by_job
    if not is_step and (execution.table is None or execution.table.parent is None):
        return ItemResult.ACCEPTED
    if store.level < feature_levels.DRAINING_BUDGET:
        fits = store.memory.fits(size) if is_step else _fits_budget(store, execution, size)
        return ItemResult.ACCEPTED if fits else ItemResult.RESULT_REFUSED
    if is_step:
        return _step_verdict(store, execution, size)
    parent = overdraft.parent_of(store, execution)
    fits = parent is None or _has_room(store, parent, size)
    return ItemResult.ACCEPTED if fits else ItemResult.NO_ROOM


def _step_verdict(store: Store, execution: Execution, size: int) -> ItemResult:
    """The oldest workflow of a queue never waits. Its step fails if the workflow is too large.

    Only the end of a workflow frees its results, so if all of them waited, none would ever end.
    """
    queue = execution.job.queue
    index = store.workflows
    # The step's job leaves the queue's size when it ends. Its debt was never within the limit.
    freed = execution.size - (0 if execution.table is None else execution.table.debt)
    fits_budget = store.memory.fits(size)
    if size <= freed or (fits_budget and size <= budget.reserve_bytes(store, queue)):
        return ItemResult.ACCEPTED
    workflow = index.steps_by_job[execution.job.id][0].workflow
    if workflow is not index.oldest_of(queue):
        if fits_budget and execution.table is not None and execution.table.is_let_through:
            return ItemResult.ACCEPTED
        # A holder fails instead of waiting, because the oldest workflow may need its overdraft.
        is_awaited = not fits_budget and execution in store.durable.holders
        return ItemResult.RESULT_REFUSED if is_awaited else ItemResult.NO_ROOM
    quota = budget.quota_bytes(store, queue)
    fits = fits_budget and workflow.usage[queue].size + size <= quota + _OLDEST_WORKFLOW_BYTES
    return ItemResult.ACCEPTED if fits else ItemResult.RESULT_REFUSED


def charge_result(store: Store, child: Execution, size: int) -> None:
    """Account for an accepted result that a parent is about to keep."""
    parent = overdraft.parent_of(store, child)
    if parent is not None and store.level >= feature_levels.DRAINING_BUDGET:
        # A snapshot in progress must save the parent before its debt changes.
        store.will_change(parent)
        overdraft.charge(store, parent, size)


def refusal_of_child(store: Store, parent: Execution, new: NewJob) -> ChangeStatus | None:
    """Return why a queue cannot take a child now; None if it can.

    One child at a time is work in progress: waiting parents may themselves be what fills the
    queue. Further children are new work, and get room at the latest when the others have ended.
    """
    queue = new.queue
    counts = store.queues.get(new.queue)
    size = child_bytes(new)
    requires = () if new.options is None else new.options.requires
    # A draining queue takes the children of its own jobs, which could not finish otherwise.
    if queue != parent.job.queue and is_draining(store, queue):
        return ChangeStatus.DRAINING
    if counts is None and len(store.queues) >= bounds.max_queues(store.level):
        return ChangeStatus.FULL
    if counts is not None and not counts.can_add_requirements(requires, store.level):
        return ChangeStatus.TOO_MANY_REQUIREMENTS
    table = parent.table
    is_further_child = table is not None and bool(table.children) and not table.is_let_through
    if is_further_child:
        refusal = budget.refusal(store, queue, 1, size)
        if refusal is not None:
            note_refusal(store, parent, size)
        return refusal
    if store.level < feature_levels.DRAINING_BUDGET or overdraft.writes_left(store, queue, size):
        return None
    if overdraft.may_hold(store, parent, size):
        return None
    refuse(store, parent, size, "")
    return budget.refusal(store, queue, 0, size)


def child_bytes(new: NewJob) -> int:
    """Return the size that a child will have."""
    return new_job_bytes(new) + TABLE_BYTES
