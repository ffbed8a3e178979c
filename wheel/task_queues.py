"""A ready queue from which a claim takes only the items of the tasks that it names."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Hashable
from heapq import heapify, heappop, heapreplace
from typing import Final, Generic, TypeAlias, TypeVar

from timeball.wheel.ready_queue import PRIORITIES, ReadyQueue, next_partition

T = TypeVar("T", bound=Hashable)

Tasks: TypeAlias = frozenset[str] | None
"""The tasks that a claim names; None if it takes any."""

_MAX_ROUND_ROBINS: Final = 256


class _Selection(Generic[T]):
    """The queues that one set of tasks may take from, read as if they were one queue."""

    def __init__(
        self, tasks: Tasks, queues: list[tuple[str, ReadyQueue[T]]], cursors: list[int]
    ) -> None:
        self.tasks: Final = tasks
        self.count = 0
        self._queues: Final = queues
        self._cursors: Final = cursors
        self._occupied = [0] * PRIORITIES
        self._heads: dict[int, list[tuple[int, int, int]]] = {}
        """By priority and partition: a heap of (due time, sequence, number of the queue)."""
        for _, queue in queues:
            self.count += len(queue)
            for priority in range(PRIORITIES):
                self._occupied[priority] |= queue.occupied(priority)

    def head(self) -> tuple[int, int, int] | None:
        for priority in range(PRIORITIES - 1, -1, -1):
            partition = self._next(priority)
            if partition >= 0:
                due_ms, sequence, _ = self._heads_of(priority, partition)[0]
                return -priority, due_ms, sequence
        return None

    def take(self, limit: int, named: dict[str, ReadyQueue[T]]) -> list[T]:
        """Take up to `limit` items, and remove the queues that run empty from `named`."""
        taken: list[T] = []
        for priority in range(PRIORITIES - 1, -1, -1):
            while len(taken) < limit and (partition := self._next(priority)) >= 0:
                heads = self._heads_of(priority, partition)
                number = heads[0][2]
                task, queue = self._queues[number]
                taken.append(queue.pop_lane(priority, partition))
                self._cursors[priority] = partition + 1
                head = queue.lane_head(priority, partition)
                if head is not None:
                    heapreplace(heads, (head[0], head[1], number))
                else:
                    heappop(heads)
                    if task and len(queue) == 0:
                        del named[task]
        self.count -= len(taken)
        return taken

    def _next(self, priority: int) -> int:
        """Return the partition whose turn it is; -1 if the priority has no item."""
        while occupied := self._occupied[priority]:
            partition = next_partition(occupied, self._cursors[priority])
            if self._heads_of(priority, partition):
                return partition
            self._occupied[priority] = occupied & ~(1 << partition)
        return -1

    def _heads_of(self, priority: int, partition: int) -> list[tuple[int, int, int]]:
        key = partition * PRIORITIES + priority
        heads = self._heads.get(key)
        if heads is None:
            heads = self._heads[key] = []
            for number, (_, queue) in enumerate(self._queues):
                head = queue.lane_head(priority, partition)
                if head is not None:
                    heads.append((head[0], head[1], number))
            heapify(heads)
        return heads


class TaskQueues(Generic[T]):
    """Due items with one `ReadyQueue` per task, and one for the items that have no task.

    A claim gets the items of its tasks and those without a task, in the order of a single
    `ReadyQueue` that holds only them. So priorities, the fairness between partitions and the order
    within a partition hold across tasks, and the items of other tasks cost the claim nothing.
    """

    def __init__(self, partitions: int = 16) -> None:
        """Start empty, with the given number of partitions."""
        self._partitions = partitions
        self.plain: Final[ReadyQueue[T]] = ReadyQueue(partitions)
        self.named: Final[dict[str, ReadyQueue[T]]] = {}
        """The queues of the tasks that have items. Both attributes are read-only to callers."""
        self._selection: _Selection[T] | None = None
        self._cursors: dict[Tasks, list[int]] = {}
        """Round-robin positions. If claims for different tasks shared them, those of one task could
        keep resetting the position, and starve a partition of another."""

    def __len__(self) -> int:
        """Return the number of items of all tasks."""
        count = len(self.plain)
        for queue in self.named.values():
            count += len(queue)
        return count

    def of(self, task: str) -> ReadyQueue[T]:
        """Return the queue of a task ("": none). Push into it immediately."""
        self._selection = None
        if not task:
            return self.plain
        queue = self.named.get(task)
        if queue is None:
            queue = self.named[task] = ReadyQueue(self._partitions)
        return queue

    def has(self, tasks: Tasks) -> bool:
        """Whether a claim for these tasks can take an item."""
        if len(self.plain) > 0:
            return True
        named = self.named
        if tasks is None or not named:
            return len(named) > 0
        return not (
            tasks.isdisjoint(named) if len(named) <= len(tasks) else named.keys().isdisjoint(tasks)
        )

    def count(self, tasks: Tasks) -> int:
        """Count the items that a claim for these tasks can take."""
        if not self.named:
            return len(self.plain)
        only = self._only(tasks)
        return self._select(tasks).count if only is None else len(only)

    def head(self, tasks: Tasks) -> tuple[int, int, int] | None:
        """Return (negated priority, due time, sequence) of the next item, or None."""
        if not self.named:
            return self.plain.head()
        only = self._only(tasks)
        return self._select(tasks).head() if only is None else only.head()

    def take(self, limit: int, tasks: Tasks) -> list[T]:
        """Remove and return the next items for these tasks, at most `limit`."""
        if not self.named:
            return self.plain.take(limit)
        only = self._only(tasks)
        if only is None:
            return self._select(tasks).take(limit, self.named)
        self._selection = None
        taken = only.take(limit)
        if len(only) == 0:
            self.named.clear()
        return taken

    def discard(self, item: T, task: str) -> bool:
        """Remove `item`, whose task may have changed to `task`. Return False if it is not here."""
        self._selection = None
        if self.plain.discard(item) or self._discard_from(task, item):
            return True
        for other, queue in self.named.items():
            if item in queue:
                return self._discard_from(other, item)
        return False

    def oldest_due_ms(self) -> int | None:
        """Return the earliest due time of all items, or None if there are none."""
        oldest = self.plain.oldest_due_ms()
        for queue in self.named.values():
            due_ms = queue.oldest_due_ms()
            if due_ms is not None and (oldest is None or due_ms < oldest):
                oldest = due_ms
        return oldest

    def _discard_from(self, task: str, item: T) -> bool:
        queue = self.named.get(task)
        if queue is None or not queue.discard(item):
            return False
        if len(queue) == 0:
            del self.named[task]
        return True

    def _only(self, tasks: Tasks) -> ReadyQueue[T] | None:
        """Return the queue that has all items, if there is one and these tasks may take from it."""
        if len(self.named) == 1 and len(self.plain) == 0:
            for task, queue in self.named.items():
                if tasks is None or task in tasks:
                    return queue
        return None

    def _select(self, tasks: Tasks) -> _Selection[T]:
        selection = self._selection
        if selection is None or (selection.tasks is not tasks and selection.tasks != tasks):
            queues = [("", self.plain)]
            for task, queue in self.named.items():
                if tasks is None or task in tasks:
                    queues.append((task, queue))
            cursors = self._cursors.get(tasks)
            if cursors is None:
                if len(self._cursors) >= _MAX_ROUND_ROBINS:
                    del self._cursors[next(iter(self._cursors))]
                cursors = self._cursors[tasks] = [0] * PRIORITIES
            selection = self._selection = _Selection(tasks, queues, cursors)
        return selection
