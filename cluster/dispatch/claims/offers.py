"""Finds the next claim to serve in a queue whose claims offer many different sets of tags.

Asking every offer whether it has work would cost each claim the number of offers. This index
looks only at claims that can have work. A claim that can take a ready set of requirements

- either joined the line after the set got work: it is then still `_unchecked`;
- or was in line by then: the set is then in `_heap`, under the place of the first claim that
  satisfies it, and moves on to the next such claim when that one leaves.

A claim satisfies a set only if it also has the task of one of its executions. So a set is matched
again whenever it gets work of another task.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable
from heapq import heappop, heappush

from timeball.cluster.dispatch.claims.waiters import Waiter
from timeball.cluster.state.model.records import Execution
from timeball.wheel import NOTHING
from timeball.wheel.fair_queue import FairQueue

type _Tags = tuple[str, ...]
type _Line = OrderedDict[Waiter, None]


class OfferIndex:
    """The waiting claims of one queue, by the tags that they offer."""

    def __init__(self, waiters: Iterable[Waiter]) -> None:
        """`waiters` come in the order of their places."""
        self.line: _Line = OrderedDict()
        """All waiting claims, in order."""
        self._by_tag: dict[str, _Line] = {}
        self._unchecked: _Line = OrderedDict()
        self._heap: list[tuple[int, _Tags]] = []
        self._matches: dict[_Tags, tuple[int, Waiter]] = {}
        """The place and claim of each set's valid entry in the heap."""
        for waiter in waiters:
            self.join(waiter, first=False)

    def join(self, waiter: Waiter, *, first: bool) -> None:
        """Add a claim at the back or the front of the line."""
        lines = [self._by_tag.setdefault(tag, OrderedDict()) for tag in waiter.request.offered]
        for line in (self.line, self._unchecked, *lines):
            line[waiter] = None
            if first:
                line.move_to_end(waiter, last=False)

    def leave(self, waiter: Waiter) -> None:
        del self.line[waiter]
        self._unchecked.pop(waiter, None)
        for tag in waiter.request.offered:
            line = self._by_tag[tag]
            del line[waiter]
            if not line:
                del self._by_tag[tag]

    def candidates(self, requires: Iterable[str]) -> Iterable[Waiter]:
        """Return, in order, the claims offering the rarest of these tags. No others can match."""
        lines: list[Collection[Waiter]] = [self._by_tag.get(tag, ()) for tag in requires]
        return min(lines, key=len, default=self.line)

    def first(self, ready: FairQueue[Execution]) -> Waiter | None:
        """Return the first claim that can take work. The line must not be empty."""
        if ready.holds((), NOTHING):  # work that any claim can take
            return next(iter(self.line))
        for requires in ready.take_arrivals():
            self._match(requires, ready)
        matched = self._first_matched(ready)
        while self._unchecked:
            waiter = next(iter(self._unchecked))
            if matched is not None and matched.place <= waiter.place:
                break
            if ready.has(waiter.request.offered, waiter.request.tasks):
                return waiter
            # It need not be asked again: later work finds it through `take_arrivals`.
            del self._unchecked[waiter]
        return matched

    def _first_matched(self, ready: FairQueue[Execution]) -> Waiter | None:
        while self._heap:
            place, requires = self._heap[0]
            match = self._matches.get(requires)
            # `_match` leaves the entry that it replaces in the heap.
            if match is None or match[0] != place:
                heappop(self._heap)
                continue
            waiter = match[1]
            has_work = ready.holds(requires, waiter.request.tasks)
            # `leave` does not touch the heap, and a claim that has rejoined has another place.
            if has_work and waiter.in_line and waiter.place == place:
                return waiter
            heappop(self._heap)
            del self._matches[requires]
            if ready.holds(requires):
                self._match(requires, ready)
        return None

    def _match(self, requires: _Tags, ready: FairQueue[Execution]) -> None:
        """Enter a ready set under the first claim that satisfies it, if there is one."""
        for waiter in self.candidates(requires):
            ready.tag_sets.lookups += 1
            request = waiter.request
            if request.offered.issuperset(requires) and ready.holds(requires, request.tasks):
                if self._matches.get(requires) != (waiter.place, waiter):
                    self._matches[requires] = waiter.place, waiter
                    heappush(self._heap, (waiter.place, requires))
                return
