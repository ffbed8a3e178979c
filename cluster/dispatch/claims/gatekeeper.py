"""Lets executions through to claims as their named limits and concurrency keys allow (0047).

A lane whose head does not fit waits at the gate that stops it, and costs nothing until that gate
changes. Shares that are bound to claims in flight count as taken, so no claim is refused.

At a named limit the lanes go strictly by rank, so cheap jobs cannot pass a costly one for ever. The
lane whose turn has come gets a *reservation*: its share is kept until a claim takes its head. That
lapses, because the worker may be busy or gone. For one lane of a queue at a time, it lasts twice as
long after each lapse. A lane that has been sent back and forth between gates also gets reservations
from the more specific ones while it waits. A share that is reserved for a busy worker goes to
another worker that can use it: see `standbys`.

A lane reserves only for its head, so when many shares come free at once, lanes of a lower priority
reserve the rest. Each further job of the first lane then *displaces* one of them.

A concurrency key makes no reservations, and neither does a limit's memory: see `wake_lines`.

After priority, partition keys take turns, or else the lanes' most specific keys. So one customer's
old backlog does not get all of a shared limit. A waiting lane loses its turn only to a job that
uses that gate. A cost that can never fit waits aside, and blocks no lane.
"""

# Compiled with mypyc.

from collections import OrderedDict, deque
from collections.abc import Callable, Container, Iterable, Sequence
from typing import Final

from timeball.cluster.dispatch.claims.gate_table import NO_GATES, GateTable, reserve
from timeball.cluster.dispatch.claims.lanes import (
    Gate,
    Gathering,
    Lane,
    LaneEntry,
    Needs,
    QueueLanes,
)
from timeball.cluster.dispatch.claims.ready import ReadyWork
from timeball.cluster.dispatch.claims.standbys import Standbys
from timeball.cluster.dispatch.claims.wake_lines import WakeLines
from timeball.cluster.dispatch.leases.tracker import HELD
from timeball.cluster.state.apply.limit_usage import uses_of
from timeball.cluster.state.apply.queues import is_resumption
from timeball.cluster.state.indexes import named_limits
from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.indexes.named_limits import TOO_MANY_KEYS, Obstacle
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.batches import batch_size
from timeball.cluster.state.model.counts import remove_from
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.run_facts import definition_of, options_of, timeout_of
from timeball.cluster.state.schema.durable import FOREVER_MS, CheckpointStatus
from timeball.cluster.state.schema.named_limits import LimitUse, Uses
from timeball.wheel import TimingWheel
from timeball.wheel.fair_queue import NO_TURN
from timeball.wheel.rotation import TurnPosition

EARLIER_JOBS: Final = "earlier_jobs"
"""The reason for a wait whose share fits, but is kept for others."""
RESERVATION_MS: Final = 1_000
RECHECK_MS: Final = 20
"""A claim that waits for a reserved head may take another job. Standbys look again after this."""
_MAX_DOUBLINGS: Final = 12
_MIN_TRIM_INTERVAL_MS: Final = 100
_MOVES_BEFORE_RESERVATIONS: Final = 2
_PASSING: Final = (
    named_limits.MAX_CONCURRENCY,
    named_limits.RATE_LIMIT,
    EARLIER_JOBS,
    TOO_MANY_KEYS,
)
"""The reasons that end without an operator or a hold, as others finish or time passes."""


class Gatekeeper:
    """The lanes and gates of one leader term. Changes take effect in `run`.

    These hold between calls, until `close`:

    - Each execution in `entries` is in one lane of `_lanes`, and none of those lanes is empty.
    - A lane waits at one gate or is offered, never both. If it does neither, it is in `_to_move`.
    - A gate's `places` and `cost` are the sums of its shares in `Lane.reserved_shares` and in
      `table.bound`. The state's own usage comes on top. Reserved shares have a `lapse` timer.
    - A gate is in `table` exactly while a lane passes it or a share counts in it.
    - `waiting[limit]` is the sum of the sizes of the lanes that wait at that limit's gates.

    Example: a limit has one place, which a running job holds. Jobs a and b come due in one lane,
    and a worker is waiting. `run` follows each event.

        event                        the lane             the gate's `places`
        `add` a and b                waits at the gate    0   the state counts the running job
        that ends: `limit_changed`   offers a             1   reserved, so no other lane takes it
        a claim takes a: `admit`     waits, with b only   1   bound to the claim in flight
        it is applied: `unbind`      waits                0   the state counts a
    """

    def __init__(
        self,
        state: StateMachine,
        ready: ReadyWork,
        key_capacity: Callable[[Execution], int],
        is_awaited: Callable[[Execution], bool],
        standbys: Standbys,
        now_ms: int,
    ) -> None:
        """`key_capacity` returns how many like an execution its concurrency key allows now, and
        `is_awaited` whether a claim that could take it is waiting.
        """
        self._state = state
        self._ready = ready
        self._key_capacity = key_capacity
        self._is_awaited = is_awaited
        self._standbys = standbys
        self._queues = ready.lanes
        self.table = GateTable(state)
        self._lanes: dict[object, Lane] = {}
        self.entries: dict[Execution, LaneEntry] = {}
        self.tickets: dict[Execution, dict[str, LaneEntry]] = {}
        """By the name of the checkpoint."""
        self.waiting = self.table.waiting
        self._lines = WakeLines()
        self._full_limits: dict[str, Gate] = {}
        """By limit, the source in `_lines` for the lanes that wait for memory for their keys."""
        self.request_entry: Callable[[], None] = lambda: None
        """Has an entry proposed, because only entries forget keys."""
        self.timers: TimingWheel[Gate | Lane | LaneEntry] = TimingWheel(now_ms)
        self._to_move: deque[Lane] = deque()
        self._to_review: OrderedDict[Gate, None] = OrderedDict()
        self._sweeps: deque[list[Gate]] = deque()
        """More gates to review, after a change of a whole limit or queue."""
        self._offers: dict[Execution, Lane | None] = {}
        """What `run` is about to add to the ready queues, each with the lane that it heads."""
        self.max_batch_wait_ms = FOREVER_MS

    @property
    def has_work(self) -> bool:
        """Whether `run` has anything to do."""
        return bool(self._to_move) or bool(self._to_review) or bool(self._sweeps)

    # Executions.

    def add(
        self,
        execution: Execution,
        uses: Uses,
        now_ms: int,
        by_cost: bool = False,
        by_key: bool = False,
        turn: TurnPosition = NO_TURN,
    ) -> None:
        """Put a due execution in its lane; with `by_cost`, in one that has only the same costs.

        A batch mixes concurrency keys. Its job gets a lane `by_key` once its key has stopped it.
        `turn` is the one at which a claim took it from the ready queue, and which it could not use.
        """
        job = execution.job
        table = execution.table
        needs = self._ready.needs(execution)
        key = job.options.concurrency_key
        size = batch_size(execution)
        batch = options_of(execution).batch
        shared = None if size == 1 else (batch, size, timeout_of(execution))
        partition = job.partition
        if batch is not None and size > 1:
            key = key if by_key else ""
            partition = batch.key  # a lane for each partition key would make the batches small
        places = uses if by_cost else tuple([(use.limit, use.key) for use in uses])
        resumes = is_resumption(execution)
        # A resumption that pays no cost only continues work that has begun, so it goes first.
        is_urgent = resumes and not any(use.cost for use in uses)
        right = key_right(execution) if key else None
        kind = (job.queue, needs, key, right, resumes, is_urgent, partition, places, shared)
        lane = self._lanes.get(kind)
        if lane is None:
            queue = self._queues.get(job.queue)
            if queue is None:
                queue = self._queues[job.queue] = QueueLanes(job.queue)
            gathering = None if batch is None or size == 1 else Gathering(size, batch.wait_ms)
            lane = self._lanes[kind] = self.table.new_lane(kind, needs, queue, uses, key, gathering)
            lane.is_urgent = is_urgent
            lane.has_one_cost = by_cost
            _name_lane(lane, partition or key, uses)
            if partition:
                self.table.move_home(lane, partition)
        self._join_round(lane, execution.due_ms, execution.sequence, turn)
        in_line_ms = self._ready.in_line_ms(execution)
        order = (-definition_of(execution).priority, in_line_ms, execution.sequence)
        entry = self.entries[execution] = LaneEntry(execution, lane, order, uses)
        # At its deadline the run resumes without the `ACQUIRE`, and so needs another lane.
        if table is not None and table.awaited_acquire(now_ms) is not None:
            deadline_ms = table.due_ms_of(table.waiting_for)
            if deadline_ms < FOREVER_MS:
                entry.deadline = self.timers.insert(deadline_ms, entry)
        if lane.head is None:
            self._to_move.append(lane)
        elif order < lane.head.order:
            self._restart(lane)
        lane.add(entry)
        assert lane.queue is not None
        lane.queue.add(in_line_ms)
        self.table.count_waiting(lane, 1)
        if (gathering := lane.batch) is not None and lane.gate is gathering.gate:
            is_older = execution.due_ms + gathering.wait_ms < gathering.until_ms
            if is_older or gathering.is_full(lane.size):
                self._restart(lane)

    def _join_round(self, lane: Lane, due_ms: int, sequence: int, turn: TurnPosition) -> None:
        """Note an arrival. If it is the first of its home, give that a place in the round."""
        number = self._ready.clock.arrive(due_ms, sequence)
        if lane.home.turn == NO_TURN:
            lane.home.turn = (due_ms, sequence, number) if turn == NO_TURN else turn
        lane.note_turns()

    def remove(self, execution: Execution) -> bool:
        """Take an execution out of its lane and the ready queue. Return False if it has no lane."""
        entry = self.entries.pop(execution, None)
        if entry is not None:
            self._remove(entry)
        return entry is not None

    def admit(self, execution: Execution, turn: TurnPosition, now_ms: int) -> bool:
        """Bind an execution that a claim has taken from the ready queue, or make it wait."""
        entry = self.entries.get(execution)
        if entry is None:
            # A job with only a concurrency key gets a lane when that key first stops it.
            if self._may_pass_key(execution):
                return True
            self.add(execution, (), now_ms, by_key=True, turn=turn)
            return False
        lane = entry.lane
        queue = entry.lane.queue
        assert queue is not None
        assert lane.is_offered
        lane.is_offered = False
        queue.withdraw(lane)
        queue.claimed.add(lane.needs)
        self._settle_turn(lane, entry, now_ms)
        if lane.standby_at is None:
            passes = self._passes(lane, None, now_ms, ())
        else:
            passes = self._passes_as_standby(lane, now_ms)
        if not passes and lane.gate is not None and lane.gate.line is not None:
            lane.gate.pass_over(lane)
        return passes and self.bind(entry, now_ms)

    def _passes_as_standby(self, lane: Lane, now_ms: int) -> bool:
        """Like `_passes`, but the lane takes the shares and turns of reservations that yield."""
        self._end_standby(lane)
        yielding = self._yielding(lane, now_ms)
        if not self._passes(lane, None, now_ms, yielding):
            return False
        self._cancel_reservations(yielding)
        return True

    def _yielding(self, lane: Lane, now_ms: int) -> dict[Gate, list[Lane]]:
        """Return the gates that a head can pass in place of other lanes, each with those."""
        assert lane.head is not None
        found = {}
        for place, gate in enumerate(lane.gates):
            if gate.line or self.table.obstacle(lane, gate, lane.head.uses[place], now_ms):
                others = self._standbys.yielding(lane, gate, now_ms)
                if others:
                    found[gate] = others
        return found

    def _cancel_reservations(self, yielding: dict[Gate, list[Lane]]) -> None:
        for others in yielding.values():
            for other in others:
                self._withdraw_reservation(other)

    def _end_standby(self, lane: Lane) -> None:
        if (gate := lane.standby_at) is not None:
            self._standbys.remove(lane, gate)
            self._to_review[gate] = None  # for the next of its group

    def _settle_turn(self, lane: Lane, head: LaneEntry, now_ms: int) -> None:
        """Withdraw the reservations that would let a key go twice while another waits.

        A reservation goes to the first lane in line. But a lane that was offered while the gate was
        open is in no line, and a key can have several lanes, of which one has been served since.
        """
        for place, gate in enumerate(lane.gates):
            if not gate.reserved:
                continue
            turn = gate.reserved_turn(lane)
            if turn is not None:
                if turn != lane.turn_at(gate) and gate.has_earlier(lane):
                    self._withdraw_reservation(lane)
                continue
            while self.table.obstacle(lane, gate, head.uses[place], now_ms):
                last = gate.last_reserved()
                if last is None or last.rank(gate) < lane.rank(gate):
                    break
                self._withdraw_reservation(last)

    def follower(self, lane: Lane, now_ms: int) -> LaneEntry | None:
        """Return the next head of a lane if it fits into the batch of the previous one.

        It need not wait for the turn of other lanes: they would each get a batch of one.
        """
        head = lane.head
        if head is None or (lane.key_gate is not None and not self._key_capacity(head.execution)):
            return None
        if not self.table.fits(lane, head, now_ms):
            self._cancel_reservations(self._yielding(lane, now_ms))
        return head if self.table.fits(lane, head, now_ms) else None

    def bind(self, entry: LaneEntry, now_ms: int) -> bool:
        """Bind a head that fits its lane's gates, unless its concurrency key makes it wait."""
        execution = entry.execution
        lane = entry.lane
        is_bound = lane.key_gate is not None or self._may_pass_key(execution)
        if is_bound and entry.uses:
            self.table.bind(execution, lane.gates, entry.uses)
        self.table.note_served(entry, self._ready.clock.end())
        lane.moves = lane.lapses = 0
        self.remove(execution)
        if not is_bound:
            self.add(execution, entry.uses, now_ms, by_key=True)
        return is_bound

    def _may_pass_key(self, execution: Execution) -> bool:
        """Whether the concurrency key of an execution has room, and no lanes that wait for it."""
        job = execution.job
        key = job.options.concurrency_key
        # Passing them would let a newer job take the place that an earlier one waits for.
        has_lanes = key in self.table.keyed.get(job.queue, NO_GATES)
        return not key or (not has_lanes and self._key_capacity(execution) > 0)

    def unbind(self, executions: Iterable[Execution]) -> None:
        """Stop counting executions as bound. The state counts those that it leased."""
        if self.table.bound:
            for execution in executions:
                self._free(self.table.unbind(execution))
        if self._full_limits:
            self.memory_changed()

    def obstacle(self, execution: Execution) -> Obstacle | None:
        """Return the key at which an execution's lane waits, as if it only waited for its turn."""
        entry = self.entries.get(execution)
        gate = None if entry is None else entry.lane.gate
        return Obstacle(gate.name, gate.key, EARLIER_JOBS) if gate and gate.is_named else None

    def delayed(self, queue: str, now_ms: int) -> set[Needs]:
        """Return the needs of the lanes that wait only for time to pass, or for others to end."""
        totals = self._queues.get(queue)
        found: set[Needs] = set()
        if totals is None:
            return found
        for lane in self._lanes.values():
            if lane.queue is totals and lane.head is not None and not lane.is_offered:
                obstacles = self._state.limit_obstacles(lane.head.execution, now_ms)
                is_passing = {one.reason for one in obstacles} <= set(_PASSING)
                if is_passing and self._key_capacity(lane.head.execution):
                    found.add(lane.needs)
        return found

    # Running leases that wait for an `ACQUIRE`.

    def ticket(self, execution: Execution, name: str, uses: Uses, now_ms: int) -> Lane:
        """Return the lane that keeps a lease's place in line. It is offered in its turn."""
        tickets = self.tickets.setdefault(execution, {})
        if name not in tickets:
            lane = self.table.new_ticket(execution, name, uses)
            order = (-definition_of(execution).priority, now_ms, execution.sequence)
            tickets[name] = LaneEntry(execution, lane, order, uses)
            lane.add(tickets[name])
            self._join_round(lane, now_ms, execution.sequence, NO_TURN)
            self._to_move.append(lane)
        return tickets[name].lane

    def check_tickets(self, execution: Execution) -> None:
        """Remove the tickets of a lease that has ended, or whose `ACQUIRE` is granted."""
        table = execution.table
        for name, entry in list(self.tickets[execution].items()):
            known = None if table is None else table.checkpoints.get(name)
            if known is not None and known.status is not CheckpointStatus.PENDING:
                self.table.note_served(entry, self._ready.clock.end())
                self._remove(entry)
            elif execution.state not in HELD:
                self._remove(entry)

    # Changes of the limits.

    def limit_changed(self, limit: str, key: str | None) -> None:
        """Note that a key, or with None the whole of a named limit, may allow more."""
        self._changed(self.table.named.get(limit), key)

    def key_changed(self, queue: str, key: str | None) -> None:
        """Note that a concurrency key, or with None each one of a queue, may allow more."""
        self._changed(self.table.keyed.get(queue), key)

    def memory_changed(self) -> None:
        """Note that limits may have memory for more keys."""
        for source in self._full_limits.values():
            self._to_review[source] = None

    def _changed(self, gates: dict[str, Gate] | None, key: str | None) -> None:
        if gates is not None and key is None:
            self._sweeps.append(list(gates.values())[::-1])
        elif gates is not None and key is not None and key in gates and gates[key].waiting:
            self._to_review[gates[key]] = None

    def expire(self, now_ms: int, steps: int) -> bool:
        """Handle the timers that are due. Return True if more may be."""
        fired = self.timers.advance(now_ms, steps)
        for item in fired:
            if isinstance(item, Gate):
                item.timer = None
                self._to_review[item] = None
                if self._full_limits.get(item.name) is item:
                    self.request_entry()
            elif isinstance(item, Lane):
                self._lapse(item)
            elif self.remove(item.execution):
                if uses := uses_of(item.execution, now_ms, self._state.level):
                    self.add(item.execution, uses, now_ms)
                else:
                    self._offers[item.execution] = None
        return len(fired) >= steps

    def _lapse(self, lane: Lane) -> None:
        self._withdraw_reservation(lane)
        lane.lapses += 1
        if lane.is_offered and lane.queue is not None:
            # No claim took the head in time, so no worker is expected until one comes again.
            lane.queue.claimed.discard(lane.needs)
        elif lane.is_offered and lane.head is not None:
            # This ticket's worker has not come for its turn. Asking again gives it a new ticket.
            self._remove(lane.head)

    # Moving lanes.

    def run(self, now_ms: int, steps: int) -> Iterable[str]:
        """Move at most `steps` lanes on. Return the queues that have new ready work."""
        for _ in range(steps):
            if self._to_move:
                lane = self._to_move.popleft()
                if lane.head is not None and lane.gate is None and not lane.is_offered:
                    self._move(lane, None, now_ms)
            elif self._to_review:
                gate, _none = self._to_review.popitem(last=False)
                if self._review(gate, now_ms):
                    self._to_review[gate] = None
            elif self._sweeps:
                self._to_review[self._sweeps[0].pop()] = None
                if not self._sweeps[0]:
                    self._sweeps.popleft()
            else:
                break
        offers = self._offers
        self._offers = {}
        for execution, offering in offers.items():
            if offering is None:
                self._ready.push((execution,))
            else:
                self._ready.push_head(offering)
        return {execution.job.queue: None for execution in offers}

    def _review(self, gate: Gate, now_ms: int) -> bool:
        """Let the next lane leave a gate, and return True. If none can, set the gate's timer."""
        if gate.timer is not None:
            self.timers.cancel(gate.timer)
            gate.timer = None
        if self._full_limits.get(gate.name) is gate:
            return self._review_memory(gate, now_ms)
        if gate in self._lines.by_source:
            return self._wake(gate, self._key_capacity, now_ms)
        if gate.aside and (not gate.is_named or self.table.max_cost(gate) != gate.aside_above):
            for aside in list(gate.aside):
                self._restart(aside)
        lane = gate.first()
        if lane is None:
            return False
        # Without a worker a lane keeps no share, so it could go back and forth between two gates.
        if lane.is_expected or lane.moves < _MOVES_BEFORE_RESERVATIONS:
            self._displace(lane, gate, now_ms)
        obstacle = self.table.obstacle(lane, gate, lane.use_of(gate), now_ms)
        if obstacle is not None and obstacle.reason != named_limits.COST_TOO_HIGH:
            until_ms = obstacle.until_ms
            if gate.reserved and not self._offer_standbys(gate, now_ms):
                until_ms = min(until_ms or FOREVER_MS, now_ms + RECHECK_MS)
            if until_ms:
                gate.timer = self.timers.insert(until_ms, gate)
            return False
        self._leave_gate(lane)
        self._move(lane, gate, now_ms)
        return True

    def _offer_standbys(self, gate: Gate, now_ms: int) -> bool:
        """Offer the standbys of a full gate. Return False if a claim waits for a reserved head."""
        for lane in self._standbys.candidates(gate):
            yielding = self._standbys.yielding(lane, gate, now_ms)
            if yielding is None:
                return False
            if yielding:
                self._leave_gate(lane)
                self._standbys.add(lane, gate)
                lane.is_offered = True
                self._offer(lane)
                self._to_review[gate] = None  # another lane may be first in line now
        return True

    def _review_memory(self, source: Gate, now_ms: int) -> bool:
        if source not in self._lines.by_source:
            del self._full_limits[source.name]
            return False
        at_ms = max(self._state.limits.next_check_ms, now_ms + _MIN_TRIM_INTERVAL_MS)
        free = self.table.free_keys(source.name)
        source.timer = self.timers.insert(at_ms, source) if free <= 0 else None
        return self._wake(source, lambda _: free, now_ms)

    def _wake(self, source: Gate, capacity: Callable[[Execution], int], now_ms: int) -> bool:
        woken = self._lines.begin_turns(source, capacity)
        for lane in woken:
            self._leave_gate(lane)
            self._move(lane, None, now_ms)
        return bool(woken)

    def _end_turn(self, lane: Lane, waits_at: Gate | None) -> None:
        if (source := self._lines.end_turn(lane, waits_at)) is not None:
            self._to_review[source] = None

    def _move(self, lane: Lane, left: Gate | None, now_ms: int) -> None:
        """Offer a lane's head, or make the lane wait. It has just had its turn at `left`."""
        assert lane.head is not None
        if self._gathers(lane, now_ms):
            return
        if left is not None and lane.queue is not None and self._is_awaited(lane.head.execution):
            # Also if another gate stops it: it needs reservations.
            lane.queue.claimed.add(lane.needs)
        if not self._passes(lane, left, now_ms, ()):
            return
        lane.is_offered = True
        # A lane that has waited keeps its share until a claim comes. One for which no worker is
        # expected would only keep that share from others.
        if lane.queue is None or (left is not None and lane.is_expected):
            self._reserve(lane, lane.gates, lane.head.uses, now_ms)
            for _ in range(lane.batch_count - 1 if lane.reserved_shares else 0):
                for gate in lane.gates:
                    self._displace(lane, gate, now_ms)
                if not self.table.fits(lane, lane.head, now_ms):
                    break
                lane.reserved_shares += reserve(lane.gates, lane.head.uses)
        self._offer(lane)

    def _offer(self, lane: Lane) -> None:
        if lane.queue is not None:
            assert lane.head is not None
            lane.queue.offer(lane)
            self._offers[lane.head.execution] = lane

    def _gathers(self, lane: Lane, now_ms: int) -> bool:
        """Make a lane wait for more of its batch, unless that is ready."""
        batch = lane.batch
        if batch is None or batch.is_full(lane.size):
            return False
        batch.until_ms = lane.oldest_due_ms() + min(batch.wait_ms, self.max_batch_wait_ms)
        if batch.until_ms <= now_ms:
            return False
        self._withdraw_reservation(lane)
        self._wait(lane, batch.gate, aside=True)
        batch.gate.timer = self.timers.insert(batch.until_ms, batch.gate)
        return True

    def _passes(self, lane: Lane, left: Gate | None, now_ms: int, opened: Container[Gate]) -> bool:
        """Return whether a lane's head fits everywhere, in its turn. If not, make it wait.

        It passes the gates in `opened` in any case.
        """
        head = lane.head
        assert head is not None
        # The lane's own reservation must not count against it, but still proves its turn below.
        reserved = lane.reserved_shares
        self._withdraw_reservation(lane)
        if lane.key_gate is not None and not self._key_capacity(head.execution):
            self._wait(lane, lane.key_gate, aside=True)
            self._lines.add(lane, lane.key_gate)
            return False
        closed: Gate | None = None
        is_passing = True
        open_gates = []
        for place, gate in enumerate(lane.gates):
            obstacle = self.table.obstacle(lane, gate, head.uses[place], now_ms)
            reason = "" if obstacle is None else obstacle.reason
            if reason == named_limits.COST_TOO_HIGH:
                self._put_aside(lane, head, gate, now_ms)
                return False
            if not reason and gate.line and gate is not left and gate not in dict(reserved):
                reason = EARLIER_JOBS if gate.has_earlier(lane) else ""
            if gate in opened:
                continue
            if not reason:
                open_gates.append(gate)
                continue
            is_passing = is_passing and reason in _PASSING
            if closed is None or gate.lanes < closed.lanes:
                closed = gate
        if closed is None:
            return self._has_memory(lane, head)
        lane.moves += int(left is not None)
        # Without reservations, a job with two busy limits might never find both open. It reserves
        # only at gates with no more lanes than the closed one, so it keeps no shared limit from
        # other keys.
        if lane.moves >= _MOVES_BEFORE_RESERVATIONS and is_passing and lane.is_expected:
            kept = [gate for gate in open_gates if gate.lanes <= closed.lanes]
            self._reserve(lane, kept, [lane.use_of(gate) for gate in kept], now_ms)
        self._wait(lane, closed, aside=False)
        return False

    def _has_memory(self, lane: Lane, head: LaneEntry) -> bool:
        """Return whether the keys of a lane can be stored. If not, make it wait."""
        for place, gate in enumerate(lane.gates):
            if self.table.lacks_memory(head.uses[place]):
                gate.aside_above = -1  # so that any change of this key moves the lane too
                self._wait(lane, gate, aside=True)
                source = self._full_limits.setdefault(gate.name, Gate(gate.name, "", False))
                self._lines.add(lane, source)
                self._to_review[source] = None  # for its timer
                return False
        return True

    def _put_aside(self, lane: Lane, head: LaneEntry, gate: Gate, now_ms: int) -> None:
        """Let a head whose cost can never fit wait where it holds up no other execution."""
        if lane.queue is None or lane.has_one_cost:
            max_cost = self.table.max_cost(gate)
            gate.aside_above = -1 if gate.aside and gate.aside_above != max_cost else max_cost
            self._wait(lane, gate, aside=True)
        else:
            # Cheaper jobs may be behind this head, so it moves to a lane for its cost alone.
            self.remove(head.execution)
            self.add(head.execution, head.uses, now_ms, True, lane.key_gate is not None)

    def _wait(self, lane: Lane, gate: Gate, *, aside: bool) -> None:
        self._end_turn(lane, None if aside else gate)
        lane.gate = gate
        lane.stay = self.table.next_number()
        self.table.count_waiting(lane, lane.size)
        if lane.queue is not None:
            lane.queue.waiting_at(gate)[lane] = None
        if aside:
            gate.aside = gate.aside or {}
            gate.aside[lane] = None
        else:
            gate.enter(lane)
            if gate.reserved or gate.first() is lane:
                self._to_review[gate] = None  # for its standbys and its timer

    def _leave_gate(self, lane: Lane) -> None:
        if (gate := lane.gate) is not None:
            self.table.count_waiting(lane, -lane.size)
            if lane.queue is not None:
                del lane.queue.waiting_at(gate)[lane]
            lane.gate = None
            lane.stay = 0
            gate.forget(lane)
            self._lines.discard(lane)
            if gate.timer is not None and not gate.is_named:
                self.timers.cancel(gate.timer)
                gate.timer = None

    def _restart(self, lane: Lane) -> None:
        """Take a lane from wherever it is, and have it moved again."""
        if lane.gate is not None and lane.gate.line:
            self._to_review[lane.gate] = None
        self._leave_gate(lane)
        self._end_turn(lane, None)
        self._end_standby(lane)
        self._withdraw_reservation(lane)
        if lane.is_offered and lane.queue is not None and lane.head is not None:
            lane.queue.withdraw(lane)
            self._offers.pop(lane.head.execution, None)
            self._ready.discard(lane.head.execution)
        lane.is_offered = False
        if not self._to_move or self._to_move[-1] is not lane:
            self._to_move.append(lane)

    # Reservations.

    def _reserve(
        self, lane: Lane, gates: list[Gate], uses: Sequence[LimitUse], now_ms: int
    ) -> None:
        if gates:
            lane.reserved_shares = reserve(gates, uses)
            # Only these yield to other lanes. The `ACQUIRE` of a ticket may be in flight already.
            if lane.is_offered and lane.queue is not None:
                for gate in gates:
                    gate.note_reserved(lane)
            lasts_ms = RESERVATION_MS
            if lane.queue is not None and lane.queue.first_reserved is None:
                lane.queue.first_reserved = lane
                lasts_ms <<= min(lane.lapses, _MAX_DOUBLINGS)
            lane.lapse = self.timers.insert(now_ms + lasts_ms, lane)

    def _displace(self, lane: Lane, gate: Gate, now_ms: int) -> None:
        """Withdraw the reservations of lower priorities until a lane's head fits a gate.

        Their lanes stay offered, and keep their turns.
        """
        while True:
            last = gate.last_reserved()
            if last is None or last.precedence <= lane.precedence:
                return
            if self.table.obstacle(lane, gate, lane.use_of(gate), now_ms) is None:
                return
            self._withdraw_reservation(last)

    def _withdraw_reservation(self, lane: Lane) -> None:
        if lane.lapse is not None:
            self.timers.cancel(lane.lapse)
            if lane.queue is not None and lane.queue.first_reserved is lane:
                lane.queue.first_reserved = None
            shares = lane.reserved_shares
            lane.reserved_shares = []
            lane.lapse = None
            for gate, _ in shares:
                gate.forget_reserved(lane)
            self._free(shares)

    def _free(self, shares: list[tuple[Gate, int]]) -> None:
        for gate, cost in shares:
            gate.places -= 1
            gate.cost -= cost
            if gate.waiting:
                self._to_review[gate] = None
            self.table.drop_if_unused(gate)

    # Deleting lanes and gates.

    def _remove(self, entry: LaneEntry) -> None:
        lane = entry.lane
        queue = entry.lane.queue
        if entry.deadline is not None:
            self.timers.cancel(entry.deadline)
        if entry is lane.head:
            self._restart(lane)
            for gate in lane.gates:
                if gate.passed_over is lane:
                    gate.passed_over = None
        lane.remove(entry)
        self.table.count_waiting(lane, -1)
        if queue is None:
            remove_from(self.tickets, entry.execution, str(lane.kind))
        else:
            queue.remove(entry.order[1])
            if not queue.total:
                del self._queues[queue.name]
            if lane.size:
                return
            del self._lanes[lane.kind]
        self.table.drop_lane(lane)

    def close(self) -> None:
        """Break the reference cycles now, because the garbage collector rarely visits old ones."""
        for lane in self._lanes.values():
            lane.clear()
        for queue in self._queues.values():
            queue.offers.clear()
            queue.waiting.clear()
        self._lanes.clear()
        self._lines.clear()
        self._standbys.offered.clear()
        self.entries.clear()


def _name_lane(lane: Lane, key: str, uses: Uses) -> None:
    """Choose the key under which the heads of a new lane take turns in the ready queue.

    A lane without any key takes turns with the other keyless jobs, under the name of its limit or
    batch task. In due order with them, its backlog would hold up jobs that it has no part in.
    """
    for use in uses:
        key = key or use.key
    lane.is_keyless = not key
    if key:
        lane.key = key
    elif uses:
        lane.key = "limit " + uses[0].limit
    else:
        lane.key = "batch " + lane.needs[1]
