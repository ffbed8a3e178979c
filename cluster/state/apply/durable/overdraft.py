"""Lets executions that have started grow beyond the limit of their queue, so that they can end.

What an execution stores beyond the limit is its debt, which ends with it. The debts of a queue
share its margin. When that is used up, one execution *holds the overdraft*: it may fill its table.
A child holds it together with its ancestors, which wait for it. If the holders do not end, the
leader adds others (`let_through`). Decision 0043 has the alternatives.

Invariants of `store.durable`, after every operation:

- `debts[queue]` is the sum of `table.debt` over `debtors[queue]`, all of which are positive.
  `memory.debt` is the sum over all queues.
- An execution is in `holders` exactly if `table.overdraws` is set. Snapshots store only the
  tables, and the index is rebuilt from them.
- An execution that has ended has no debt and is no holder. A suspension changes neither.
- Only a write or `let_through` adds debt. A lowered limit adds none, and removes no holder.
- The debt of a holder does not count against the margin, which stays available to the others.

Example: a queue is at its limit and has a margin of 100 kB. A and B have stored checkpoints before,
and have never waited.

    event             debt of A   debt of B   margin left   holder
    A stores 30 kB       30           0           70
    B stores 60 kB       30          60           10
    A stores 50 kB       80          60           40          A      too large for the margin
    B tries 50 kB        80          60           40          A      refused: B suspends
    A ends                -          60           40
    B stores 50 kB        -         110          100          B      if the queue is still full

A full cluster drains, by three rules.

1. Some execution can always grow to its end. A holder keeps its right while it is suspended. Its
   debt ends with it, so the next holder finds what it found.
2. A holder never waits for the overdraft of another. A child takes it in the queue of its topmost
   ancestor, and each holder lends it to one child at a time, so calls between queues form no cycle.
   Beyond the budget, all debts together get room for the largest table, and the oldest holder gets
   as much again.
3. Nothing waits for room with a lease. A refused execution suspends, and the leader ends the lease
   of a worker that repeats the write instead. So the holder gets a slot, and the concurrency limits
   that it needs. The leader holds back only a refused execution and new ones of its task. It
   delivers all others, because they may end without growing. `streams` has the one exception.

By 1 and 2 a holder's writes are accepted, and by 3 it runs. If every task ends when it gets its
room and its messages, each holder ends, and by induction all accepted work does. Workflows follow
the same plan: the results of a queue's oldest workflow never wait.

A holder may sleep for days. Two reserves keep it from blocking work that is nearly done: small
writes have a second margin, and an execution that has a wait behind it may be a second holder. A
step of the oldest workflow may be a third, because holders may wait for that workflow. For the same
reason, holders that wait for other jobs or for replies do not keep the overdraft from a job that is
awaited or asked. Debts do not count against the new work of other queues.

The argument has three limits. If many jobs of one task must all start before any can end, the last
resort takes days: no rule can both bound memory and finish such work. One chain of calls whose debt
would exceed all this room waits until the budget is raised. And follow-ups can multiply without
end, so they wait while their queue's excess would be more than the cluster has left.

In all, a queue stores at most its limit, plus:

- two margins for its durable tasks, and one for its steps and follow-ups;
- what its two holders store, or three if they are steps, and those that the leader lets through. A
  holder's chain of children counts with it, and waits once it is over the quota by `_chain_bytes`:
  9 MiB, and more if one of its tables exceeds 4 MiB;
- the items and values of the functions that are writing to streams when the queue fills;
- the results of its oldest workflow, up to 4 MiB over the quota;
- under 1 KiB for the last error or a small result of each job;
- 2 KiB for each job that holds its key, or that snoozes and can expire;
- the dead letters that an operator retries.

Up to a sixth of the budget, this excess takes no room from the new work of other queues.
"""

from typing import Final

from timeball.cluster.state.apply import budget
from timeball.cluster.state.apply.durable.tables import table_of
from timeball.cluster.state.apply.waits import wait_of
from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.durable import CheckpointKind, CheckpointStatus, max_table_bytes
from timeball.cluster.state.schema.feature_levels import (
    CONTROL_RESERVE,
    KEY_RIGHTS,
    LARGE_VALUES,
    LAST_RESORT,
    REQUESTS,
    WAITING_HOLDERS,
)
from timeball.cluster.state.schema.operations import LetThrough
from timeball.cluster.state.schema.requests import awaited_by
from timeball.cluster.state.store import Store

OVERDRAFT_BYTES: Final = 42 * 1024 * 1024
"""How far all debts may exceed the budget. Half of it holds the largest table."""
_EARLIER_BYTES: Final = 18 * 1024 * 1024
"""The same below the feature level `LARGE_VALUES`."""
SMALL_BYTES: Final = 4_096
"""Growth up to this size has a second margin, so that large values cannot block a last step."""
_MAX_WAITING: Final = 16
"""The most holders that a queue gains because others wait for messages."""
_CONTROL_PART: Final = 16
"""Holds, pauses and new named limits may exceed the budget by the budget divided by this."""


def limit_bytes(store: Store) -> int:
    """Return `OVERDRAFT_BYTES` at the state's feature level."""
    # Every node must refuse the same writes, also when it applies an older release's journal.
    return OVERDRAFT_BYTES if store.level >= LARGE_VALUES else min(OVERDRAFT_BYTES, _EARLIER_BYTES)


def fits_control(store: Store, size: int) -> bool:
    """Return whether there is room for a hold, a pause or a new named limit.

    Debts do not count, because a holder may need one of these before it can end. The reserve is for
    a budget that streams or results have filled.
    """
    memory = store.memory
    if store.level < CONTROL_RESERVE:
        return memory.fits(size)
    return memory.fits(size - memory.debt - memory.limit // _CONTROL_PART)


def writes_left(store: Store, queue: str, size: int, *, to_start: bool = False) -> int:
    """Return how often a queue can grow by `size` without the overdraft.

    Executions that have stored nothing yet (`to_start`) get only half of the margin.
    """
    # The other half is kept for executions that have begun, which free room when they end.
    margin = budget.margin_bytes(store, queue)
    margin = margin // 2 if to_start else margin * (2 if size <= SMALL_BYTES else 1)
    margin -= store.durable.debts.get(queue, 0)
    for holder in store.durable.holders:
        margin += table_of(store, holder).debt if holder.job.queue == queue else 0
    margin = min(margin, _left_in_cluster(store, limit_bytes(store) // 2))
    return max(budget.free_bytes(store, queue), 0) // size + max(margin, 0) // size


def _left_in_cluster(store: Store, allowance: int) -> int:
    """A state that is far beyond a lowered budget has the allowance too."""
    memory = store.memory
    return allowance - min(memory.used - memory.limit, memory.debt)


def may_hold(store: Store, execution: Execution, size: int, *, is_woken: bool = False) -> bool:
    """Return whether an execution holds the overdraft or can take it, and may grow by `size`."""
    holders = store.durable.holders
    line = _with_ancestors(store, execution)
    parents = {holder: parent_of(store, holder) for holder in holders}
    roots = [holder for holder, parent in parents.items() if parent not in holders]
    if any(_is_awaited(store, one) for one in line):  # holders that wait for jobs may need it
        roots = [root for root in roots if root in line or not _waits_for_job(store, root)]
    held = next((one for one in line if one in holders), None)
    if held is None:
        # A holder may wait for days. It must not block one that has its wait behind it.
        is_woken = is_woken or any(has_waited(one) for one in line)
        allowed = 1
        if is_woken:
            allowed += 1
        if _leads_workflows(store, line[-1]):
            allowed += 1
        rivals = [root for root in roots if root.job.queue == line[-1].job.queue]
        # From `LAST_RESORT` on, the leader lets executions through when a queue stalls.
        if store.level < LAST_RESORT:
            allowed += _places_for_senders(store, rivals, line[-1].job.options.task)
        if len(rivals) >= allowed:
            return False
    elif held is not execution and held in parents.values():
        return False  # one child at a time
    debt = size + sum(one.table.debt for one in line if one.table is not None)
    if debt > _chain_bytes(store, line, size) + budget.quota_bytes(store, line[-1].job.queue):
        # It may be an endless recursion. A child that is let through needs room for its result.
        near = [one for one in holders if execution in (one, parents[one])]
        if not any(table_of(store, one).is_let_through for one in near):
            return False
    oldest = min(roots, key=lambda root: (root.job.id, root.nominal_ms), default=None)
    # Half of the room is kept for the oldest holder, so that at least one can always end.
    is_first = oldest is None or oldest in line
    return size <= _left_in_cluster(store, limit_bytes(store) // (1 if is_first else 2))


def _places_for_senders(store: Store, rivals: list[Execution], task: str) -> int:
    """How many more holders a queue may have, because these wait for what `task` may send.

    Another execution of a waiting holder's task would probably wait too, so those share one place.
    """
    if store.level < WAITING_HOLDERS:
        return int(store.level >= REQUESTS and any(waits_for_message(one) for one in rivals))
    waiting = [
        root.job.options.task
        for root in rivals
        if any(waits_for_message(one) or _polls(store, one) for one in needed_by(store, [root]))
    ]
    return min(len(waiting) - max(waiting.count(task) - 1, 0), _MAX_WAITING)


def _chain_bytes(store: Store, line: list[Execution], size: int) -> int:
    """How far a chain of calls may overdraw its quota. Only a large table earns the full amount."""
    tables = [
        0 if one.table is None else one.table.checkpoint_bytes + one.table.stream_bytes
        for one in line
    ]
    tables[0] += size
    beyond = max(max(tables) - max_table_bytes(LARGE_VALUES - 1), 0)
    return min(_EARLIER_BYTES // 2 + beyond, limit_bytes(store) // 2)


def charge(store: Store, execution: Execution, size: int, *, is_woken: bool = False) -> None:
    """Account for the bytes that an execution has been allowed to store, before it stores them."""
    queue = execution.job.queue
    index = store.durable
    if size <= budget.free_bytes(store, queue):
        if queue in index.debts:
            _forgive(store, queue)
        return
    # The size is 0 because the write is already allowed. This only decides who becomes a holder.
    if not writes_left(store, queue, size) and may_hold(store, execution, 0, is_woken=is_woken):
        _grant_overdraft(store, execution)
    table_of(store, execution)
    index.add_debt(execution, size)


def let_through(store: Store, operation: LetThrough) -> None:
    """Make executions holders, however many their queues have; see `dispatch.last_resort`."""
    for job_id, nominal_ms in operation.executions:
        execution = store.execution_to_change(job_id, nominal_ms)
        if execution is not None and execution.state not in TERMINAL:
            _grant_overdraft(store, execution)
            table_of(store, execution).is_let_through = True
            store.durable.add_debt(execution, 1)  # or `release_paid` could come before its write
    # These need room only for their follow-ups, which are other jobs and so no debt.
    for job_id, nominal_ms in operation.completions:
        execution = store.execution_to_change(job_id, nominal_ms)
        if execution is not None and execution.state not in TERMINAL:
            table_of(store, execution).may_exceed_quotas = True


def _grant_overdraft(store: Store, execution: Execution) -> None:
    for one in _with_ancestors(store, execution):
        _set_overdraws(store, one, overdraws=True)
        store.durable.holders[one] = None


def _set_overdraws(store: Store, execution: Execution, *, overdraws: bool) -> None:
    """The overdraft may bring a right to the concurrency key, which the leader must learn of."""
    store.will_change(execution)
    right = key_right(execution)
    table_of(store, execution).overdraws = overdraws
    has_changed = key_right(execution) != right and execution.job.options.concurrency_key
    if has_changed and store.level >= KEY_RIGHTS:
        store.touched.append(execution)


def _forgive(store: Store, queue: str) -> None:
    """The queue is within its limit again, so it has its whole margin and overdraft."""
    index = store.durable
    for debtor in list(index.debtors[queue]):
        store.will_change(debtor)
        index.add_debt(debtor, -table_of(store, debtor).debt)
    release_paid(store)


def repay(store: Store, execution: Execution, freed: int) -> None:
    """Reduce the debt of an execution whose table has shrunk by `freed` bytes."""
    debt = table_of(store, execution).debt
    if debt:
        store.durable.add_debt(execution, -min(max(freed, 0), debt))
        release_paid(store)


def release_paid(store: Store) -> None:
    """Take the overdraft from the holders that owe nothing and have no child that holds it."""
    holders = store.durable.holders
    needed: set[Execution] = set()
    for holder in holders:
        one = holder if table_of(store, holder).debt else None
        while one is not None and one not in needed:
            needed.add(one)
            one = parent_of(store, one)
    for holder in [one for one in holders if one not in needed]:
        _set_overdraws(store, holder, overdraws=False)
        del holders[holder]


def has_waited(execution: Execution) -> bool:
    """Return whether an execution has a sleep, a receive or a call behind it."""
    return execution.table is not None and any(
        one.kind is not CheckpointKind.VALUE and one.status is not CheckpointStatus.PENDING
        for one in reversed(execution.table.checkpoints.values())
    )


def _is_awaited(store: Store, execution: Execution) -> bool:
    """Whether an execution other than its parent waits for it, or for its reply."""
    if store.level >= WAITING_HOLDERS and execution.job.id in store.durable.awaiting:
        return True
    waiters = store.durable.waiters.get(execution.job.id, ())
    return any(execution.job.id in table_of(store, one).awaited.values() for one in waiters)


def waits_for_message(execution: Execution) -> bool:
    """Whether it is suspended for a message. Names with `$` are deadlines and replies."""
    return any(not name.startswith("$") for name in _awaited_messages(execution))


def _awaited_messages(execution: Execution) -> list[str]:
    table = execution.table
    waits = [] if table is None else [table.checkpoints.get(name) for name in table.waiting_for]
    return [one.message for one in waits if one is not None and one.message]


def _polls(store: Store, execution: Execution) -> bool:
    """Whether it snoozes, as it does when the recipient of its request has no room for that."""
    is_ahead = execution.suspended and execution.due_ms > store.log_time_ms
    return is_ahead and not table_of(store, execution).waiting_for


def _asked_by(store: Store, execution: Execution) -> list[Execution | None]:
    """Return the executions for whose replies it is suspended."""
    names = _awaited_messages(execution) if store.level >= WAITING_HOLDERS else []
    replies = [awaited_by(name) for name in names]
    return [store.execution(one.job, one.nominal_ms) for one in replies if one is not None]


def _waits_for_job(store: Store, execution: Execution) -> bool:
    """Whether it, or a descendant, waits for a job that is not its child, or for a reply."""
    return any(
        one.table is not None and (one.table.awaited or _asked_by(store, one))
        for one in needed_by(store, [execution])
    )


def needed_by(store: Store, executions: list[Execution]) -> list[Execution]:
    """Return these executions, and all that they wait for through children, jobs and replies."""
    found = list(executions)
    seen = set(executions)
    for one in found:  # it grows
        if one.table is None or one.state in TERMINAL:
            continue
        job_ids = [*one.table.children.values(), *one.table.awaited.values()]
        jobs = [store.jobs.get(job_id) for job_id in job_ids]
        others: list[object] = [job.executions for job in jobs if job is not None]
        # An awaited job may be a schedule, of which only one run is needed.
        others += [wait_of(store, one.table.checkpoints[x]).other for x in one.table.awaited]
        for other in [*others, *_asked_by(store, one)]:
            if isinstance(other, Execution) and other not in seen:
                seen.add(other)
                found.append(other)
    return found


def _leads_workflows(store: Store, execution: Execution) -> bool:
    """Whether it is a step of its queue's oldest workflow, for which the others may wait."""
    step = store.workflows.steps_by_job.get(execution.job.id)
    return step is not None and step[0].workflow is store.workflows.oldest_of(execution.job.queue)


def parent_of(store: Store, execution: Execution, *, or_dead: bool = False) -> Execution | None:
    """Return the unfinished execution that waits for this one, or also a dead one."""
    link = None if execution.table is None else execution.table.parent
    parent = None if link is None else store.execution(link.job, link.nominal_ms)
    if link is None or parent is None or parent.table is None:
        return None
    if parent.state in TERMINAL and not (or_dead and parent.state is ExecutionState.DEAD):
        return None
    return parent if parent.table.children.get(link.checkpoint) == execution.job.id else None


def root_of(store: Store, execution: Execution) -> Execution:
    """Return the topmost ancestor that waits for an execution, or else the execution itself."""
    return _with_ancestors(store, execution)[-1]


def _with_ancestors(store: Store, execution: Execution) -> list[Execution]:
    line = [execution]
    while (parent := parent_of(store, line[-1])) is not None:
        line.append(parent)
    return line
