"""A FIFO queue that can be iterated as of one moment while it keeps changing.

Items are stored in append-only blocks. A copy of the list of blocks is therefore a snapshot of the
items, and a million items are only 16,000 blocks. Only the first block is never shared with an
iterator, so that a taken item can be removed from it: an execution may hold many megabytes.
"""

# Compiled with mypyc.

from collections import Counter, deque
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

_BLOCK: Final = 64
"""Items per block."""


class Fifo[T]:
    """Items in the order in which they were appended, taken from the left."""

    def __init__(self) -> None:
        self._last: list[T] = []
        self._blocks: deque[list[T]] = deque([self._last])
        self._first: list[Any] = self._last
        self._taken = 0
        """How many items of the first block are gone. Their places hold None."""

    def __len__(self) -> int:
        return (len(self._blocks) - 1) * _BLOCK + len(self._last) - self._taken

    def __iter__(self) -> Iterator[T]:
        """Iterate over the current items, unaffected by later changes."""
        blocks = list(self._blocks)
        blocks[0] = self._first.copy()
        # The last block is shared and may grow, so its present length is passed along.
        return _read(blocks, self._taken, len(self._last))

    def append(self, item: T) -> None:
        last = self._last
        if len(last) == _BLOCK:
            last = self._last = []
            self._blocks.append(last)
        last.append(item)

    @property
    def oldest(self) -> T:
        """The leftmost item; there must be one."""
        item: T = self._first[self._taken]
        return item

    @property
    def newest(self) -> T:
        """The rightmost item; there must be one."""
        return (self._last or self._blocks[-2])[-1]

    def at(self, place: int) -> T:
        """Return the item at a place from the left, which must exist."""
        place += self._taken
        return self._blocks[place // _BLOCK][place % _BLOCK]

    def take(self) -> T:
        """Remove the leftmost item; there must be one."""
        taken = self._taken
        item: T = self._first[taken]
        self._first[taken] = None
        self._taken = taken + 1
        if taken + 1 == _BLOCK:
            blocks = self._blocks
            blocks.popleft()
            # An iterator may still hold this block, and `take` is about to clear its places.
            self._first = blocks.popleft().copy() if blocks else []
            self._taken = 0
            if not blocks:
                self._last = self._first
            blocks.appendleft(self._first)
        return item

    def without(self, items: list[Any]) -> Fifo[T]:
        """Return a copy that lacks the first occurrence of each of these items."""
        kept: Fifo[T] = Fifo()
        # An execution that is reopened and ends again within one entry is listed twice.
        unwanted = Counter(items)
        for item in self:
            if unwanted.get(item):
                unwanted[item] -= 1
            else:
                kept.append(item)
        return kept

    def take_many(self, count: int) -> list[T]:
        """Remove and return the `count` leftmost items, which must exist.

        It copies slices, so that cache misses overlap instead of following one another.
        """
        items: list[T] = []
        while len(items) < count:
            last = min(self._taken + count - len(items), _BLOCK) - 1
            items += self._first[self._taken : last]
            for place in range(self._taken, last):
                self._first[place] = None
            self._taken = last
            # `take` gets the last item of each slice, because it moves on to the next block.
            items.append(self.take())
        return items


def _read[T](blocks: list[list[T]], start: int, end: int) -> Iterator[T]:
    # Each block is popped as it is read, so that a slow reader keeps no taken items alive.
    blocks.reverse()
    while len(blocks) > 1:
        yield from islice(blocks.pop(), start, None)
        start = 0
    yield from islice(blocks.pop(), start, end)
