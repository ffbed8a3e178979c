"""Keeps executions from claims while their queue has no room for what they will store.

The state lists each execution that finds its queue short of room. From then on, that execution, and
those of its task that have stored nothing yet, are delivered only as far as there is room: for one
more value, or for a table like the task's latest. Other jobs, and executions that wake from a wait,
are delivered as usual: they may end without growing. A new leader learns the shortages again.

Without this, a full queue would lease each execution only for its next write to be refused again.
A *holder* may grow beyond the limit of its queue, so that it can end and free room; see
`apply.durable.overdraft`. A blocked execution is in two *lines*: that of its *rank*, which says how
near it is to its end, and that of its *family*, in which a holder's children are found at once.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from timeball.cluster.dispatch.leases.tracker import HELD
from timeball.cluster.state.apply.durable.backpressure import AMPLE
from timeball.cluster.state.apply.durable.overdraft import SMALL_BYTES, has_waited
from timeball.cluster.state.indexes.durable import Need
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.counts import remove_from
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.transitions import TERMINAL

_RETURNED_MS: Final = 1_000
"""After this long, executions that no claim has taken stop counting against the room."""
_Line = tuple[int | str, ...]
"""The key of a line: a rank and a task, or the id of its executions' parent or workflow."""


class _ShortQueue:
    """One queue that is short of room."""

    def __init__(self) -> None:
        self.of_task: dict[str, Need] = {}
        """The largest need of each task. It is the estimate for its new executions."""
        self.table_bytes: dict[str, int] = {}
        """By task, the table of the latest execution that has waited or ended."""
        self.needs: dict[Execution, Need] = {}
        """Those of the executions that have themselves found the queue short."""
        self.running: dict[Execution, set[str]] = {}
        """The executions that room is kept for, with the names of their refused checkpoints."""
        self.returned: set[Execution] = set()
        """Those that are ready again, and that no claim has taken yet."""
        self.blocked: OrderedDict[Execution, tuple[_Line, _Line]] = OrderedDict()
        self.ranks: dict[_Line, OrderedDict[Execution, None]] = {}
        self.families: dict[_Line, OrderedDict[Execution, None]] = {}
        self.needs_search = False
        """Whether to look again for what the holders wait for, which may be many executions."""

    def need_of(self, execution: Execution) -> Need | None:
        need = self.needs.get(execution)
        if _has_stored(execution):
            return need
        task = execution.job.options.task
        need = need or self.of_task.get(task)
        if need is None or need.is_result:
            return need
        # A new execution needs room for a whole table, or many would start and none could end.
        return Need(max(need.size, self.table_bytes.get(task, 0)), refused=need.refused)

    def update(self, execution: Execution) -> None:
        self.needs_search = True
        if execution.state not in HELD or execution.is_idle:
            self.running.pop(execution, None)
        table = execution.table
        task = execution.job.options.task
        if execution.state in TERMINAL or (table is not None and table.waiting_for):
            self.needs.pop(execution, None)
            self.returned.discard(execution)
            if table is not None and task in self.of_task:
                self.table_bytes[task] = table.size

    def block(self, execution: Execution, rank: _Line, family: _Line) -> None:
        self.blocked[execution] = rank, family
        self.ranks.setdefault(rank, OrderedDict())[execution] = None
        self.families.setdefault(family, OrderedDict())[execution] = None

    def unblock(self, execution: Execution) -> None:
        keys = self.blocked.pop(execution)
        for lines, key in zip((self.ranks, self.families), keys, strict=True):
            remove_from(lines, key, execution)


class RoomBlocked:
    """The due executions that wait for room, by queue."""

    def __init__(self, state: StateMachine) -> None:
        self._state = state
        self.short_queues: dict[str, _ShortQueue] = {}
        self._returned_until_ms = 0
        self._index = 0
        """The latest entry whose shortages are known."""

    def applied(
        self, touched: Iterable[Execution | Job], release: Callable[[Execution], None]
    ) -> None:
        """Process an entry. `release` ends the lease of a worker that waits in its slot."""
        # The scheduler also calls this between entries, when the shortages are those already seen.
        is_new = self._index != self._state.applied_index
        self._index = self._state.applied_index
        shortages = self._state.durable.shortages if is_new else []
        for execution, need, refused, _, _ in shortages:
            if not need.size:
                continue
            short = self.short_queues.setdefault(execution.job.queue, _ShortQueue())
            task = execution.job.options.task
            short.needs[execution] = need
            estimate = Need(need.size, need.is_result)
            short.of_task[task] = max(estimate, short.of_task.get(task, estimate))
            names = short.running.setdefault(execution, set()) if execution.state in HELD else set()
            if refused in names:
                # Its worker repeats the write instead of suspending. It must not keep a slot and
                # a share of the limits from a holder.
                release(execution)
            elif refused:
                names.add(refused)
        for record in touched:
            if type(record) is Execution and (known := self.short_queues.get(record.job.queue)):
                known.update(record)

    def admit(self, queue: str, executions: list[Execution]) -> list[Execution]:
        """Return those of a claim's executions that may run, and block the others."""
        short = self.short_queues[queue]
        admitted = []
        for execution in executions:
            short.returned.discard(execution)
            need = short.need_of(execution)
            if need is None:
                admitted.append(execution)
            elif self._state.capacity(execution, need) > len(short.running):
                short.running[execution] = set()
                admitted.append(execution)
            else:
                short.block(execution, _rank_of(execution, need), self._family_of(execution))
        return admitted

    def take_unblocked(self, now_ms: int) -> list[Execution]:
        """Remove and return the executions that have room now, for the ready queues."""
        found: list[Execution] = []
        is_overdue = now_ms >= self._returned_until_ms
        if is_overdue:
            self._returned_until_ms = now_ms + _RETURNED_MS
        for queue, short in list(self.short_queues.items()):
            if is_overdue:
                short.returned.clear()
                short.needs_search = True  # a holder may be in another queue
            if not short.blocked and self._has_recovered(queue, short):
                del self.short_queues[queue]
            elif short.blocked:
                found += self._unblock(queue, short)
        return found

    def _unblock(self, queue: str, short: _ShortQueue) -> Iterator[Execution]:
        for line in self._lines(queue, short):
            for execution in list(islice(line, AMPLE)):
                need = short.need_of(execution)
                taken = len(short.running) + len(short.returned)
                if need is not None and self._state.capacity(execution, need) <= taken:
                    break
                short.unblock(execution)
                short.returned.add(execution)
                yield execution

    def _lines(self, queue: str, short: _ShortQueue) -> Iterator[Iterable[Execution]]:
        """Yield those first that may have room when no other has."""
        holders = sorted(self._state.durable.holders, key=lambda one: one.sequence)
        for holder in holders:
            yield [holder] if holder in short.blocked else []
            yield short.families.get((holder.job.id,), ())
        if short.needs_search:
            short.needs_search = False
            for needed in self._state.needed_by(holders):
                yield [needed] if needed in short.blocked else []
        # A queue's oldest workflow may exceed the quota, so its steps may fit when others do not.
        if self._state.workflows.running and (oldest := self._state.workflows.oldest_of(queue)):
            yield short.families.get((oldest.id,), ())
        for rank in sorted(
            short.ranks, key=lambda x: (x[:-1], next(iter(short.ranks[x])).sequence)
        ):
            yield short.ranks[rank]

    def _family_of(self, execution: Execution) -> _Line:
        if (step := self._state.workflows.steps_by_job.get(execution.job.id)) is not None:
            return (step[0].workflow.id,)
        parent = None if execution.table is None else execution.table.parent
        return () if parent is None else (parent.job,)

    def _has_recovered(self, queue: str, short: _ShortQueue) -> bool:
        counts = self._state.queues.get(queue)
        if counts is None or not (counts.scheduled or counts.leased):
            return True
        # Room for only one more value would end the shortage and begin it again at once.
        ample = AMPLE * max(short.of_task.values()).size
        return not short.running and self._state.free_bytes(queue) >= ample

    def discard(self, execution: Execution) -> bool:
        """Remove an execution. Return False if it was not blocked."""
        for short in self.short_queues.values():  # a bulk action may have changed its queue
            if execution in short.blocked:
                short.unblock(execution)
                return True
        return False

    def depth(self, queue: str) -> int:
        return len(self.short_queues[queue].blocked) if queue in self.short_queues else 0

    def oldest_due_ms(self, queue: str) -> int | None:
        """Return the due time of the execution that was blocked first."""
        return next(iter(self.short_queues[queue].blocked)).due_ms if self.depth(queue) else None


def _has_stored(execution: Execution) -> bool:
    return execution.table is not None and bool(execution.table.checkpoints)


def _rank_of(execution: Execution, need: Need) -> _Line:
    """Those that are nearest to their end go first. Each task has its own room."""
    has_message = execution.table is not None and execution.table.unread > 0
    job = execution.job
    progress = 0
    if _has_stored(execution):
        progress += 1
    if has_message or has_waited(execution):
        progress += 1
    return -progress, -job.priority, need.size > SMALL_BYTES, need.is_result, job.options.task
