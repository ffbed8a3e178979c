"""The ready queue: the order in which claims on one queue receive due items."""

# Compiled with mypyc.

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from heapq import heapify, heappop, heappush
from typing import Any, Final, Generic, TypeAlias, TypeVar
from zlib import crc32

from mypy_extensions import i64, mypyc_attr

T = TypeVar("T", bound=Hashable)

PRIORITIES: Final = 10
"""Priorities are the integers from 0 to 9; 9 goes first."""

_STALE_ENTRIES_ALLOWED: Final = 64
_DROP_HEADS_EVERY: Final = 256
# 2**64 divided by the golden ratio and by 1 + sqrt(2), made odd, as signed 64-bit integers.
_GOLDEN_RATIO: Final[i64] = 0x9E3779B97F4A7C15 - (1 << 64)
_SILVER_RATIO: Final[i64] = 0x6A09E667F3BCC909
_32_BITS: Final = (1 << 32) - 1
_62_BITS: Final = (1 << 62) - 1
_UNUSED: Final[list[Any]] = []
"""The lanes of a priority that has had no item; never changed."""


@mypyc_attr(acyclic=True)
class _Entry:
    """One push of an item. `push` is a unique sequence number.

    Not tracked by the garbage collector, which would otherwise traverse 100,000 young objects when
    that many items come due at once.
    """

    __slots__ = ("due_ms", "item", "push", "sequence")

    def __init__(self, due_ms: int, sequence: int, push: int, item: Any) -> None:
        self.due_ms: Final = due_ms
        self.sequence: Final = sequence
        self.push: Final = push
        self.item = item


# Due time, sequence, push number, entry. The first three determine the order.
_HeapItem: TypeAlias = tuple[int, int, int, _Entry]


def partition_of(key: str | bytes | int, partitions: int) -> int:
    """The partition, 0 to `partitions` - 1, of a partition key.

    The same on every node, in every run and release (CRC-32 of the key's UTF-8
    or decimal text), unlike `hash`.
    """
    assert partitions >= 1
    data = key if isinstance(key, bytes) else str(key).encode("utf-8", "surrogatepass")
    return crc32(data) % partitions


def partition_of_numbers(first: int, second: int, partitions: int) -> int:
    """The partition, 0 to `partitions` - 1, of an item identified by two numbers.

    The same on every node, in every run and release: multiplicative hashing (Knuth,
    The Art of Computer Programming, volume 3, section 6.4), each number by a ratio of
    its own. Takes a fraction of the time that a text and its CRC would take.
    """
    assert partitions >= 1
    # When compiled, the products overflow, but the bits that are used stay the same.
    spread = i64(first & _62_BITS) * _GOLDEN_RATIO + i64(second & _62_BITS) * _SILVER_RATIO
    return int(spread >> 32 & _32_BITS) * partitions >> 32


class _Lane(Generic[T]):
    """The entries of one partition and priority, in order.

    Most entries arrive in order, because the wheel fires by due time. They go into a deque, where
    adding and removing are O(1). Only out-of-order entries go into the heap.
    """

    __slots__ = ("fifo", "heap")

    def __init__(self) -> None:
        self.fifo: deque[_Entry] = deque()
        self.heap: list[_HeapItem] = []

    def __len__(self) -> int:
        return len(self.fifo) + len(self.heap)

    def add(self, entry: _Entry) -> None:
        """Add an entry that was pushed after all others."""
        fifo = self.fifo
        if fifo:
            last, due_ms = fifo[-1], entry.due_ms
            if due_ms < last.due_ms or (due_ms == last.due_ms and entry.sequence < last.sequence):
                heappush(self.heap, _heap_item(entry))
                return
        fifo.append(entry)

    def first(self) -> _Entry | None:
        if self._heap_goes_first():
            return self.heap[0][3]
        return self.fifo[0] if self.fifo else None

    def pop(self) -> _Entry:
        return heappop(self.heap)[3] if self._heap_goes_first() else self.fifo.popleft()

    def _heap_goes_first(self) -> bool:
        fifo, heap = self.fifo, self.heap
        return bool(heap) and (not fifo or heap[0] < _heap_item(fifo[0]))


def next_partition(occupied: int, cursor: int) -> int:
    """Return the next occupied partition in round-robin order, wrapping around."""
    remaining = occupied >> cursor << cursor or occupied
    return (remaining & -remaining).bit_length() - 1


def _heap_item(entry: _Entry) -> _HeapItem:
    return (entry.due_ms, entry.sequence, entry.push, entry)


class ReadyQueue(Generic[T]):
    """The due items of one named queue.

    `take` returns items in this order:

    1. Higher priority first, across the whole queue.
    2. Within a priority, round-robin over the partitions, continuing where the last `take` stopped.
       A flood in one partition delays another partition's next item by only one item.
    3. Within a partition and priority, by (due time, sequence).

    Only the heads of the partitions are compared. A take costs O(1) per item that arrived in order
    within its partition, and O(log n) for others.
    """

    def __init__(self, partitions: int = 16) -> None:
        """Start empty, with the given number of partitions."""
        assert partitions >= 1
        self._partitions = partitions
        self._waiting: dict[T, _Entry] = {}
        # By priority: a lane for each partition, which partitions have entries (bits), and
        # which partition's turn it is. A lane takes 700 bytes, so it is created on first use.
        self._lanes: list[list[_Lane[T] | None]] = [_UNUSED] * PRIORITIES
        self._occupied = [0] * PRIORITIES
        self._cursors = [0] * PRIORITIES
        self._entries = 0  # in all lanes, including discarded items
        self._pushes = 0

    def __len__(self) -> int:
        """Return the number of waiting items."""
        return len(self._waiting)

    def __contains__(self, item: T) -> bool:
        """Whether `item` waits to be taken."""
        return item in self._waiting

    def push(self, item: T, partition: int, priority: int, due_ms: int, sequence: int) -> None:
        """Add `item`, which must not be in the queue already.

        Args:
            item: Any hashable object.
            partition: 0 to partitions - 1; see `partition_of`.
            priority: 0 to 9; higher goes first.
            due_ms: The due time in epoch milliseconds.
            sequence: Breaks ties between equal due times. Remaining ties are first in, first out.
        """
        assert 0 <= partition < self._partitions
        assert 0 <= priority < PRIORITIES
        assert item not in self._waiting
        self._pushes += 1
        self._entries += 1
        entry = self._waiting[item] = _Entry(due_ms, sequence, self._pushes, item)
        lanes = self._lanes[priority]
        if not lanes:
            lanes = self._lanes[priority] = [None] * self._partitions
        lane = lanes[partition]
        if lane is None:
            lane = lanes[partition] = _Lane()
        lane.add(entry)
        self._occupied[priority] |= 1 << partition

    def take(self, limit: int) -> list[T]:
        """Remove and return the next items in order, at most `limit`."""
        assert limit >= 0
        taken: list[T] = []
        for priority in range(PRIORITIES - 1, -1, -1):
            if self._occupied[priority]:
                self._take_from_priority(priority, limit, taken)
                if len(taken) == limit:
                    break
        return taken

    def head(self) -> tuple[int, int, int] | None:
        """Return (negated priority, due time, sequence) of the next item, or None if empty."""
        for priority in range(PRIORITIES - 1, -1, -1):
            while occupied := self._occupied[priority]:
                head = self.lane_head(priority, next_partition(occupied, self._cursors[priority]))
                if head is not None:
                    return -priority, head[0], head[1]
        return None

    def occupied(self, priority: int) -> int:
        """Return one bit for each partition that may have items of a priority."""
        return self._occupied[priority]

    def lane_head(self, priority: int, partition: int) -> tuple[int, int] | None:
        """Return (due time, sequence) of a partition's first item of a priority, or None."""
        if not self._occupied[priority] >> partition & 1:
            return None
        lane = self._lanes[priority][partition]
        assert lane is not None, "an occupied partition has a lane"
        while (entry := lane.first()) is not None:
            if not self._is_stale(entry):
                return entry.due_ms, entry.sequence
            lane.pop()
            self._entries -= 1
        self._occupied[priority] &= ~(1 << partition)
        return None

    def pop_lane(self, priority: int, partition: int) -> T:
        """Remove and return the item that `lane_head` found last."""
        lane = self._lanes[priority][partition]
        assert lane is not None, "the lane has an item"
        item: T = lane.pop().item
        self._entries -= 1
        if not lane.fifo and not lane.heap:
            self._occupied[priority] &= ~(1 << partition)
        del self._waiting[item]
        return item

    def discard(self, item: T) -> bool:
        """Remove `item`, for example on cancellation. Return False if it is not queued."""
        entry = self._waiting.pop(item, None)
        if entry is None:
            return False
        # The entry stays in its lane and is skipped as stale when it is reached.
        entry.item = None  # which may be large
        if (self._entries - len(self._waiting)) % _DROP_HEADS_EVERY == 0:
            # This drops stale heads, so discarding a backlog in order needs no long sweep.
            self.oldest_due_ms()
        if self._entries > 2 * len(self._waiting) + _STALE_ENTRIES_ALLOWED:
            self._sweep()
        return True

    def oldest_due_ms(self) -> int | None:
        """Return the earliest due time in the queue, or None if it is empty."""
        oldest: int | None = None
        for priority, lanes in enumerate(self._lanes):
            for partition in range(len(lanes)):
                head = self.lane_head(priority, partition)
                if head is not None and (oldest is None or head[0] < oldest):
                    oldest = head[0]
        return oldest

    def _take_from_priority(self, priority: int, limit: int, taken: list[T]) -> None:
        """Take round-robin from one priority's partitions until `taken` has `limit` items."""
        lanes, waiting = self._lanes[priority], self._waiting
        occupied, cursor = self._occupied[priority], self._cursors[priority]
        entries = self._entries
        while occupied and len(taken) < limit:
            partition = next_partition(occupied, cursor)
            lane = lanes[partition]
            assert lane is not None, "an occupied partition has a lane"
            fifo, heap = lane.fifo, lane.heap
            entry = lane.pop() if heap else fifo.popleft()
            entries -= 1
            if not fifo and not heap:
                occupied &= ~(1 << partition)
            item = entry.item
            if waiting.get(item) is entry:
                del waiting[item]
                taken.append(item)
                cursor = partition + 1
        self._occupied[priority], self._cursors[priority] = occupied, cursor
        self._entries = entries

    def _is_stale(self, entry: _Entry) -> bool:
        return self._waiting.get(entry.item) is not entry

    def _sweep(self) -> None:
        """Drop all stale entries."""
        for priority, lanes in enumerate(self._lanes):
            for partition, lane in enumerate(lanes):
                if lane is None:
                    continue
                lane.fifo = deque([entry for entry in lane.fifo if not self._is_stale(entry)])
                lane.heap = [each for each in lane.heap if not self._is_stale(each[3])]
                heapify(lane.heap)
                if not lane:
                    self._occupied[priority] &= ~(1 << partition)
        self._entries = len(self._waiting)
