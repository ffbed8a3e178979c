"""Lets other workers use the shares of a limit that are reserved for a busy one.

A reservation goes to the first lane in line. If 500 lanes of a queue with four slots are first,
they reserve every free place, and the workers of another queue idle. So the first lane of each
other *group* (a queue, and the needs of a job) is offered too, as a *standby*. A claim that takes a
standby cancels reservations for which no claim is waiting. The rest of the line does not move.

One reservation of a gate does not yield: that of `Gate.passed_over`. Its worker has found the gate
full, and may be running other jobs whenever a place comes free. It would never get one otherwise.
"""

# Compiled with mypyc.

from collections.abc import Callable

from timeball.cluster.dispatch.claims.lanes import Gate, Lane, Needs, QueueLanes
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution


class Standbys:
    """Chooses the standbys of one leader term, and the reservations that yield to them."""

    def __init__(
        self,
        state: StateMachine,
        is_awaited: Callable[[Execution], bool],
        has_unlike_workers: Callable[[str], bool],
    ) -> None:
        self._state = state
        self._is_awaited = is_awaited
        self._has_unlike_workers = has_unlike_workers
        self.offered: dict[tuple[Gate, QueueLanes | None, Needs], Lane] = {}
        """The best standby of each group at each gate."""

    def candidates(self, gate: Gate) -> list[Lane]:
        """Return the lanes in line that their groups lack as standbys, by rank."""
        last = gate.last_reserved()
        if last is None or last.queue is None:
            return []
        # Workers that are all alike take the reserved heads first, and have no use for a standby.
        is_mixed = self._has_unlike_workers(last.queue.name)
        if not is_mixed and not gate.is_shared:
            return []
        found = []
        for queue, lines in gate.groups().items():
            if queue is last.queue and not is_mixed:
                continue
            for needs, line in lines.items():
                lane = line.first(gate)
                rank = lane.rank(gate)
                standby = self.offered.get((gate, queue, needs))
                if standby is None or rank < standby.rank(gate):
                    found.append((rank, lane.stay, lane))
        return [lane for _, _, lane in sorted(found)]

    def add(self, lane: Lane, gate: Gate) -> None:
        """Note a lane that leaves a gate as a standby."""
        lane.standby_at = gate
        self.offered[gate, lane.queue, lane.needs] = lane

    def remove(self, lane: Lane, gate: Gate) -> None:
        lane.standby_at = None
        if self.offered.get((gate, lane.queue, lane.needs)) is lane:
            del self.offered[gate, lane.queue, lane.needs]

    def yielding(self, lane: Lane, gate: Gate, now_ms: int) -> list[Lane] | None:
        """Return the lanes whose reservations a head would take at a gate; none if it cannot fit.

        Return None if a claim is waiting for one of them.
        """
        use = lane.use_of(gate)
        places = gate.places
        cost = gate.cost
        found = []
        for other in gate.latest_reserved():
            if other is gate.passed_over:
                continue
            assert other.head is not None
            if self._is_awaited(other.head.execution):
                return None
            found.append(other)
            for reserved_at, reserved_cost in other.reserved_shares:
                if reserved_at is gate:
                    places -= 1
                    cost -= reserved_cost
            if self._state.limits.obstacle(use, now_ms, places, cost) is None:
                return found
        return []
