"""What the store derives from the tables of unfinished executions."""

# Compiled with mypyc.

from heapq import heappush
from typing import Final, NamedTuple

from timeball.cluster.state.indexes.key_holders import KeyHolders
from timeball.cluster.state.indexes.memory import MemoryAccount
from timeball.cluster.state.model.counts import discard_from, remove_from
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.schema.api_keys import Scope
from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.state.schema.durable import Activity, Checkpoint, CheckpointKind, Message
from timeball.cluster.state.schema.requests import AwaitedReply, awaited_by

NO_TIME: Final = -1
"""The `awaited_ms` of a call that waits for a certain execution."""


class Need(NamedTuple):
    """The room that an execution needs to go on."""

    size: int
    """0 if it is delivered as usual: a message, a further child or follow-ups were refused."""
    is_result: bool = False
    """Its parent or its workflow keeps the bytes."""
    refused: int = 0
    """The size of the write that was refused, if any. Beyond that, `size` is an estimate."""


class Shortage(NamedTuple):
    """An execution has found its queue short of room."""

    execution: Execution
    need: Need
    refused: str = ""
    """The name of the checkpoint that was refused, if its worker must not repeat the write."""
    is_message: bool = False
    targets: tuple[str, ...] = ()
    """The queues of its follow-ups, if those were refused."""


class DurableIndex:
    """Finds durable executions without a scan. It is rebuilt when a snapshot is loaded."""

    def __init__(self, memory: MemoryAccount) -> None:
        self._memory = memory
        self.suspended = 0
        self.abandoned: list[int] = []
        """A heap of the job ids of children to cancel. Some may have ended by themselves."""
        self.holders: dict[Execution, None] = {}
        """The executions whose tables have `overdraws` set."""
        self.debts: dict[str, int] = {}
        self.debtors: dict[str, dict[Execution, None]] = {}
        """The sum of `ExecutionTable.debt`, and the executions that have one, by queue."""
        self.shortages: list[Shortage] = []
        """Only within one entry."""
        self.stopped: list[tuple[Execution, Execution, Scope]] = []
        """Only within one entry: (parent, child, `replay_scope`) for each child to resume."""
        self.left_over: list[tuple[NewJob, list[Message]]] = []
        """Only within one entry: the next job of a key, and the unread messages that it gets."""
        self.keys = KeyHolders()
        self.returning: dict[Execution, None] = {}
        """The leased executions whose activity is `RETURNING`."""
        self.cleaning_up: dict[Execution, None] = {}
        """The executions whose tables have a `cleanup`."""
        self.pinned: dict[str, dict[str, dict[Execution, None]]] = {}
        """The pinned executions by version and queue. No value is empty."""
        self.paused: dict[str, dict[Execution, None]] = {}
        """By queue. No value is empty."""
        self.parked: dict[str, dict[Execution, None]] = {}
        """By queue. No value is empty."""
        self.waiters: dict[int, set[Execution]] = {}
        """By job id, the executions that wait for it. Some may have dropped that wait."""
        self._calls: dict[int, dict[int, dict[tuple[Execution, str], None]]] = {}
        """The same with the names of their calls, by job id and `awaited_ms`."""
        self._awaited: dict[Execution, dict[int, dict[tuple[int, str], None]]] = {}
        """The `awaited_ms` and the name of each of those calls, by waiter and job id."""
        self.askers: dict[tuple[int, str], set[tuple[Execution, AwaitedReply]]] = {}
        """The keys of `ExecutionTable.requests` with their executions, by job and request id."""
        self.awaiting: dict[int, dict[str, dict[Execution, None]]] = {}
        """The suspended executions that wait for a reply, by its job and its request's id."""
        self.receiving: dict[tuple[str, str], dict[Execution, None]] = {}
        """The runs that wait for a message, by queue and task, for warnings. No value is empty."""

    def add_paused(self, execution: Execution) -> None:
        """List an execution under its queue, if it is paused."""
        if execution.is_paused:
            self.paused.setdefault(execution.job.queue, {})[execution] = None

    def discard_paused(self, execution: Execution) -> None:
        discard_from(self.paused, execution.job.queue, execution)

    def add_parked(self, execution: Execution) -> None:
        """List an execution under its queue, if it is parked."""
        if execution.parked is not None:
            self.parked.setdefault(execution.job.queue, {})[execution] = None

    def discard_parked(self, execution: Execution) -> None:
        discard_from(self.parked, execution.job.queue, execution)

    def add(self, execution: Execution) -> None:
        """Add an unfinished execution that was loaded with its table."""
        table = execution.table
        assert table is not None
        if table.suspended:
            self.suspended += 1
            self.add_awaiting(execution)
        if table.abandoned:
            heappush(self.abandoned, execution.job.id)
        if table.overdraws:
            self.holders[execution] = None
        if table.cleanup is not None:
            self.cleaning_up[execution] = None
        self.add_paused(execution)
        self.add_parked(execution)
        if table.holds_key:
            self.keys.add(execution)
        if table.activity is Activity.RETURNING:
            self.returning[execution] = None
        # An idle lease has given up its place, so it uses none of its lender's.
        if execution.state is not ExecutionState.SCHEDULED and table.activity is not Activity.IDLE:
            self.keys.add_lease(execution)
        for name in table.awaited:
            self.add_wait(execution, table.checkpoints[name])
        for key in table.requests:
            self.add_asker(execution, key)
        self.add_pinned(execution)
        # `add_debt` also adds to the table, which has the amount already.
        debt = table.debt
        table.debt = 0
        self.add_debt(execution, debt)

    def add_awaiting(self, execution: Execution) -> None:
        """List a suspended execution under each reply that it waits for, and in `receiving`."""
        if _waits_for_message(execution):
            group = (execution.job.queue, execution.job.options.task)
            self.receiving.setdefault(group, {})[execution] = None
        for job, message_id in _awaited_replies(execution):
            self.awaiting.setdefault(job, {}).setdefault(message_id, {})[execution] = None

    def remove_awaiting(self, execution: Execution) -> None:
        if self.receiving and _waits_for_message(execution):
            self._discard_receiver(execution)
        if not self.awaiting:
            return
        for job, message_id in _awaited_replies(execution):
            by_id = self.awaiting[job]
            remove_from(by_id, message_id, execution)
            if not by_id:
                del self.awaiting[job]

    def _discard_receiver(self, execution: Execution) -> None:
        own = (execution.job.queue, execution.job.options.task)
        # An edit of its schedule may have changed the queue or the task.
        is_under_own = execution in self.receiving.get(own, ())
        groups = [own] if is_under_own else list(self.receiving)
        for group in groups:
            discard_from(self.receiving, group, execution)

    def add_asker(self, asker: Execution, key: AwaitedReply) -> None:
        """List an unfinished execution under a request that it has sent."""
        self.askers.setdefault((key.job, key.message_id), set()).add((asker, key))

    def discard_asker(self, asker: Execution, key: AwaitedReply) -> None:
        askers = self.askers[key.job, key.message_id]
        askers.remove((asker, key))
        if not askers:
            del self.askers[key.job, key.message_id]

    def all_waiters(self) -> list[Execution]:
        """Return those that wait for a job or a reply, in the same order on every node."""
        # Waits that were dropped are left out, because a node that has loaded a snapshot lacks
        # them.
        found = {one for one in self._awaited if one.table is not None and one.table.awaited}
        for by_id in self.awaiting.values():
            for group in by_id.values():
                found.update(group)
        return sorted(found, key=lambda one: (one.job.id, one.nominal_ms))

    def is_awaited(self, job_id: int) -> bool:
        """Return whether an execution other than its parent waits for a job, or for its reply."""
        if job_id in self.awaiting:
            return True
        # A node that has loaded a snapshot lists no dropped wait, so those must not count.
        for waiter in self.waiters.get(job_id, ()):
            if waiter.table is not None and job_id in waiter.table.awaited.values():
                return True
        return False

    def add_wait(self, waiter: Execution, call: Checkpoint) -> None:
        """Record that an unfinished execution waits for a job that is not its child."""
        assert call.awaited is not None
        job_id = call.awaited.job
        time_ms = awaited_ms(call)
        self.waiters.setdefault(job_id, set()).add(waiter)
        self._calls.setdefault(job_id, {}).setdefault(time_ms, {})[waiter, call.name] = None
        self._awaited.setdefault(waiter, {}).setdefault(job_id, {})[time_ms, call.name] = None

    def waits_for(self, job_id: int, times: list[int] | None) -> list[tuple[Execution, str, int]]:
        """Return the waiter, name and `awaited_ms` of each wait for a job, or for its `times`."""
        by_time = self._calls.get(job_id, {})
        found: list[tuple[Execution, str, int]] = []
        for time_ms in list(by_time) if times is None else times:
            found += [(waiter, name, time_ms) for waiter, name in by_time.get(time_ms, {})]
        # Sorted, because a node that has loaded a snapshot has them in another order.
        return sorted(found, key=lambda one: (one[0].job.id, one[0].nominal_ms, one[1]))

    def discard_wait(self, waiter: Execution, job_id: int, name: str, time_ms: int) -> None:
        """Undo `add_wait`."""
        remove_from(self._calls[job_id], time_ms, (waiter, name))
        remove_from(self._awaited[waiter], job_id, (time_ms, name))
        if job_id in self._awaited[waiter]:
            return
        self.waiters[job_id].remove(waiter)
        if not self.waiters[job_id]:
            del self.waiters[job_id], self._calls[job_id]
        if not self._awaited[waiter]:
            del self._awaited[waiter]

    def forget_waits(self, waiter: Execution) -> None:
        """Undo every `add_wait` of an execution that ends or restarts."""
        for job_id in list(self._awaited.get(waiter, ())):
            for time_ms, name in list(self._awaited[waiter][job_id]):
                self.discard_wait(waiter, job_id, name, time_ms)

    def add_pinned(self, execution: Execution) -> None:
        """List an unfinished execution under its version, if it has one."""
        if version := execution.version:
            by_queue = self.pinned.setdefault(version, {})
            by_queue.setdefault(execution.job.queue, {})[execution] = None

    def discard_pinned(self, execution: Execution) -> None:
        """Undo `add_pinned`, before the execution ends or changes its version or its queue."""
        by_queue = self.pinned.get(execution.version)
        # It may not be listed: a dead letter keeps its version, but has left this index.
        if by_queue is not None:
            discard_from(by_queue, execution.job.queue, execution)
            if not by_queue:
                del self.pinned[execution.version]

    def add_debt(self, execution: Execution, size: int) -> None:
        """Raise or lower the debt of an execution that has a table."""
        table = execution.table
        queue = execution.job.queue
        assert table is not None
        if not size:
            return
        table.debt += size
        self._memory.debt += size
        self.debts[queue] = self.debts.get(queue, 0) + size
        self.debtors.setdefault(queue, {})[execution] = None
        if not table.debt:
            del self.debtors[queue][execution]
        if not self.debts[queue]:
            del self.debts[queue], self.debtors[queue]

    def clear_debt(self, execution: Execution) -> None:
        """End the debt and the overdraft of an execution that ends, or leaves its queue."""
        table = execution.table
        if table is not None:
            self.add_debt(execution, -table.debt)
            self.holders.pop(execution, None)
            table.overdraws = table.is_let_through = table.may_exceed_quotas = False


def awaited_ms(call: Checkpoint) -> int:
    """Return the time of a schedule that a call waits for, or `NO_TIME`."""
    return NO_TIME if call.awaited_time is None else call.awaited_time.time_ms


def _waits_for_message(execution: Execution) -> bool:
    table = execution.table
    assert table is not None
    for name in table.waiting_for:
        wait = table.checkpoints.get(name)
        if wait is not None and wait.kind is CheckpointKind.RECEIVE:
            return True
    return False


def _awaited_replies(execution: Execution) -> set[tuple[int, str]]:
    table = execution.table
    assert table is not None
    found = [awaited_by(table.checkpoints[name].message) for name in table.waiting_for]
    # The nominal time is left out, because it changes when a one-shot job is rescheduled.
    return {(one.job, one.message_id) for one in found if one is not None}
