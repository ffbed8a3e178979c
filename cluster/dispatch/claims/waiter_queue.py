"""The line of waiting claims of each queue, with their deadlines."""

# Compiled with mypyc.

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from heapq import merge
from itertools import islice
from operator import attrgetter
from typing import Final

from timeball.cluster.dispatch.claims.offers import OfferIndex
from timeball.cluster.dispatch.claims.waiters import Listener, Waiter
from timeball.cluster.state.model.records import Execution
from timeball.wheel import TimingWheel
from timeball.wheel.fair_queue import FairQueue

type _Group = OrderedDict[Waiter, None]
"""The claims on one queue that have the same tags and tasks, in order."""


_NO_GROUPS: Final[dict[object, _Group]] = {}

OFFERS_SCANNED = 16
"""With more different offers than this, a queue's claims are indexed until none waits."""
_CLAIMS_SCANNED: Final = 1_000
"""How much of a line is searched for workers to spread a burst over."""


class WaiterQueue:
    """Claims without work, first come first served per queue, grouped by their tags and tasks."""

    def __init__(self, monotonic_ms: int, earlier: Callable[[int], None]) -> None:
        """`earlier` is called with each new deadline, on the monotonic clock."""
        self._queues: dict[str, dict[object, _Group]] = {}
        self._indexes: dict[str, OfferIndex] = {}
        self._by_worker: dict[str, dict[Waiter, None]] = {}
        self._deadlines: TimingWheel[tuple[Waiter, Listener]] = TimingWheel(monotonic_ms)
        self._earlier = earlier
        self.count = 0
        """The number of waiting claims in all queues."""
        self.ahead = 0
        """How many of them accept executions before they are due."""
        self._first_place = self._last_place = 0

    @property
    def listening(self) -> int:
        """The number of listeners of all waiting claims."""
        return len(self._deadlines)

    def __contains__(self, queue: str) -> bool:
        return queue in self._queues

    def __iter__(self) -> Iterator[Waiter]:
        for groups in self._queues.values():
            for waiters in groups.values():
                yield from waiters

    def depth(self, queue: str) -> int:
        """Return the number of claims waiting on a queue."""
        if queue in self._indexes:
            return len(self._indexes[queue].line)
        return sum(map(len, self._queues.get(queue, _NO_GROUPS).values()))

    def wants(self, queue: str, requires: Collection[str], holder: str, task: str = "") -> bool:
        """Whether a worker other than `holder` waits for work with these requirements."""
        if queue in self._indexes:
            return any(
                one.request.worker != holder and _fits(one, requires, task)
                for one in self._indexes[queue].candidates(requires)
            )
        for waiters in self._queues.get(queue, _NO_GROUPS).values():
            # The claims of a group have the same offer, so the first stands for all.
            if _fits(next(iter(waiters)), requires, task):
                for waiter in waiters:
                    if waiter.request.worker != holder:
                        return True
        return False

    def of_worker(self, worker: str) -> list[Waiter]:
        """The claims of one worker, in all queues."""
        return list(self._by_worker.get(worker, ()))

    def offers(self, queue: str) -> Collection[object]:
        """Return the distinct offers of a queue's waiting claims."""
        return self._queues.get(queue, _NO_GROUPS).keys()

    def first(self, queue: str, ready: FairQueue[Execution] | None) -> Waiter | None:
        """Return the first claim in line that can take something from `ready`."""
        if ready is None:
            return None
        if queue in self._indexes:
            return self._indexes[queue].first(ready)
        return self.first_without_index(queue, ready)

    def first_without_index(self, queue: str, ready: FairQueue[Execution]) -> Waiter | None:
        """Like `first`, for a part of the queue's ready work. The index follows only the whole."""
        first: Waiter | None = None
        for waiters in self._queues.get(queue, _NO_GROUPS).values():
            waiter = next(iter(waiters))
            offered = waiter.request.offered
            tasks = waiter.request.tasks
            if (first is None or waiter.place < first.place) and ready.has(offered, tasks):
                first = waiter
        return first

    def first_fitting(self, queue: str, requires: Collection[str], task: str) -> Waiter | None:
        """Return the first claim that meets these requirements, if it is near the front."""
        for waiter in self.first_n(queue, OFFERS_SCANNED):
            if _fits(waiter, requires, task):
                return waiter
        return None

    def first_n(self, queue: str, count: int) -> Iterator[Waiter]:
        """The first `count` claims of a queue, in the order of their turns."""
        return islice(self._in_order(queue), count)

    def one_per_worker(
        self, queue: str, count: int, ready: FairQueue[Execution] | None = None
    ) -> list[Waiter]:
        """Return the first claim of up to `count` workers, in order.

        With `ready`, only claims that can take something from it are considered.
        """
        firsts: dict[str, Waiter] = {}
        for waiter in self.first_n(queue, _CLAIMS_SCANNED):
            request = waiter.request
            if request.worker in firsts:
                continue
            if ready is None or ready.has(request.offered, request.tasks):
                firsts[request.worker] = waiter
                if len(firsts) == count:
                    break
        return list(firsts.values())

    def _in_order(self, queue: str) -> Iterable[Waiter]:
        if queue in self._indexes:
            return self._indexes[queue].line
        groups = list(self._queues.get(queue, _NO_GROUPS).values())
        return groups[0] if len(groups) == 1 else merge(*groups, key=attrgetter("place"))

    def join(self, waiter: Waiter, *, first: bool = False) -> None:
        """Add a claim at the back of its queue's line, or at the front."""
        request = waiter.request
        groups = self._queues.setdefault(request.queue, {})
        waiters = groups.get(request.offer)
        if waiters is None:
            waiters = groups[request.offer] = OrderedDict()
        waiters[waiter] = None
        if first:
            # The matcher puts a claim back in front if its turn has brought it nothing.
            waiters.move_to_end(waiter, last=False)
            self._first_place -= 1
            waiter.place = self._first_place
        else:
            self._last_place += 1
            waiter.place = self._last_place
        if request.queue in self._indexes:
            self._indexes[request.queue].join(waiter, first=first)
        elif len(groups) > OFFERS_SCANNED:
            self._indexes[request.queue] = OfferIndex(self._in_order(request.queue))
        self._by_worker.setdefault(request.worker, {})[waiter] = None
        waiter.in_line = True
        self.count += 1
        self.ahead += int(request.ahead)
        for listener in waiter.listeners:
            self._set_timer(waiter, listener)

    def leave(self, waiter: Waiter) -> None:
        """Remove a claim from the line. It keeps its listeners."""
        request = waiter.request
        groups = self._queues[request.queue]
        waiters = groups[request.offer]
        del waiters[waiter]
        if not waiters:
            del groups[request.offer]
            if not groups:
                del self._queues[request.queue]
        if request.queue in self._indexes:
            self._indexes[request.queue].leave(waiter)
            if not groups:
                del self._indexes[request.queue]
        of_worker = self._by_worker[request.worker]
        del of_worker[waiter]
        if not of_worker:
            del self._by_worker[request.worker]
        waiter.in_line = False
        self.count -= 1
        self.ahead -= int(request.ahead)
        # A claim that leaves may be bound to an entry, and must not time out with leases on the
        # way.
        for listener in waiter.listeners:
            self._cancel_timer(listener)

    def listen(self, waiter: Waiter, listener: Listener) -> None:
        """Add a listener to a claim, whether or not the claim is in line."""
        waiter.listeners.append(listener)
        if waiter.in_line:
            self._set_timer(waiter, listener)

    def unlisten(self, waiter: Waiter, listener: Listener) -> bool:
        """Remove a listener. Return True if that removed its claim from the line."""
        waiter.listeners.remove(listener)
        self._cancel_timer(listener)
        # Listeners are the request and its retries. The claim keeps its place while any of them
        # waits.
        if waiter.listeners or not waiter.in_line:
            return False
        self.leave(waiter)
        return True

    def timed_out(self, now_ms: int, limit: int) -> Sequence[tuple[Waiter, Listener]]:
        """Return up to `limit` listeners whose deadline has passed, each only once."""
        fired = self._deadlines.advance(now_ms, limit)
        for _, listener in fired:
            listener.timer = None
        return fired

    def next_deadline_ms(self) -> int | None:
        """When to ask `timed_out` next."""
        return self._deadlines.next_expiry()

    def _set_timer(self, waiter: Waiter, listener: Listener) -> None:
        listener.timer = self._deadlines.insert(listener.deadline_ms, (waiter, listener))
        self._earlier(listener.deadline_ms)

    def _cancel_timer(self, listener: Listener) -> None:
        if listener.timer is not None:
            self._deadlines.cancel(listener.timer)
            listener.timer = None


def _fits(waiter: Waiter, requires: Collection[str], task: str) -> bool:
    return waiter.request.offered.issuperset(requires) and waiter.request.has_task(task)
