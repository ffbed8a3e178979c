"""Time buckets: items grouped by due second, readable in order of time.

They are the coarse layer of time. Every node stores each scheduled execution in the bucket of its
due time, and the leader loads the next few buckets into its timing wheel, which orders them to the
millisecond. So a bucket needs no order by time, and a job that is due next year costs no timer.
"""

# Compiled with mypyc.

from bisect import bisect_left
from collections.abc import Collection, Hashable, Iterator
from heapq import heappop, heappush
from typing import Final

_STALE_ENTRIES_ALLOWED: Final = 64
"""Keeps a small heap from being rebuilt at almost every removal."""
_SPAN_BITS: Final = 10
"""A bucket's number is its start divided by the width. Without these bits, it is its span's."""


class _Span[T: Hashable]:
    """The buckets with 1024 consecutive numbers. Each is in one of two maps.

    Jobs that are spread over months are mostly alone in their second. A dict for each would take
    several times the memory, so a single item is stored directly.
    """

    __slots__ = ("groups", "singles")

    def __init__(self) -> None:
        self.singles: dict[int, T] = {}  # buckets that hold one item
        # Buckets that hold more, or once did. Each is a dict, because a set has no stable order.
        self.groups: dict[int, dict[T, None]] = {}

    def numbers(self) -> list[int]:
        return [*self.singles, *self.groups]

    def items(self, number: int) -> list[T]:
        if number in self.singles:
            return [self.singles[number]]
        return list(self.groups.get(number, ()))


class TimeBuckets[T: Hashable]:
    """A set of (due time, item) pairs, grouped into buckets of equal width.

    A bucket is identified by its start: the due time rounded down to a multiple of the width. A
    bucket exists while it holds items. Items keep their insertion order, so nodes that make the
    same changes see the same order.

    Buckets are grouped in spans of 1024 (17 minutes of one-second buckets), and a heap orders only
    the spans. No map therefore grows so large that resizing it would block the caller.

    Example, with one-second buckets:

        call                 bucket   span   effect
        add(5_300, a)        5        0      `singles[5]` is a, and 0 joins the heap
        add(5_100, b)        5        0      the bucket moves to `groups[5]`: a, then b
        add(2_000_000, c)    2000     1      `singles[2000]` is c, and 1 joins the heap
        discard(5_300, a)    5        0      b stays in `groups[5]`
        discard(5_100, b)    5        0      the span is removed, and its 0 in the heap is stale

    No stored bucket or span is empty, and the heap has the number of every span. An item's due
    time is not stored, so `discard` must get the one with which the item was added.

    `add` and `discard` are O(1), or O(log spans) for a new span. `first` and reading a bucket are
    O(1) plus sorting one span's bucket numbers. An item takes 40 to 75 bytes in a full bucket, and
    about 90 alone in its bucket.
    """

    def __init__(self, width_ms: int = 1000) -> None:
        """Create an empty set whose buckets are `width_ms` milliseconds wide."""
        assert width_ms >= 1
        self._width_ms = width_ms
        self.count = 0
        """The number of items. The interpreter reads it much faster than it calls `len`."""
        # The most recently used multi-item bucket (empty if it was removed). The next item usually
        # belongs to it too.
        self._latest = 0
        self._latest_group: dict[T, None] = {}
        self._spans: dict[int, _Span[T]] = {}
        # A heap. Removing from its middle would cost O(n), so it keeps the numbers of removed spans
        # for a while. A span that is created again is then in it twice.
        self._span_numbers: list[int] = []

    @property
    def width_ms(self) -> int:
        """How long a bucket lasts, in milliseconds."""
        return self._width_ms

    def __len__(self) -> int:
        return self.count

    def start_of(self, due_ms: int) -> int:
        """The start of the bucket to which `due_ms` belongs."""
        return due_ms - due_ms % self._width_ms

    def add(self, due_ms: int, item: T) -> None:
        """Add `item` to the bucket of `due_ms`. Does nothing if it is already there."""
        number = due_ms // self._width_ms
        if self._cache_group(number):
            group = self._latest_group
            size = len(group)
            group[item] = None
            if len(group) == size:  # one uncached map lookup instead of two
                return
        elif not self._add_single(number, item):
            return
        self.count += 1

    def _cache_group(self, number: int) -> bool:
        """Cache the bucket if it is in `groups`, and return whether it is."""
        # An empty group has left its span, so an item that was added to it would be lost.
        if number == self._latest and self._latest_group:
            return True
        span = self._spans.get(number >> _SPAN_BITS)
        group = None if span is None else span.groups.get(number)
        if group is None:
            return False
        self._latest = number
        self._latest_group = group
        return True

    def _add_single(self, number: int, item: T) -> bool:
        """Add to a bucket with at most one item. Return False if the item is already there."""
        span = self._spans.get(number >> _SPAN_BITS)
        if span is None:
            span = self._spans[number >> _SPAN_BITS] = _Span()
            heappush(self._span_numbers, number >> _SPAN_BITS)
        if number not in span.singles:
            span.singles[number] = item
        elif span.singles[number] == item:
            return False
        else:
            span.groups[number] = {span.singles.pop(number): None, item: None}
        return True

    def discard(self, due_ms: int, item: T) -> bool:
        """Remove `item` from the bucket of `due_ms`. Return False if it is not there."""
        number = due_ms // self._width_ms
        if self._cache_group(number):
            group = self._latest_group
            if item not in group:
                return False
            del group[item]
            if not group:
                self._remove_bucket(number)
        else:
            span = self._spans.get(number >> _SPAN_BITS)
            if span is None or number not in span.singles or span.singles[number] != item:
                return False
            self._remove_bucket(number)
        self.count -= 1
        return True

    def _remove_bucket(self, number: int) -> None:
        """Remove a bucket that is empty, or whose only item is being discarded."""
        span = self._spans[number >> _SPAN_BITS]
        span.groups.pop(number, None)
        span.singles.pop(number, None)
        if not span.singles and not span.groups:
            self._remove_span(number >> _SPAN_BITS)

    def first(self) -> int | None:
        """The start of the earliest bucket; None when there is no item."""
        heap = self._span_numbers
        while heap and heap[0] not in self._spans:
            heappop(heap)
        if not heap:
            return None
        return min(self._spans[heap[0]].numbers()) * self._width_ms

    def items(self, start_ms: int) -> list[T]:
        """Return a copy of the items in the bucket at `start_ms`, in insertion order."""
        number, remainder = divmod(start_ms, self._width_ms)
        assert remainder == 0, "a bucket's key is its start time"
        span = self._spans.get(number >> _SPAN_BITS)
        return span.items(number) if span is not None else []

    def upto(self, end_ms: int, *, from_ms: int | None = None) -> Iterator[tuple[int, list[T]]]:
        """Yield (start, copy of the items) for buckets with `from_ms` <= start <= `end_ms`.

        Buckets come earliest first. The set of buckets is fixed at the call, but each is read when
        it is reached, and skipped if it is empty by then. Adding and discarding between steps is
        therefore safe, which lets the leader load a large backlog over many loop iterations.
        A bucket created meanwhile is seen by the next call.
        """
        last = end_ms // self._width_ms
        spans = sorted(self._span_numbers_upto(last >> _SPAN_BITS))
        if from_ms is not None:
            first_span = (from_ms // self._width_ms) >> _SPAN_BITS
            spans = spans[bisect_left(spans, first_span) :]
        starts: list[int] = []
        for span in spans:
            numbers = sorted(self._spans[span].numbers())
            starts += [number * self._width_ms for number in numbers if number <= last]
        if from_ms is not None:
            starts = starts[bisect_left(starts, from_ms) :]
        return self._read(starts)  # a generator here would choose the buckets only at its first use

    def before(self, time_ms: int) -> list[Collection[T]]:
        """Return the items of the buckets before that of `time_ms`, in groups and in no order.

        The groups are not copied, so a large backlog can be counted without a look at its items.
        Read them before the next change.
        """
        # The archive samples the backlog with this on the event loop, which a copy would stall.
        end = time_ms // self._width_ms
        found: list[Collection[T]] = []
        for span_number in sorted(self._span_numbers_upto(end >> _SPAN_BITS)):
            span = self._spans[span_number]
            if span_number < end >> _SPAN_BITS:  # the whole span is earlier
                found.append(span.singles.values())
                found.extend(span.groups.values())
            else:
                found.append([item for number, item in span.singles.items() if number < end])
                found.extend([group for number, group in span.groups.items() if number < end])
        return found

    def _read(self, starts: list[int]) -> Iterator[tuple[int, list[T]]]:
        """Yield the buckets with these start times, reading each one lazily (see `upto`)."""
        for start in starts:
            items = self.items(start)
            if items:
                yield start, items

    def _span_numbers_upto(self, last: int) -> set[int]:
        """Return the span numbers up to `last`, skipping heap subtrees with a higher root.

        The leader asks every second, and so does not pay for the spans of the far future.
        """
        heap = self._span_numbers
        found = set[int]()
        nodes = [0]
        while nodes:
            node = nodes.pop()
            if node < len(heap) and heap[node] <= last:
                found.add(heap[node])
                nodes += (2 * node + 1, 2 * node + 2)  # its children in the heap
        return found & self._spans.keys()  # without the stale numbers

    def _remove_span(self, span_number: int) -> None:
        """Remove an empty span. Drop stale numbers once they are the majority.

        Only `first` pops them, and only from the top. Without this the heap could grow for ever.
        """
        del self._spans[span_number]
        if len(self._span_numbers) > 2 * len(self._spans) + _STALE_ENTRIES_ALLOWED:
            self._span_numbers = sorted(self._spans)  # a sorted list is a valid heap
