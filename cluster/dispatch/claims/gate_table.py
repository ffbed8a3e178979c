"""The gates that are in use, what waits at them, and what fits beside the claims in flight.

An execution that is leased ahead has no lane, so this alone decides whether its limits allow that.
"""

# Compiled with mypyc.

from collections.abc import Iterable, Sequence
from typing import Final

from timeball.cluster.dispatch.claims.lanes import (
    Gate,
    Gathering,
    Lane,
    LaneEntry,
    Needs,
    QueueLanes,
)
from timeball.cluster.state.indexes import named_limits
from timeball.cluster.state.indexes.named_limits import Obstacle
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.counts import add_count, remove_from
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.run_facts import limits_of
from timeball.cluster.state.schema.named_limits import LimitKey, LimitUse, Uses
from timeball.wheel.rotation import TurnPosition

NO_GATES: Final[dict[str, Gate]] = {}


class GateTable:
    """The gates of one leader term."""

    def __init__(self, state: StateMachine) -> None:
        self._state = state
        self.named: dict[str, dict[str, Gate]] = {}
        self.keyed: dict[str, dict[str, Gate]] = {}
        """The gates by key: for each named limit, and for each queue."""
        self._partitions: dict[str, Gate] = {}
        """By partition key. No lane waits at these gates: they are only homes."""
        self.bound: dict[Execution, list[tuple[Gate, int]]] = {}
        self._bound_uses: dict[str, int] = {}
        """By limit, the shares in `bound`. Each may add a key to the state."""
        self.waiting: dict[str, int] = {}
        """By named limit, the executions of the lanes that wait at its gates."""
        self._count = 0

    def gate(self, name: str, key: str, is_named: bool) -> Gate:
        """Return the gate of a key, and create it if necessary."""
        by_name = self.named if is_named else self.keyed
        gates = by_name.get(name)
        if gates is None:
            gates = by_name[name] = {}
        gate = gates.get(key)
        if gate is None:
            gate = gates[key] = Gate(name, key, is_named)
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
        for gate in gates:
            gate.lanes += 1
            if queue is not None:
                gate.queue = gate.queue or queue.name
                gate.is_shared |= gate.queue != queue.name
        if key_gate is not None:
            key_gate.lanes += 1
        # The home is the most specific gate, which the fewest lanes pass: a customer's key rather
        # than a shared limit. Homes take turns.
        home = key_gate or (gates[0] if gates or batch is None else batch.gate)
        for gate in gates:
            if gate.lanes < home.lanes or (gate.lanes == home.lanes and not home.key):
                home = gate
        lane = Lane(kind, needs, queue, gates, home)
        lane.key_gate = key_gate
        lane.batch = batch
        return lane

    def move_home(self, lane: Lane, partition_key: str) -> None:
        """Let a new lane share its turns with the other lanes of a partition key."""
        home = self._partitions.get(partition_key)
        if home is None:
            home = self._partitions[partition_key] = Gate("", partition_key, False)
        home.lanes += 1
        lane.home = home
        lane.has_partition = True

    def new_ticket(self, execution: Execution, name: str, uses: Uses) -> Lane:
        """Like `new_lane`, for an `ACQUIRE` of a running lease."""
        lane = self.new_lane(name, ((), ""), None, uses, "")
        limits = self._state.limits
        for use in uses:  # those that wait for its own place must not go first
            allowance = limits.allowance(use.limit, use.key)
            if allowance is not None and allowance.max_concurrency:
                lane.is_urgent |= limits.has_place(execution, use.limit, use.key)
        return lane

    def drop_lane(self, lane: Lane) -> None:
        """Undo `new_lane` and `move_home`."""
        if lane.has_partition:
            lane.home.lanes -= 1
            if not lane.home.lanes:
                del self._partitions[lane.home.key]
        gates = lane.gates if lane.key_gate is None else [*lane.gates, lane.key_gate]
        for gate in gates:
            gate.lanes -= 1
            self.drop_if_unused(gate)

    def drop_if_unused(self, gate: Gate) -> None:
        """Forget a gate that no lane passes and no share is counted in."""
        if gate.lanes or gate.places:
            return
        by_name = self.named if gate.is_named else self.keyed
        remove_from(by_name, gate.name, gate.key)

    def next_number(self) -> int:
        """Return a number that is higher than all before it."""
        self._count += 1
        return self._count

    def note_served(self, entry: LaneEntry, turn: TurnPosition) -> None:
        """Let the lanes of other homes go before those of this entry's."""
        home = entry.lane.home
        home.served_uses = entry.uses
        home.turn = turn
        entry.lane.note_turns()

    def waiting_by_key(self, limit: str) -> dict[str, int]:
        """Count the executions that wait at each key of a limit."""
        gates = self.named.get(limit, NO_GATES)
        return {key: gate.waiting for key, gate in gates.items() if gate.waiting}

    def count_waiting(self, lane: Lane, count: int) -> None:
        """Add executions of a lane to the totals of the gate at which it waits, if any."""
        gate = lane.gate
        queue = lane.queue
        if gate is None or not count:
            return
        gate.waiting += count
        if gate.is_named:
            add_count(self.waiting, gate.name, count)
        if queue is not None and gate.is_named:
            queue.for_limits += count
        elif queue is not None and gate is lane.key_gate:
            queue.for_keys += count
        elif queue is not None:
            queue.for_batches += count

    def fits(self, lane: Lane, head: LaneEntry, now_ms: int) -> bool:
        """Return whether all gates of a lane have capacity for its head, whoever's turn it is."""
        for place, gate in enumerate(lane.gates):
            if self._state.limits.obstacle(head.uses[place], now_ms, gate.places, gate.cost):
                return False
        return True

    def obstacle(self, lane: Lane, gate: Gate, use: LimitUse, now_ms: int) -> Obstacle | None:
        """A lane for which no worker is expected must not make others wait for its whole cost."""
        limits = self._state.limits
        places = gate.places
        cost = gate.cost
        # This is the ticket of a running lease. A place that it has already must not count twice.
        if lane.queue is None and lane.head is not None:
            places -= int(limits.has_place(lane.head.execution, use.limit, use.key))
        obstacle = limits.obstacle(use, now_ms, places, cost)
        if obstacle is None or obstacle.reason != named_limits.RATE_LIMIT or lane.is_expected:
            return obstacle
        return limits.obstacle(LimitUse(use.limit, use.key), now_ms, places, cost)

    def max_cost(self, gate: Gate) -> int:
        """Return the highest cost that can ever fit a gate."""
        allowance = self._state.limits.allowance(gate.name, gate.key)
        return 0 if allowance is None else allowance.max_cost

    def free_keys(self, limit: str) -> int:
        """Return how many new keys a limit has memory for, beside the claims in flight."""
        return self._state.limits.free_keys(limit) - self._bound_uses.get(limit, 0)

    def lacks_memory(self, use: LimitUse, more_keys: int = 0) -> bool:
        """Like `NamedLimits.lacks_memory`, beside the claims in flight."""
        return self._state.limits.lacks_memory(use, self._bound_uses.get(use.limit, 0) + more_keys)

    def bind(self, execution: Execution, gates: list[Gate], uses: Uses) -> None:
        """Count the shares of an execution that is bound to a claim."""
        self.bound[execution] = reserve(gates, uses)
        for gate in gates:
            add_count(self._bound_uses, gate.name, 1)

    def unbind(self, execution: Execution) -> list[tuple[Gate, int]]:
        """Forget that an execution is bound, and return the shares that the caller must free."""
        shares = self.bound.pop(execution, [])
        for gate, _ in shares:
            add_count(self._bound_uses, gate.name, -1)
        return shares

    def ahead(self, executions: list[Execution], now_ms: int) -> list[Execution]:
        """Return the upcoming executions that their named limits allow now, in whole due times.

        Those whose key already has waiters are left out, because they will join them.
        """
        limits = self._state.limits
        allowed: list[Execution] = []
        planned: dict[LimitKey, tuple[int, int]] = {}
        free_keys: dict[str, int] = {}
        for execution in executions:
            uses = limits_of(execution)
            if not uses:
                allowed.append(execution)
                continue
            if self.waiting and self._has_waiters(uses):
                continue
            for use in uses:
                limit = use.limit
                key = use.key
                gate = self.named.get(limit, NO_GATES).get(key)
                bound = (0, 0) if gate is None else (gate.places, gate.cost)
                places, cost = planned.get((limit, key), bound)
                planned[limit, key] = places + 1, cost + use.cost
                free = free_keys.get(limit)
                if free is None:
                    free = free_keys[limit] = self.free_keys(limit)
                # A lane at the gate has jobs that are due already, and those go first. A rate with
                # a burst cannot count a start ahead of time.
                if (
                    (gate is not None and gate.lanes)
                    or limits.is_bucket(use)
                    or (len(planned) > free and self.lacks_memory(use, len(planned) - 1))
                    or limits.obstacle(use, now_ms, places, cost) is not None
                ):
                    # One due time is leased ahead whole or not at all: only the ready queue knows
                    # priorities, and this job may rank above the others.
                    return [one for one in allowed if one.due_ms < execution.due_ms]
            allowed.append(execution)
        return allowed

    def _has_waiters(self, uses: Uses) -> bool:
        for use in uses:
            gate = self.named.get(use.limit, NO_GATES).get(use.key)
            if gate is not None and gate.waiting:
                return True
        return False

    def bind_ahead(self, executions: Iterable[Execution]) -> None:
        """Count the shares of executions that `ahead` has allowed as bound."""
        for execution in executions:
            if uses := limits_of(execution):
                gates = [self.gate(use.limit, use.key, True) for use in uses]
                self.bind(execution, gates, uses)


def reserve(gates: list[Gate], uses: Sequence[LimitUse]) -> list[tuple[Gate, int]]:
    """Count a place and a cost at each gate, and return those shares."""
    shares = [(gate, uses[place].cost) for place, gate in enumerate(gates)]
    for gate, cost in shares:
        gate.places += 1
        gate.cost += cost
    return shares
