"""Due executions that are blocked because their concurrency key is at its limit.

They are moved out of the ready queue so that they do not delay executions with other keys. When a
key has capacity, that many return: higher priority first, then by due time. Each task and set of
required tags gets the full capacity, because a worker for one of them may never arrive. So do
resumptions, because a rate limit may hold the others back. Operations are logarithmic in the size
of a lane.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from heapq import heapify, heappop, heappush
from typing import Final, TypeAlias

from timeball.cluster.state.apply.queues import is_resumption
from timeball.cluster.state.indexes.key_holders import KeyRight, key_right
from timeball.cluster.state.model.records import Execution, definition_of

_Place: TypeAlias = tuple[int, int, int]
"""Due time, sequence and entry number. It has no execution, so a stale one keeps none in memory."""
_Needs: TypeAlias = tuple[str, tuple[str, ...], KeyRight, bool]
"""A task, the required worker tags, the right to the key, and whether it is a resumption."""
_Kind: TypeAlias = tuple[str, str, _Needs]
"""A queue name, a concurrency key, and what a worker needs."""
_STALE_ALLOWED: Final = 64


class _Lane:
    """The blocked executions of one kind. They stay here if their job's requirements change."""

    __slots__ = ("back", "entries", "heaps", "kind", "waiting")

    def __init__(self, kind: _Kind) -> None:
        self.kind = kind
        self.heaps: dict[int, list[_Place]] = {}
        """By priority."""
        self.entries = 0
        """Heap entries, including stale ones."""
        self.waiting = 0
        self.back = 0
        """How many were returned to the ready queue and are still there."""


class _DueTimes:
    """The due times of all blocked executions of one queue."""

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        self._heap: list[int] = []
        """The keys of `_counts`, and some that have been removed from it."""
        self.total = 0

    def add(self, due_ms: int) -> None:
        count = self._counts.get(due_ms, 0)
        if not count:
            heappush(self._heap, due_ms)
        self._counts[due_ms] = count + 1
        self.total += 1

    def remove(self, due_ms: int) -> None:
        self.total -= 1
        self._counts[due_ms] -= 1
        if self._counts[due_ms]:
            return
        del self._counts[due_ms]
        if len(self._heap) > 2 * len(self._counts) + _STALE_ALLOWED:
            self._heap = sorted(self._counts)
        while self._heap and self._heap[0] not in self._counts:
            heappop(self._heap)

    def earliest(self) -> int:
        return self._heap[0]


class KeyBlockedSet:
    """The blocked executions of all queues."""

    def __init__(self) -> None:
        self._lanes: dict[str, dict[str, dict[_Needs, _Lane]]] = {}
        """Lanes, keyed by the three parts of `_Kind`."""
        self._places: dict[Execution, tuple[_Lane, _Place]] = {}
        self._by_number: dict[int, Execution] = {}
        self._back: dict[Execution, _Lane] = {}
        """Executions that were returned to the ready queue and are still there."""
        self._due_times: dict[str, _DueTimes] = {}
        """Due times by queue. No value is empty."""
        self._number = 0

    def depth(self, queue: str) -> int:
        """Return the number of blocked executions of a queue."""
        due_times = self._due_times.get(queue)
        return 0 if due_times is None else due_times.total

    def put(self, execution: Execution) -> None:
        """Block an execution that was taken out of the ready queue."""
        job = execution.job
        queue, key = job.queue, job.options.concurrency_key
        needs = (
            job.options.task,
            job.options.requires,
            key_right(execution),
            is_resumption(execution),
        )
        lanes = self._lanes.setdefault(queue, {}).setdefault(key, {})
        lane = lanes.get(needs)
        if lane is None:
            lane = lanes[needs] = _Lane((queue, key, needs))
        self._number += 1
        place = (execution.due_ms, execution.sequence, self._number)
        self._by_number[self._number] = execution
        self._places[execution] = lane, place
        heappush(lane.heaps.setdefault(definition_of(execution).priority, []), place)
        lane.entries += 1
        lane.waiting += 1
        if queue not in self._due_times:
            self._due_times[queue] = _DueTimes()
        self._due_times[queue].add(execution.due_ms)

    def take(
        self, queue: str, key: str, room_for: Callable[[KeyRight], int], limit: int
    ) -> list[Execution]:
        """Unblock up to `limit` executions of a key, as far as its capacity for each right goes."""
        taken: list[Execution] = []
        for (_, _, right, _), lane in self._lanes.get(queue, {}).get(key, {}).items():
            room = room_for(right)
            wanted = min(room - lane.back, limit - len(taken))
            for _ in range(min(wanted, lane.waiting)):
                execution = self._first(lane)
                self._back[execution] = lane
                lane.back += 1
                taken.append(execution)
        return taken

    def discard(self, execution: Execution) -> bool:
        """Remove an execution. Return False if it is not blocked."""
        found = self._places.get(execution)
        if found is None:
            return False
        lane, _ = found
        self._remove_entry(lane, execution)
        # The heap entry stays and is skipped as stale when it is reached.
        if lane.entries > 2 * lane.waiting + _STALE_ALLOWED:
            self._sweep(lane)
        self._drop_if_empty(lane)
        return True

    def left(self, executions: Iterable[Execution]) -> None:
        """Note that executions have left the ready queue; they may have been blocked earlier."""
        if not self._back:
            return
        for execution in executions:
            lane = self._back.pop(execution, None)
            if lane is not None:
                lane.back -= 1
                self._drop_if_empty(lane)

    def keys_of(self, queue: str) -> list[str]:
        """Return a queue's keys that have blocked executions, or unblocked ones still ready."""
        return list(self._lanes.get(queue, ()))

    def oldest_due_ms(self, queue: str) -> int | None:
        """Return the earliest due time of a queue's blocked executions, or None."""
        due_times = self._due_times.get(queue)
        return None if due_times is None else due_times.earliest()

    def _first(self, lane: _Lane) -> Execution:
        """Remove and return the first execution of a non-empty lane."""
        for priority in sorted(lane.heaps, reverse=True):
            heap = lane.heaps[priority]
            self._drop_stale(lane, heap)
            if heap:
                execution = self._by_number[heappop(heap)[2]]
                lane.entries -= 1
                self._remove_entry(lane, execution)
                return execution
            del lane.heaps[priority]
        raise AssertionError("the lane's count exceeds its entries")

    def _remove_entry(self, lane: _Lane, execution: Execution) -> None:
        _, place = self._places.pop(execution)
        del self._by_number[place[2]]
        lane.waiting -= 1
        queue = lane.kind[0]
        due_times = self._due_times[queue]
        due_times.remove(place[0])
        if not due_times.total:
            del self._due_times[queue]

    def _is_stale(self, place: _Place) -> bool:
        return place[2] not in self._by_number

    def _drop_stale(self, lane: _Lane, heap: list[_Place]) -> None:
        while heap and self._is_stale(heap[0]):
            heappop(heap)
            lane.entries -= 1

    def _sweep(self, lane: _Lane) -> None:
        for priority, heap in list(lane.heaps.items()):
            kept = [place for place in heap if not self._is_stale(place)]
            heapify(kept)
            lane.heaps[priority] = kept
        lane.entries = lane.waiting

    def _drop_if_empty(self, lane: _Lane) -> None:
        """Delete a lane that is no longer in use."""
        if lane.waiting or lane.back:
            return
        queue, key, needs = lane.kind
        keys = self._lanes[queue]
        del keys[key][needs]
        if not keys[key]:
            del keys[key]
            if not keys:
                del self._lanes[queue]
