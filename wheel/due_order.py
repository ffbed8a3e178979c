"""Entries in order of due time: one sequence of them, and several sequences read as one.

Removal is lazy. The owner of an entry marks it as stale, and the containers skip it when they reach
it. So an entry can be in several containers, and leave them all in constant time.
"""

# Compiled with mypyc.

from heapq import heapify, heappop, heappush, heapreplace
from typing import Any, Final

from mypy_extensions import mypyc_attr

_STALE_ENTRIES_ALLOWED: Final = 8


@mypyc_attr(acyclic=True)
class DueEntry:
    """A value, ordered by (due time, sequence, number). It is stale once `owner` is None.

    Not tracked by the garbage collector, which would otherwise traverse 100,000 young objects when
    that many items come due at once.
    """

    __slots__ = ("due_ms", "number", "owner", "passes", "sequence", "value")

    def __init__(self, due_ms: int, sequence: int, number: int, value: Any, owner: Any) -> None:
        self.due_ms: Final = due_ms
        self.sequence: Final = sequence
        # Owners make this unique among live entries, so that ties keep the order of arrival.
        self.number: Final = number
        self.value = value
        self.owner = owner
        self.passes = 0
        """How often it was next in its round, and the other round went first; see `FairQueue`."""

    def __lt__(self, other: DueEntry) -> bool:
        return self.is_before(other)

    def is_before(self, other: DueEntry) -> bool:
        """Compare two entries. The interpreter calls this faster than an operator."""
        if self.due_ms != other.due_ms:
            return self.due_ms < other.due_ms
        if self.sequence != other.sequence:
            return self.sequence < other.sequence
        return self.number < other.number

    def make_stale(self) -> None:
        """Mark it as removed, and release its value, which may be large."""
        self.value = None
        self.owner = None


# The heaps repeat an entry's three numbers, because tuples of numbers compare much faster.
type _HeapItem = tuple[int, int, int, DueEntry]
type _Front = tuple[int, int, int, DueEntry, "DueOrder"]


class DueOrder:
    """Entries in order.

    Most entries arrive in order, because the wheel fires by due time. They are appended to a list,
    and cost O(1). Only the others go into a heap. A deque would take 600 bytes for each key.
    """

    __slots__ = ("_heap", "_sorted", "_start", "size")

    def __init__(self) -> None:
        self.size = 0
        """The number of entries that are not stale."""
        self._sorted: list[DueEntry] = []
        self._start = 0  # the entries of `_sorted` before this index are stale
        self._heap: list[_HeapItem] | None = None

    def add(self, entry: DueEntry) -> bool:
        """Add an entry. Return False if it is certainly not the first."""
        self.size += 1
        in_order = self._sorted
        if in_order and entry.is_before(in_order[-1]):
            if self._heap is None:
                self._heap = []
            heappush(self._heap, (entry.due_ms, entry.sequence, entry.number, entry))
            return True
        in_order.append(entry)
        # `note_stale` may have dropped the end of the list, so an appended entry may precede those
        # in the heap.
        return self.size == 1 or self._heap is not None

    def first(self) -> DueEntry:
        """Return the first entry. There must be one."""
        in_order = self._sorted
        start = self._start
        end = len(in_order)
        while start < end and in_order[start].owner is None:
            start += 1
        self._start = start
        heap = self._heap
        if heap is not None:
            while heap and heap[0][3].owner is None:
                heappop(heap)
            if heap and (start == end or heap[0][3].is_before(in_order[start])):
                return heap[0][3]
        return in_order[start]

    def note_stale(self) -> None:
        """Note that one of the entries has become stale. Drop those once they are the majority."""
        self.size -= 1
        heap = self._heap
        # Only metrics may ever ask for the first, and would then pop all since the last scrape.
        while heap and heap[0][3].owner is None:
            heappop(heap)
        stored = len(self._sorted) if heap is None else len(self._sorted) + len(heap)
        # A rebuild then follows at least as many removals as it keeps entries, so each costs O(1).
        if stored > 2 * self.size + _STALE_ENTRIES_ALLOWED:
            self._sorted = [one for one in self._sorted[self._start :] if one.owner is not None]
            self._start = 0
            if heap is not None:
                heap = [one for one in heap if one[3].owner is not None]
                heapify(heap)
                self._heap = heap or None


class MergedOrder:
    """Finds the first entry of several `DueOrder`s, its *sources*, in O(log sources).

    Each source that has entries is in a heap, under its *front*: an entry that is not later than
    its first. A front that has become stale is replaced only when it reaches the top. So a source
    must report an entry that may be its first, but need not report removals.
    """

    __slots__ = ("_fronts", "_heap")

    def __init__(self) -> None:
        self._fronts: dict[DueOrder, DueEntry] = {}
        self._heap: list[_Front] = []  # also has former fronts, which are not in `_fronts`

    def report(self, source: DueOrder, entry: DueEntry) -> None:
        """Note an entry that may be the first of a source. For a new source, it must be."""
        front = self._fronts.get(source)
        if front is None or entry.is_before(front):
            self._fronts[source] = entry
            heappush(self._heap, (entry.due_ms, entry.sequence, entry.number, entry, source))
            self._sweep()

    def remove(self, source: DueOrder) -> None:
        """Forget a source."""
        self._fronts.pop(source, None)
        self._sweep()

    def first(self) -> DueEntry:
        """Return the first entry of all sources. There must be one."""
        heap = self._heap
        fronts = self._fronts
        if len(heap) == 1:  # the usual queue, with one task, has nothing to merge
            return heap[0][4].first()
        while True:
            _, _, _, entry, source = heap[0]
            if fronts.get(source) is not entry:
                heappop(heap)
            elif entry.owner is not None:
                return entry
            elif source.size:
                entry = fronts[source] = source.first()
                heapreplace(heap, (entry.due_ms, entry.sequence, entry.number, entry, source))
            else:
                del fronts[source]
                heappop(heap)

    def _sweep(self) -> None:
        """Drop the former fronts once they are the majority."""
        if len(self._heap) > 2 * len(self._fronts) + _STALE_ENTRIES_ALLOWED:
            self._heap = [
                (entry.due_ms, entry.sequence, entry.number, entry, source)
                for source, entry in self._fronts.items()
            ]
            heapify(self._heap)
