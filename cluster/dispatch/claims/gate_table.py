"""The gates that are in use, and the shares of named limits that claims in flight have.

An execution that is leased ahead has no lane, so this alone decides whether its limits allow that.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from timeball.cluster.dispatch.claims.lanes import Gate, Gathering, Lane, Needs, QueueLanes
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution, limits_of
from timeball.cluster.state.schema.named_limits import LimitKey, LimitUse, Uses

NO_GATES: Final[dict[str, Gate]] = {}


class GateTable:
    """The gates of one leader term."""

    def __init__(self, state: StateMachine) -> None:
        self._state = state
        self.named: dict[str, dict[str, Gate]] = {}
        self.keyed: dict[str, dict[str, Gate]] = {}
        """The gates by key: for each named limit, and for each queue."""
        self.bound: dict[Execution, list[tuple[Gate, int]]] = {}
        self._count = 0

    def gate(self, name: str, key: str, is_named: bool) -> Gate:
        """Return the gate of a key, and create it if necessary."""
        by_name = self.named if is_named else self.keyed
        gates = by_name.get(name)
        if gates is None:
            gates = by_name[name] = {}
        gate = gates.get(key)
        if gate is None:
            gate = gates[key] = Gate(name, key, is_named, self.next_number())
        return gate

    def new_lane(
        self,
        kind: object,
        needs: Needs,
        queue: QueueLanes | None,
        uses: Uses,
        key: str,
        batch: Gathering | None = None,
    ) -> Lane:
        """Return an empty lane, and count it at the gates of its uses and its concurrency key."""
        gates = [self.gate(use.limit, use.key, True) for use in uses]
        key_gate = self.gate(queue.name, key, False) if key and queue is not None else None
        for gate in gates if key_gate is None else [*gates, key_gate]:
            gate.lanes += 1
        home = key_gate or (gates[0] if gates or batch is None else batch.gate)
        for gate in gates:
            if gate.lanes < home.lanes or (gate.lanes == home.lanes and not home.key):
                home = gate
        lane = Lane(kind, needs, queue, gates, home)
        lane.key_gate, lane.batch = key_gate, batch
        return lane

    def drop_if_unused(self, gate: Gate) -> None:
        """Forget a gate that no lane passes and no share is counted in."""
        if gate.lanes or gate.places:
            return
        by_name = self.named if gate.is_named else self.keyed
        del by_name[gate.name][gate.key]
        if not by_name[gate.name]:
            del by_name[gate.name]

    def next_number(self) -> int:
        """Return a number that is higher than all before it."""
        self._count += 1
        return self._count

    def ahead(self, executions: list[Execution], now_ms: int) -> list[Execution]:
        """Return the upcoming executions that their named limits allow now, in whole due times.

        Those whose key already has waiters are left out, because they will join them.
        """
        limits = self._state.limits
        allowed: list[Execution] = []
        planned: dict[LimitKey, tuple[int, int]] = {}
        for execution in executions:
            uses, waits = limits_of(execution), False
            if not uses:
                allowed.append(execution)
                continue
            for use in uses:
                gate = self.named.get(use.limit, NO_GATES).get(use.key)
                waits = waits or (gate is not None and gate.waiting > 0)
            if waits:
                continue
            for use in uses:
                gate = self.named.get(use.limit, NO_GATES).get(use.key)
                bound = (0, 0) if gate is None else (gate.places, gate.cost)
                places, cost = planned.get((use.limit, use.key), bound)
                planned[use.limit, use.key] = places + 1, cost + use.cost
                if (
                    (gate is not None and gate.lanes)
                    or limits.is_bucket(use)
                    or limits.obstacle(use, now_ms, places, cost) is not None
                ):
                    return [one for one in allowed if one.due_ms < execution.due_ms]
            allowed.append(execution)
        return allowed

    def bind_ahead(self, executions: Iterable[Execution]) -> None:
        """Count the shares of executions that `ahead` has allowed as bound."""
        for execution in executions:
            if uses := limits_of(execution):
                gates = [self.gate(use.limit, use.key, True) for use in uses]
                self.bound[execution] = reserve(gates, uses)


def reserve(gates: list[Gate], uses: Sequence[LimitUse]) -> list[tuple[Gate, int]]:
    """Count a place and a cost at each gate, and return those shares."""
    shares = [(gate, uses[place].cost) for place, gate in enumerate(gates)]
    for gate, cost in shares:
        gate.places += 1
        gate.cost += cost
    return shares
