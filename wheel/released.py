"""The ready queues with a fixed number of partitions, for programs that import them.

The node does not use this module: its ready queue is `FairQueue`, which has a partition for each
key. These names remain because `timeball.wheel` is a released interface. Their partitions take
turns in the order of their numbers, which a `FairQueue` cannot express. So they share only its
containers.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from typing import Final, Generic, TypeVar
from zlib import crc32

from timeball.wheel.due_order import DueEntry, DueOrder
from timeball.wheel.fair_queue import PRIORITIES
from timeball.wheel.tag_sets import NOTHING, SortedTags, TagSets, Tasks

T = TypeVar("T", bound=Hashable)

# 2**64 divided by the golden ratio and by 1 + sqrt(2), made odd.
_GOLDEN_RATIO: Final = 0x9E3779B97F4A7C15
_SILVER_RATIO: Final = 0x6A09E667F3BCC909
_32_BITS: Final = (1 << 32) - 1
_62_BITS: Final = (1 << 62) - 1
_MAX_ROUND_ROBINS: Final = 256
_MAX_IDLE_SETS: Final = 64


def partition_of(key: str | bytes | int, partitions: int) -> int:
    """Return the partition, 0 to `partitions` - 1, of a key: the CRC-32 of its text."""
    assert partitions >= 1
    # Python's `hash` of a string differs between processes, and a key must keep its partition.
    # "surrogatepass" accepts strings that are not valid Unicode.
    data = key if isinstance(key, bytes) else str(key).encode("utf-8", "surrogatepass")
    return crc32(data) % partitions


def partition_of_numbers(first: int, second: int, partitions: int) -> int:
    """Return the partition, 0 to `partitions` - 1, of two numbers, by multiplicative hashing."""
    assert partitions >= 1
    spread = (first & _62_BITS) * _GOLDEN_RATIO + (second & _62_BITS) * _SILVER_RATIO
    # The low bits of a product depend only on the low bits of the input, so they are left out.
    return (spread >> 32 & _32_BITS) * partitions >> 32


class ReadyQueue(Generic[T]):
    """Items by priority, then round-robin over the partitions, then by (due time, sequence)."""

    def __init__(self, partitions: int = 16) -> None:
        """Start empty, with the given number of partitions."""
        assert partitions >= 1
        self._partitions = partitions
        self._entries: dict[T, DueEntry] = {}
        self._lanes: dict[tuple[int, int], DueOrder] = {}  # by priority and partition; none empty
        self._occupied = [0] * PRIORITIES
        self._cursors = [0] * PRIORITIES
        self._pushes = 0

    def __len__(self) -> int:
        """Return the number of waiting items."""
        return len(self._entries)

    def __contains__(self, item: T) -> bool:
        """Whether `item` waits to be taken."""
        return item in self._entries

    def push(self, item: T, partition: int, priority: int, due_ms: int, sequence: int) -> None:
        """Add `item`, which must not be in the queue already. A higher priority goes first."""
        assert 0 <= partition < self._partitions
        assert 0 <= priority < PRIORITIES
        assert item not in self._entries
        self._pushes += 1
        entry = DueEntry(due_ms, sequence, self._pushes, value=item, owner=(priority, partition))
        self._entries[item] = entry
        self._lanes.setdefault((priority, partition), DueOrder()).add(entry)
        self._occupied[priority] |= 1 << partition

    def take(self, limit: int) -> list[T]:
        """Remove and return the next items in order, at most `limit`."""
        assert limit >= 0
        return _take([self], self._cursors, limit)

    def head(self) -> tuple[int, int, int] | None:
        """Return (negated priority, due time, sequence) of the next item, or None if empty."""
        return _head([self], self._cursors)

    def occupied(self, priority: int) -> int:
        """Return one bit for each partition that has items of a priority."""
        return self._occupied[priority]

    def lane_head(self, priority: int, partition: int) -> tuple[int, int] | None:
        """Return (due time, sequence) of a partition's first item of a priority, or None."""
        if (priority, partition) not in self._lanes:
            return None
        entry = self._lanes[priority, partition].first()
        return entry.due_ms, entry.sequence

    def pop_lane(self, priority: int, partition: int) -> T:
        """Remove and return the item that `lane_head` describes."""
        item: T = self._lanes[priority, partition].first().value
        self.discard(item)
        return item

    def discard(self, item: T) -> bool:
        """Remove `item`. Return False if it is not queued."""
        entry = self._entries.pop(item, None)
        if entry is None:
            return False
        priority, partition = entry.owner
        entry.make_stale()
        lane = self._lanes[priority, partition]
        lane.note_stale()
        if not lane.size:
            del self._lanes[priority, partition]
            self._occupied[priority] &= ~(1 << partition)
        return True

    def oldest_due_ms(self) -> int | None:
        """Return the earliest due time in the queue, or None if it is empty."""
        return min((lane.first().due_ms for lane in self._lanes.values()), default=None)


def _next_lane(
    queues: list[ReadyQueue[T]], cursors: list[int]
) -> tuple[ReadyQueue[T], int, int] | None:
    """Return the queue, priority and partition of the next item, as if the queues were one."""
    for priority in reversed(range(PRIORITIES)):
        occupied = 0
        for queue in queues:
            occupied |= queue.occupied(priority)
        if occupied:
            # The shifts clear the partitions before the cursor. If none is left, the round starts
            # over.
            remaining = occupied >> cursors[priority] << cursors[priority] or occupied
            partition = (remaining & -remaining).bit_length() - 1  # the lowest bit
            heads = [(x.lane_head(priority, partition), number) for number, x in enumerate(queues)]
            _, number = min(one for one in heads if one[0] is not None)
            return queues[number], priority, partition
    return None


def _head(queues: list[ReadyQueue[T]], cursors: list[int]) -> tuple[int, int, int] | None:
    lane = _next_lane(queues, cursors)
    if lane is None:
        return None
    queue, priority, partition = lane
    head = queue.lane_head(priority, partition)
    assert head is not None
    return -priority, *head


def _take(queues: list[ReadyQueue[T]], cursors: list[int], limit: int) -> list[T]:
    taken: list[T] = []
    while len(taken) < limit:
        lane = _next_lane(queues, cursors)
        if lane is None:
            break
        queue, priority, partition = lane
        taken.append(queue.pop_lane(priority, partition))
        cursors[priority] = partition + 1
    return taken


def _earliest(times: Iterator[int | None]) -> int | None:
    return min((due_ms for due_ms in times if due_ms is not None), default=None)


class TaskQueues(Generic[T]):
    """One `ReadyQueue` per task, and one for the items that have no task.

    A claim gets the items of its tasks and those without a task, as if they were in one queue.
    """

    def __init__(self, partitions: int = 16) -> None:
        """Start empty, with the given number of partitions."""
        self._partitions = partitions
        self.plain: Final[ReadyQueue[T]] = ReadyQueue(partitions)
        self.named: Final[dict[str, ReadyQueue[T]]] = {}
        """The queues of the tasks that have items. Both attributes are read-only to callers."""
        # Each set of tasks has its own positions, so that it cannot starve a partition of another.
        self._cursors: dict[Tasks, list[int]] = {}

    def __len__(self) -> int:
        """Return the number of items of all tasks."""
        return self.count(None)

    def of(self, task: str) -> ReadyQueue[T]:
        """Return the queue of a task ("": none). Push into it immediately."""
        if task and task not in self.named:
            self.named[task] = ReadyQueue(self._partitions)
        return self.named[task] if task else self.plain

    def has(self, tasks: Tasks) -> bool:
        """Whether a claim for these tasks can take an item."""
        return any(self._queues(tasks))

    def count(self, tasks: Tasks) -> int:
        """Count the items that a claim for these tasks can take."""
        return sum(len(queue) for queue in self._queues(tasks))

    def head(self, tasks: Tasks) -> tuple[int, int, int] | None:
        """Return (negated priority, due time, sequence) of the next item, or None."""
        return _head(self._queues(tasks), self._cursors_of(tasks))

    def take(self, limit: int, tasks: Tasks) -> list[T]:
        """Remove and return the next items for these tasks, at most `limit`."""
        taken = _take(self._queues(tasks), self._cursors_of(tasks), limit)
        for task in [task for task, queue in self.named.items() if not queue]:
            del self.named[task]
        return taken

    def discard(self, item: T, task: str) -> bool:
        """Remove `item`, whose task may have changed to `task`. Return False if it is not here."""
        for name in (task, *self.named):
            if name in self.named and self.named[name].discard(item):
                if not self.named[name]:
                    del self.named[name]
                return True
        return self.plain.discard(item)

    def oldest_due_ms(self) -> int | None:
        """Return the earliest due time of all items, or None if there are none."""
        return _earliest(queue.oldest_due_ms() for queue in self._queues(None))

    def _queues(self, tasks: Tasks) -> list[ReadyQueue[T]]:
        return [
            self.plain,
            *(x for task, x in self.named.items() if tasks is None or task in tasks),
        ]

    def _cursors_of(self, tasks: Tasks) -> list[int]:
        if tasks not in self._cursors and len(self._cursors) >= _MAX_ROUND_ROBINS:
            # Callers choose the sets of tasks, so their number is bounded. A lost position only
            # restarts that round.
            del self._cursors[next(iter(self._cursors))]
        return self._cursors.setdefault(tasks, [0] * PRIORITIES)


class ReadySets(Generic[T]):
    """One `TaskQueues` per set of tags that a claim must offer.

    Between the sets that an offer satisfies, their next items go by priority and due time.
    """

    def __init__(self, partitions: int = 16) -> None:
        """Create an empty collection whose queues have `partitions` partitions each."""
        self._partitions = partitions
        self._sets: dict[SortedTags, TaskQueues[T]] = {}
        self._tag_sets = TagSets()
        # Recently emptied sets, oldest first. They keep their round-robin position.
        self._idle: dict[SortedTags, TaskQueues[T]] = {}
        self._arrivals: dict[SortedTags, None] = {}
        self.searched = 0
        """Lookups made to match tags; a caller that bounds its work reads and resets it."""

    def __len__(self) -> int:
        """Return the number of items in all sets."""
        return sum(len(queues) for queues in self._sets.values())

    def __bool__(self) -> bool:
        """Whether any item waits."""
        return any(queues.has(None) for queues in self._sets.values())

    def of(self, requires: SortedTags, task: str = "") -> ReadyQueue[T]:
        """Return the queue for a task's items that require exactly these sorted tags.

        Push into it immediately; do not keep the reference.
        """
        if requires not in self._sets:
            self._sets[requires] = self._idle.pop(requires, TaskQueues(self._partitions))
            self._tag_sets.add(requires)
        queue = self._sets[requires].of(task)
        # Any claim can take an item without tags and task, so a caller need not search for one.
        if not queue and (requires or task):
            self._arrivals[requires] = None
        return queue

    def holds(self, requires: SortedTags, tasks: Tasks = None) -> bool:
        """Whether a claim with these tasks can take an item that requires exactly these tags."""
        return requires in self._sets and self._sets[requires].has(tasks)

    def take_arrivals(self) -> list[SortedTags]:
        """Return the tag sets in which a task got its first item since the last call."""
        arrivals = list(self._arrivals)
        self._arrivals.clear()
        return arrivals

    def has(self, offered: frozenset[str], tasks: Tasks = None) -> bool:
        """Return whether a claim with these tags and tasks can take any item."""
        return any(self._sets[requires].has(tasks) for requires in self._satisfied_by(offered))

    def count(self, offered: frozenset[str], tasks: Tasks = None) -> int:
        """Count the items that a claim with these tags and tasks can take."""
        return sum(self._sets[requires].count(tasks) for requires in self._satisfied_by(offered))

    def by_task(self) -> dict[str, int]:
        """Count the items of each task."""
        counts: dict[str, int] = {}
        for (_, task), count in self.by_needs():
            if task:
                counts[task] = counts.get(task, 0) + count
        return counts

    def by_needs(self) -> list[tuple[tuple[SortedTags, str], int]]:
        """Count the items of each set of required tags and task ("": none)."""
        return [
            ((requires, task), len(queue))
            for requires, queues in self._sets.items()
            for task, queue in [("", queues.plain), *queues.named.items()]
            if queue
        ]

    def take(self, limit: int, offered: frozenset[str] = NOTHING, tasks: Tasks = None) -> list[T]:
        """Remove and return the next items in order that may be taken, at most `limit`."""
        satisfied = self._satisfied_by(offered)
        taken: list[T] = []
        while len(taken) < limit:
            heads = [(self._sets[requires].head(tasks), requires) for requires in satisfied]
            first = min((one for one in heads if one[0] is not None), default=None)
            if first is None:
                break
            taken += self._sets[first[1]].take(1, tasks)
        for requires in satisfied:
            self._retire_if_empty(requires)
        return taken

    def discard(self, item: T, requires: SortedTags, task: str = "") -> bool:
        """Remove `item`, whose requirements may have changed. Return False if it is not here."""
        for tags in (requires, *self._sets):
            if tags in self._sets and self._sets[tags].discard(item, task):
                self._retire_if_empty(tags)
                return True
        return False

    def oldest_due_ms(self) -> int | None:
        """Return the earliest due time of all items, or None if there are none."""
        return _earliest(queues.oldest_due_ms() for queues in self._sets.values())

    def oldest_due_of(self, requires: SortedTags, task: str) -> int | None:
        """Return the earliest due time in one of the groups that `by_needs` has returned."""
        queues = self._sets[requires]
        return (queues.named[task] if task else queues.plain).oldest_due_ms()

    def oldest_due_by_tags(self) -> dict[SortedTags, int]:
        """Return the earliest due time for each set of required tags that has items."""
        times = {tags: queues.oldest_due_ms() for tags, queues in self._sets.items() if tags}
        return {tags: due_ms for tags, due_ms in times.items() if due_ms is not None}

    def _satisfied_by(self, offered: frozenset[str]) -> list[SortedTags]:
        self._tag_sets.lookups = 0
        found = list(self._tag_sets.satisfied_by(offered))
        self.searched += self._tag_sets.lookups
        return found

    def _retire_if_empty(self, requires: SortedTags) -> None:
        # The set without tags stays. Others leave the trie, so that searches do not visit them.
        if requires and not self._sets[requires].has(None):
            self._idle[requires] = self._sets.pop(requires)
            self._arrivals.pop(requires, None)
            self._tag_sets.remove(requires)
            if len(self._idle) > _MAX_IDLE_SETS:
                del self._idle[next(iter(self._idle))]
