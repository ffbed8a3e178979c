"""Ready queues for items that require worker tags: one queue per set of required tags."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Hashable
from heapq import heapify, heappop, heapreplace
from typing import Final, Generic, TypeAlias, TypeVar

from timeball.wheel.ready_queue import ReadyQueue
from timeball.wheel.task_queues import TaskQueues, Tasks

T = TypeVar("T", bound=Hashable)

NOTHING: Final[frozenset[str]] = frozenset()

_MAX_IDLE_SETS: Final = 64

_Tags: TypeAlias = tuple[str, ...]


class _Merge(Generic[T]):
    """The non-empty queues that one offer may take from, with a heap of their first items."""

    def __init__(
        self, offered: frozenset[str], tasks: Tasks, queues: list[tuple[_Tags, TaskQueues[T]]]
    ) -> None:
        self.offered: Final = offered
        self.tasks: Final = tasks
        self.queues: Final = queues
        self.count = 0
        self.heads: list[tuple[int, int, int, int]] = []
        for number, (_, queue) in enumerate(queues):
            head = queue.head(tasks)
            if head is not None:
                self.heads.append((*head, number))
                self.count += queue.count(tasks)
        heapify(self.heads)


class ReadySets(Generic[T]):
    """The due items of one named queue, each with the tags that a claim must offer to get it.

    `take` considers the sets whose required tags are all offered. Between sets it returns higher
    priority first, then by (due time, sequence). Within a set the order is that of `TaskQueues`.
    Only the first item of each set is compared. While no item requires tags there is one queue and
    no merge.

    The sets are searched as a trie of their sorted tags, so a set that an offer does not satisfy
    costs that offer nothing. Successive takes with the same offer share one merge.
    """

    def __init__(self, partitions: int = 16) -> None:
        """Create an empty collection whose queues have `partitions` partitions each."""
        self._partitions = partitions
        self._plain: TaskQueues[T] = TaskQueues(partitions)
        self._sets: dict[_Tags, TaskQueues[T]] = {}
        # The trie: how many keys of `_sets` begin with each prefix.
        self._prefixes: dict[_Tags, int] = {}
        # Recently emptied sets, oldest first. They keep their round-robin position.
        self._idle: dict[_Tags, TaskQueues[T]] = {}
        self._arrivals: dict[_Tags, None] = {}
        self._merge: _Merge[T] | None = None
        self.searched = 0
        """Lookups made to match tags; a caller that bounds its work reads and resets it."""

    def __len__(self) -> int:
        """Return the number of items in all sets."""
        return len(self._plain) + sum(map(len, self._sets.values()))

    def __bool__(self) -> bool:
        """Whether any item waits."""
        return self._plain.has(None) or len(self._sets) > 0

    def of(self, requires: _Tags, task: str = "") -> ReadyQueue[T]:
        """Return the queue for a task's items that require exactly these sorted tags.

        Push into it immediately; do not keep the reference.
        """
        self._merge = None
        queue = self._sets.get(requires) if requires else self._plain
        if queue is None:
            queue = self._idle.pop(requires, None)
            if queue is None:
                queue = TaskQueues(self._partitions)
            self._sets[requires] = queue
            self._count_prefixes(requires, 1)
        ready = queue.of(task)
        if len(ready) == 0 and (requires or task):
            self._arrivals[requires] = None
        return ready

    def holds(self, requires: _Tags, tasks: Tasks = None) -> bool:
        """Whether a claim with these tasks can take an item that requires exactly these tags."""
        queue = self._sets.get(requires) if requires else self._plain
        return queue is not None and queue.has(tasks)

    def take_arrivals(self) -> list[_Tags]:
        """Return the tag sets in which a task got its first item since the last call."""
        arrivals = list(self._arrivals)
        self._arrivals.clear()
        return arrivals

    def has(self, offered: frozenset[str], tasks: Tasks = None) -> bool:
        """Return whether a claim with these tags and tasks can take any item."""
        return self._plain.has(tasks) or (
            bool(self._sets) and bool(self._matching_sets(offered, tasks, 1))
        )

    def count(self, offered: frozenset[str], tasks: Tasks = None) -> int:
        """Count the items that a claim with these tags and tasks can take."""
        if self._sets:
            return self._merge_for(offered, tasks).count
        self.searched += len(self._plain.named)
        return self._plain.count(tasks)

    def by_task(self) -> dict[str, int]:
        """Count the items of each task."""
        counts: dict[str, int] = {}
        for queues in (self._plain, *self._sets.values()):
            for task, queue in queues.named.items():
                counts[task] = counts.get(task, 0) + len(queue)
        return counts

    def by_needs(self) -> list[tuple[tuple[_Tags, str], int]]:
        """Count the items of each set of required tags and task ("": none)."""
        return [
            ((requires, task), len(queue))
            for requires, queues in [((), self._plain), *self._sets.items()]
            for task, queue in [("", queues.plain), *queues.named.items()]
            if len(queue)
        ]

    def take(self, limit: int, offered: frozenset[str] = NOTHING, tasks: Tasks = None) -> list[T]:
        """Remove and return the next items in order that may be taken, at most `limit`."""
        if not self._sets:
            return self._plain.take(limit, tasks)
        merge = self._merge_for(offered, tasks)
        heads = merge.heads
        taken: list[T] = []
        while heads and len(taken) < limit:
            number = heads[0][-1]
            requires, queue = merge.queues[number]
            taken += queue.take(1 if len(heads) > 1 else limit - len(taken), tasks)
            head = queue.head(tasks)
            if head is None:
                heappop(heads)
                if not queue.has(None):
                    self._retire(requires)
            else:
                heapreplace(heads, (*head, number))
        merge.count -= len(taken)
        return taken

    def discard(self, item: T, requires: _Tags, task: str = "") -> bool:
        """Remove `item`. Return False if it is not in any set.

        The set for `requires` is searched first, then the others: requirements may have changed.
        """
        if self._discard_from(requires, task, item) or self._discard_from((), task, item):
            return True
        for other in self._sets:  # noqa: SIM110 (it must stop once the dict has changed)
            if self._discard_from(other, task, item):
                return True
        return False

    def oldest_due_ms(self) -> int | None:
        """Return the earliest due time of all items, or None if there are none."""
        oldest = self._plain.oldest_due_ms()
        for queue in self._sets.values():
            due_ms = queue.oldest_due_ms()
            if due_ms is not None and (oldest is None or due_ms < oldest):
                oldest = due_ms
        return oldest

    def oldest_due_of(self, requires: _Tags, task: str) -> int | None:
        """Return the earliest due time in one of the groups that `by_needs` has returned."""
        queues = self._sets[requires] if requires else self._plain
        return (queues.named[task] if task else queues.plain).oldest_due_ms()

    def oldest_due_by_tags(self) -> dict[_Tags, int]:
        """Return the earliest due time for each set of required tags that has items."""
        oldest: dict[_Tags, int] = {}
        for requires, queue in self._sets.items():
            due_ms = queue.oldest_due_ms()
            if due_ms is not None:
                oldest[requires] = due_ms
        return oldest

    def _discard_from(self, requires: _Tags, task: str, item: T) -> bool:
        queue = self._sets.get(requires) if requires else self._plain
        if queue is None or not queue.discard(item, task):
            return False
        self._merge = None
        if not queue.has(None):
            self._retire(requires)
        return True

    def _retire(self, requires: _Tags) -> None:
        """Remove a set that has run empty from the trie."""
        if requires:
            self._idle[requires] = self._sets.pop(requires)
            self._arrivals.pop(requires, None)
            self._count_prefixes(requires, -1)
            if len(self._idle) > _MAX_IDLE_SETS:
                del self._idle[next(iter(self._idle))]

    def _count_prefixes(self, requires: _Tags, change: int) -> None:
        for length in range(1, len(requires) + 1):
            prefix = requires[:length]
            count = self._prefixes.get(prefix, 0) + change
            if count:
                self._prefixes[prefix] = count
            else:
                del self._prefixes[prefix]

    def _merge_for(self, offered: frozenset[str], tasks: Tasks) -> _Merge[T]:
        merge = self._merge
        if merge is None or merge.offered != offered or merge.tasks != tasks:
            queues = self._matching_sets(offered, tasks, len(self._sets))
            queues.append(((), self._plain))
            merge = self._merge = _Merge(offered, tasks, queues)
        return merge

    def _matching_sets(
        self, offered: frozenset[str], tasks: Tasks, limit: int
    ) -> list[tuple[_Tags, TaskQueues[T]]]:
        """Return up to `limit` sets that have an item for a claim with these tags and tasks."""
        tags = sorted(offered)
        found: list[tuple[_Tags, TaskQueues[T]]] = []
        stack: list[tuple[_Tags, int]] = [((), 0)]
        while stack:
            prefix, start = stack.pop()
            self.searched += len(tags) - start
            for position in range(start, len(tags)):
                longer = (*prefix, tags[position])
                below = self._prefixes.get(longer, 0)
                if below:
                    queue = self._sets.get(longer)
                    if queue is not None and queue.has(tasks):
                        found.append((longer, queue))
                        if len(found) == limit:
                            return found
                    if queue is None or below > 1:
                        stack.append((longer, position + 1))
        return found
