"""Decides which lanes to wake when something that many of them wait for has a little capacity.

That *source* is a concurrency key, or the memory for the new keys of a named limit. Waking all of
its lanes for each job would take quadratic time. So lanes that the same claims can take form a
line, of which only as many are awake as fit. If one cannot use its turn, the next is woken.
"""

# Compiled with mypyc.

from collections.abc import Callable

from timeball.cluster.dispatch.claims.lanes import Gate, Lane, LaneLine
from timeball.cluster.state.apply.queues import is_resumption
from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.model.records import Execution


class _Line:
    """Lanes that wait for one source."""

    __slots__ = ("awake", "common", "kind", "lanes", "source")

    def __init__(self, source: Gate, kind: object, common: list[Gate], takes_turns: bool) -> None:
        self.source = source
        self.kind = kind
        self.common = common
        """The gates that all of its lanes pass."""
        self.lanes = LaneLine(takes_turns)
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
        # These change whether a head may start, or how soon. In one line, a first lane that must
        # wait would hide one that need not, such as that of the key's own holder.
        rights = key_right(head), head.job.options.hold_key, is_resumption(head), lane.is_urgent
        # Partition keys that share a concurrency key take turns, unless `hold_key` orders the jobs.
        is_shared = source is lane.key_gate and lane.has_partition
        takes_turns = is_shared and not head.job.options.hold_key
        kind = (lane.queue, lane.needs, rights, takes_turns)
        lines = self.by_source.setdefault(source, {})
        line = lines.get(kind)
        if line is None:
            line = lines[kind] = _Line(source, kind, lane.gates, takes_turns)
        else:
            line.common = [gate for gate in line.common if gate in lane.gates]
            # The new lane may rank before the awake ones, or avoid the gate at which they wait. So
            # they no longer count against the capacity.
            line.awake.clear()
        line.lanes.add(lane, source)
        self._waiting[lane] = line

    def discard(self, lane: Lane) -> None:
        """Note that a lane has stopped waiting, and so has changed its `stay`."""
        line = self._waiting.pop(lane, None)
        if line is None:
            return
        line.lanes.remove(lane, line.source)
        if not line.lanes.size:
            del self.by_source[line.source][line.kind]
            if not self.by_source[line.source]:
                del self.by_source[line.source]

    def begin_turns(self, source: Gate, capacity: Callable[[Execution], int]) -> list[Lane]:
        """Return the first lane of each line that fits beside those that are awake."""
        woken: list[Lane] = []
        for line in self.by_source[source].values():
            # The caller takes a woken lane out of the line, so the next call sees the one behind
            # it.
            lane = line.lanes.first(source)
            assert lane.head is not None
            if len(line.awake) < capacity(lane.head.execution):
                line.awake[lane] = None
                self._awake[lane] = line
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
        return line.source if line.lanes.size else None

    def clear(self) -> None:
        self.by_source.clear()
        self._waiting.clear()
        self._awake.clear()
