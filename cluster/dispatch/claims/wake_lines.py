"""Decides which lanes to wake when something that many of them wait for has a little capacity.

That *source* is a concurrency key, or the memory for the new keys of a named limit. Waking all of
its lanes for each job would take quadratic time. So lanes that the same claims can take form a
line, of which only as many are awake as fit. If one cannot use its turn, the next is woken.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Callable
from heapq import heapify, heappop, heappush
from typing import Final

from timeball.cluster.dispatch.claims.lanes import Gate, Lane, Order
from timeball.cluster.state.apply.queues import is_resumption
from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.model.records import Execution

_STALE_ALLOWED: Final = 64


class _Line:
    """Lanes that wait for one source, in the order of their heads."""

    __slots__ = ("awake", "common", "heap", "kind", "size", "source")

    def __init__(self, source: Gate, kind: object, common: list[Gate]) -> None:
        self.source = source
        self.kind = kind
        self.common = common
        """The gates that all of its lanes pass."""
        self.heap: list[tuple[Order, int, Lane]] = []
        """With the `Lane.stay` of each. A lane whose stay has changed has left."""
        self.size = 0
        self.awake: dict[Lane, None] = {}
        """The lanes that have their turn, and rank before all that wait."""


class WakeLines:
    """The lines of one leader term. None is empty."""

    def __init__(self) -> None:
        self.by_source: dict[Gate, dict[object, _Line]] = {}
        self._waiting: dict[Lane, _Line] = {}
        self._awake: dict[Lane, _Line] = {}

    def add(self, lane: Lane, source: Gate) -> None:
        """Put a lane in line that has just begun to wait."""
        assert lane.head is not None
        head = lane.head.execution
        rights = key_right(head), head.job.options.hold_key, is_resumption(head), lane.is_urgent
        kind = (lane.queue, lane.needs, rights)
        lines = self.by_source.setdefault(source, {})
        line = lines.get(kind)
        if line is None:
            line = lines[kind] = _Line(source, kind, lane.gates)
        else:
            line.common = [gate for gate in line.common if gate in lane.gates]
            line.awake.clear()
        heappush(line.heap, (lane.head.order, lane.stay, lane))
        line.size += 1
        self._waiting[lane] = line

    def discard(self, lane: Lane) -> None:
        """Note that a lane has stopped waiting, and so has changed its `stay`."""
        line = self._waiting.pop(lane, None)
        if line is None:
            return
        line.size -= 1
        if not line.size:
            del self.by_source[line.source][line.kind]
            if not self.by_source[line.source]:
                del self.by_source[line.source]
        elif len(line.heap) > 2 * line.size + _STALE_ALLOWED:
            line.heap = [each for each in line.heap if each[2].stay == each[1]]
            heapify(line.heap)

    def begin_turns(self, source: Gate, capacity: Callable[[Execution], int]) -> list[Lane]:
        """Return the first lane of each line that fits beside those that are awake."""
        woken: list[Lane] = []
        for line in self.by_source[source].values():
            while line.heap[0][2].stay != line.heap[0][1]:
                heappop(line.heap)
            lane = line.heap[0][2]
            assert lane.head is not None
            if len(line.awake) < capacity(lane.head.execution):
                line.awake[lane], self._awake[lane] = None, line
                woken.append(lane)
        return woken

    def end_turn(self, lane: Lane, waits_at: Gate | None) -> Gate | None:
        """End a lane's turn, if it has one, and return the source that may wake another.

        It keeps its turn while it `waits_at` a gate at which all others would wait behind it.
        """
        line = self._awake.get(lane)
        if line is None or waits_at in line.common:
            return None
        del self._awake[lane]
        line.awake.pop(lane, None)
        return line.source if line.size else None

    def clear(self) -> None:
        """Drop all lanes."""
        self.by_source.clear()
        self._waiting.clear()
        self._awake.clear()
