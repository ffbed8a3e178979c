"""Due executions that use limits, in lanes, and the gates at which lanes wait.

A *gate* is one key of a named limit, or one concurrency key of a queue. A *lane* has the executions
that pass the same gates and need the same of a worker, by priority and then by due time. Only its
head can be in the ready queue, so the work for a key does not depend on how many jobs wait for it.
`gatekeeper` moves the lanes.

The jobs that may share a batch have a lane too. Until it is full or its first job has waited for
long enough, it waits at a gate of its own. The claim that takes its head gets the next ones too.
"""

# Compiled with mypyc.

from collections import OrderedDict
from collections.abc import Iterator
from heapq import heapify, heappop, heappush, heapreplace
from typing import Final

from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.sizes import delivery_bytes
from timeball.cluster.state.schema.named_limits import LimitUse, Uses
from timeball.wheel import Timer
from timeball.wheel.fair_queue import NO_TURN
from timeball.wheel.rotation import TurnPosition

type Needs = tuple[tuple[str, ...], str]
"""The tags that a claim must offer, and the task that it must have."""
type Order = tuple[int, int, int]
"""The negated priority, the due time and the sequence number. Lower goes first."""
type Precedence = tuple[int, int]
"""The urgency and the negated priority. Lower goes first, and equal ones take turns."""
type Rank = tuple[int, int, TurnPosition, int, int]
"""The order of a lane in a `LaneLine`; see `Lane.rank`."""
_STALE_ALLOWED: Final = 64
MAX_BATCH_BYTES: Final = 1024 * 1024
"""A batch gets no further job once its payloads have reached this size."""


class LaneEntry:
    """One execution in a lane."""

    __slots__ = ("bytes", "deadline", "execution", "lane", "number", "order", "uses")

    def __init__(self, execution: Execution, lane: Lane, order: Order, uses: Uses) -> None:
        self.execution = execution
        self.lane = lane
        self.number = 0
        """Unique within its lane."""
        self.bytes = 0
        """What it adds to a batch."""
        self.order = order
        self.uses = uses
        """One for each of the lane's `gates`."""
        self.deadline: Timer | None = None
        """Fires when the execution stops waiting for an `ACQUIRE`, and so has other uses."""


class Gate:
    """One key, with the lanes that wait for it and the shares that the state does not count yet."""

    __slots__ = (
        *("aside", "aside_above", "cost", "is_named", "key", "lanes", "line", "name", "places"),
        *("served_uses", "timer", "waiting", "turn", "reserved"),
        *("_groups", "is_shared", "passed_over", "queue"),
    )

    def __init__(self, name: str, key: str, is_named: bool) -> None:
        self.name = name
        """That of the limit if `is_named`, or else that of the queue."""
        self.key = key
        self.is_named = is_named
        self.turn = NO_TURN
        """For the home of lanes, its place in the round: at gates, and in the ready queue.

        It begins as that of its first job, and moves to the end whenever a lane has been served.
        """
        self.served_uses: Uses = ()
        """The uses that were served then. Only at their gates was that its turn."""
        self.lanes = 0
        """How many lanes pass it."""
        self.queue = ""
        self.is_shared = False
        """The queue of its first lane, and whether it has had lanes of another."""
        self.passed_over: Lane | None = None
        """The first of the lanes whose head a claim had to leave here; see `standbys`."""
        self.places = self.cost = 0
        """What is reserved for lanes, or bound to claims in flight."""
        self.reserved: dict[Precedence, OrderedDict[Lane, TurnPosition]] | None = None
        """The lanes of queues that are offered with a reservation here, each with its turn then.

        The latest of each precedence is last, and no precedence is without a lane.
        """
        self.line: LaneLine | None = None
        """The lanes that wait their turn; None if there are none."""
        self._groups: dict[QueueLanes, dict[Needs, LaneLine]] | None = None
        self.aside: dict[Lane, None] | None = None
        """The lanes that wait without holding up those behind them."""
        self.aside_above = 0
        """The highest cost that fitted when a lane was last put aside for its cost, or -1."""
        self.waiting = 0
        """The executions of the lanes in `line` and `aside`."""
        self.timer: Timer | None = None

    def first(self) -> Lane | None:
        """Return the lane whose turn it is."""
        return None if self.line is None else self.line.first(self)

    def has_earlier(self, lane: Lane) -> bool:
        """Return whether a lane that waits here goes before this one."""
        first = self.first()
        return first is not None and first.rank(self) < lane.rank(self)

    def note_reserved(self, lane: Lane) -> None:
        """Add a lane to `reserved`. Its head must not change until `forget_reserved`."""
        self.reserved = self.reserved or {}
        self.reserved.setdefault(lane.precedence, OrderedDict())[lane] = lane.turn_at(self)

    def forget_reserved(self, lane: Lane) -> None:
        if self.reserved and lane in self.reserved.get(lane.precedence, ()):
            del self.reserved[lane.precedence][lane]
            if not self.reserved[lane.precedence]:
                del self.reserved[lane.precedence]

    def reserved_turn(self, lane: Lane) -> TurnPosition | None:
        """Return the turn that `reserved` has for a lane, if any."""
        lanes = self.reserved.get(lane.precedence) if self.reserved else None
        return None if lanes is None else lanes.get(lane)

    def last_reserved(self) -> Lane | None:
        """Return the lane that yields its reservation first: the latest of the lowest priority."""
        if not self.reserved:
            return None
        return next(reversed(self.reserved[max(self.reserved)]))

    def latest_reserved(self) -> Iterator[Lane]:
        """Yield `last_reserved`, and the lanes before it."""
        reserved = self.reserved or {}
        for precedence in sorted(reserved, reverse=True):
            yield from reversed(reserved[precedence])

    def groups(self) -> dict[QueueLanes, dict[Needs, LaneLine]]:
        """Return `line` without its tickets, by queue and needs. Few gates ever need this index."""
        if self._groups is None:
            self._groups = {}
            for lane in [] if self.line is None else self.line.lanes():
                self._join_group(lane)
        return self._groups

    def _join_group(self, lane: Lane) -> None:
        if self._groups is not None and lane.queue is not None:
            lines = self._groups.setdefault(lane.queue, {})
            if lane.needs not in lines:
                lines[lane.needs] = LaneLine(takes_turns=True)
            lines[lane.needs].add(lane, self)

    def _leave_group(self, lane: Lane) -> None:
        if self._groups is not None and lane.queue is not None:
            lines = self._groups[lane.queue]
            lines[lane.needs].remove(lane, self)
            if not lines[lane.needs].size:
                del lines[lane.needs]
            if not lines:
                del self._groups[lane.queue]

    def pass_over(self, lane: Lane) -> None:
        """Note that a claim had to leave the head of a lane, which now waits here."""
        first = self.passed_over
        is_waiting = first is not None and (first.gate is self or bool(first.reserved_shares))
        if first is None or not is_waiting or lane.rank(self) < first.rank(self):
            self.passed_over = lane

    def enter(self, lane: Lane) -> None:
        """Put a lane in line that has just begun to wait here."""
        if self.line is None:
            self.line = LaneLine(takes_turns=True)
        self.line.add(lane, self)
        self._join_group(lane)

    def forget(self, lane: Lane) -> None:
        """Note that a lane has stopped waiting here, and so has changed its `stay`."""
        if self.aside is not None and lane in self.aside:
            del self.aside[lane]
            return
        assert self.line is not None
        self.line.remove(lane, self)
        self._leave_group(lane)
        if not self.line.size:
            self.line = None
            self._groups = None

    def clear(self) -> None:
        """Drop what refers to lanes."""
        self.line = None
        self._groups = None
        self.aside = None
        self.reserved = None
        self.passed_over = None


class LaneLine:
    """Waiting lanes in the order of their ranks. Each method gets the gate that they wait for.

    A turn changes the rank of all lanes of a home, which may be one for each of 500 tasks. So each
    home has its own heap, and only the first lane of that competes with the other homes. An item
    in a heap is stale if its lane has another `stay` by now.
    """

    __slots__ = ("_by_home", "_firsts", "_takes_turns", "size")

    def __init__(self, takes_turns: bool) -> None:
        """Without `takes_turns`, the lanes go in the order of their heads, whatever their homes."""
        self.size = 0
        self._takes_turns = takes_turns
        self._by_home: dict[Gate, list[tuple[bool, Order, int, Lane]]] = {}  # no top is stale
        self._firsts: list[tuple[Rank, int, Lane]] = []

    def add(self, lane: Lane, gate: Gate) -> None:
        """Add a lane that has just begun to wait."""
        assert lane.head is not None
        self.size += 1
        own = self._by_home.setdefault(self._home(lane, gate), [])
        # `stay` is unique, so the comparison never reaches the lanes, which have no order.
        heappush(own, (not lane.is_urgent, lane.head.order, lane.stay, lane))
        if own[0][3] is lane:
            self._compete(lane, gate)

    def remove(self, lane: Lane, gate: Gate) -> None:
        """Note that a lane has stopped waiting, and so has changed its `stay`."""
        self.size -= 1
        home = self._home(lane, gate)
        own = self._by_home[home]
        if own[0][3] is not lane:
            if len(own) > 2 * self.size + _STALE_ALLOWED:
                own[:] = [each for each in own if each[3].stay == each[2]]
                heapify(own)
            return
        while own and own[0][3].stay != own[0][2]:
            heappop(own)
        if own:
            self._compete(own[0][3], gate)
        else:
            del self._by_home[home]

    def first(self, gate: Gate) -> Lane:
        """Return the lane whose turn it is. There must be one."""
        while True:
            rank, stay, lane = self._firsts[0]
            if lane.stay != stay or self._by_home[self._home(lane, gate)][0][3] is not lane:
                heappop(self._firsts)
            elif rank[2] != lane.turn_at(gate):
                # Its home has been served since. That only makes it later, so it is fixed lazily.
                heapreplace(self._firsts, (lane.rank(gate), stay, lane))
            else:
                return lane

    def lanes(self) -> list[Lane]:
        """Return all lanes, in no order."""
        items = [item for own in self._by_home.values() for item in own]
        return [lane for _, _, stay, lane in items if lane.stay == stay]

    def _home(self, lane: Lane, gate: Gate) -> Gate:
        return lane.home if self._takes_turns else gate

    def _compete(self, lane: Lane, gate: Gate) -> None:
        heappush(self._firsts, (lane.rank(gate), lane.stay, lane))
        if len(self._firsts) > 2 * len(self._by_home) + _STALE_ALLOWED:
            firsts = [own[0][3] for own in self._by_home.values()]
            self._firsts = sorted([(one.rank(gate), one.stay, one) for one in firsts])


class Gathering:
    """What makes a lane's executions a batch, and the gate at which it waits for more of them."""

    __slots__ = ("bytes", "gate", "size", "until_ms", "wait_ms")

    def __init__(self, size: int, wait_ms: int) -> None:
        self.size = size
        self.wait_ms = wait_ms
        self.bytes = 0
        """Of all of the lane's entries."""
        self.gate = Gate("", "", False)
        self.until_ms = 0
        """When the present wait at `gate` ends."""

    def is_full(self, count: int) -> bool:
        """Return whether a lane with this many entries has a whole batch."""
        return count >= self.size or self.bytes >= MAX_BATCH_BYTES


class QueueLanes:
    """The totals of one queue's lanes."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.total = 0
        self.offered = 0
        """The heads that are in the ready queue."""
        self.offers: dict[Needs, dict[Lane, None]] = {}
        """Their lanes."""
        self.waiting: dict[str, dict[Lane, None]] = {}
        """The lanes at gates, by named limit ("" for other gates), the longest wait first."""
        self.for_keys = self.for_limits = 0
        """The executions of the lanes that wait at a concurrency key, and at a named limit."""
        self.for_batches = 0
        """The executions of the lanes that wait for more."""
        self.claimed: set[Needs] = set()
        """The `Lane.needs` that claims have met lately, so that a worker can be expected."""
        self.first_reserved: Lane | None = None
        """The one lane whose reservation may last longer than usual."""
        self._counts: dict[int, int] = {}
        """The executions by due time."""
        self._due_times: list[int] = []
        """A heap of the keys of `_counts`, and of some that have been removed from it."""

    @property
    def behind_offers(self) -> int:
        """The executions that may follow the offered heads at once."""
        return self.total - self.offered - self.for_keys - self.for_limits - self.for_batches

    def offer(self, lane: Lane) -> None:
        """Count a lane whose head goes into the ready queue."""
        self.offered += 1
        self.offers.setdefault(lane.needs, {})[lane] = None

    def withdraw(self, lane: Lane) -> None:
        """Undo `offer`."""
        self.offered -= 1
        del self.offers[lane.needs][lane]
        if not self.offers[lane.needs]:
            del self.offers[lane.needs]

    def waiting_at(self, gate: Gate) -> dict[Lane, None]:
        """Return the part of `waiting` for the lanes at a gate."""
        return self.waiting.setdefault(gate.name if gate.is_named else "", {})

    def add(self, due_ms: int) -> None:
        """Count an execution."""
        count = self._counts.get(due_ms, 0)
        if not count:
            heappush(self._due_times, due_ms)
        self._counts[due_ms] = count + 1
        self.total += 1

    def remove(self, due_ms: int) -> None:
        self.total -= 1
        self._counts[due_ms] -= 1
        if self._counts[due_ms]:
            return
        del self._counts[due_ms]
        if len(self._due_times) > 2 * len(self._counts) + _STALE_ALLOWED:
            self._due_times = sorted(self._counts)
        while self._due_times and self._due_times[0] not in self._counts:
            heappop(self._due_times)

    def oldest_due_ms(self) -> int:
        return self._due_times[0]


class Lane:
    """Executions that wait in one order. It waits at a gate, is offered, or is about to move."""

    __slots__ = (
        *(
            "_added",
            "_entries",
            "_heap",
            "_turns",
            "batch",
            "gate",
            "gates",
            "has_one_cost",
            "has_partition",
            "head",
            "home",
            "is_keyless",
            "is_offered",
            "is_urgent",
        ),
        *(
            "key",
            "key_gate",
            "kind",
            "lapse",
            "lapses",
            "moves",
            "needs",
            "reserved_shares",
            "queue",
            "size",
        ),
        *("standby_at", "stay"),
    )

    def __init__(
        self, kind: object, needs: Needs, queue: QueueLanes | None, gates: list[Gate], home: Gate
    ) -> None:
        self.kind = kind
        self.needs = needs
        self.queue = queue
        """None for a *ticket*: the lane of a running lease that waits for an `ACQUIRE`."""
        self.gates = gates
        """Those of its named limits."""
        self.key_gate: Gate | None = None
        self.batch: Gathering | None = None
        self.home = home
        """The gate of its partition key, or else its most specific one. Lanes of one home go in due
        order, and homes take turns.
        """
        self.has_partition = False
        self.key = ""
        self.is_keyless = True
        """Under what its head is filed in the ready queue; see `FairQueue.push`."""
        self.head: LaneEntry | None = None
        self.size = 0
        self.is_urgent = False
        """Others wait for it to finish, so it goes before them."""
        self.has_one_cost = False
        """It was made for a cost that was too high, and has no others."""
        self.is_offered = False
        self.gate: Gate | None = None
        """Where it waits."""
        self.stay = 0
        """Identifies its wait at `gate`."""
        self.standby_at: Gate | None = None
        """The gate that it has left as a standby, while it is offered."""
        self.reserved_shares: list[tuple[Gate, int]] = []
        """The gates that keep a place for its head, each with a cost."""
        self.lapse: Timer | None = None
        self.moves = self.lapses = 0
        """How often it has moved between gates, or lost a reservation, since it was served."""
        self._turns: list[TurnPosition] = []
        """For each of `gates`, the `home.turn` after the latest job that used it."""
        self._added = 0
        self._heap: list[tuple[Order, int]] = []
        """The entries behind the head. Those that are not in `_entries` have been removed."""
        self._entries: dict[int, LaneEntry] = {}

    @property
    def batch_count(self) -> int:
        """The most executions that go with its head, including that."""
        return 1 if self.batch is None else min(self.size, self.batch.size)

    @property
    def is_expected(self) -> bool:
        """Whether a worker will probably take its head as soon as that is offered."""
        return self.queue is None or self.needs in self.queue.claimed

    @property
    def precedence(self) -> Precedence:
        """The part of its `rank` that goes before turns."""
        assert self.head is not None
        return 0 if self.is_urgent else 1, self.head.order[0]

    def rank(self, gate: Gate) -> Rank:
        """Return its place at a gate: by urgency, priority, turn and due time."""
        assert self.head is not None
        priority, due_ms, sequence = self.head.order
        return 0 if self.is_urgent else 1, priority, self.turn_at(gate), due_ms, sequence

    def turn_at(self, gate: Gate) -> TurnPosition:
        """Return the place of its home in the round at a gate.

        A customer's jobs that do not use a shared limit cost it no turn there.
        """
        if not gate.is_named:
            return self.home.turn
        self.note_turns()
        return self._turns[self.gates.index(gate)]

    def note_turns(self) -> None:
        """Note the latest job that its home was served."""
        home = self.home
        if not self._turns:
            self._turns = [home.turn] * len(self.gates)
        for use in home.served_uses:
            for place, gate in enumerate(self.gates):
                if gate.name == use.limit and gate.key == use.key:
                    self._turns[place] = home.turn

    def use_of(self, gate: Gate) -> LimitUse:
        """Return what its head needs of one of its `gates`."""
        assert self.head is not None
        return self.head.uses[self.gates.index(gate)]

    def oldest_due_ms(self) -> int:
        """Return the earliest due time of its entries, by looking at each."""
        assert self.head is not None
        return min([one.order[1] for one in [self.head, *self._entries.values()]])

    def add(self, entry: LaneEntry) -> None:
        """Add an entry. If that becomes the head, the lane must be neither offered nor waiting."""
        self.size += 1
        self._added += 1
        entry.number = self._added
        if self.batch is not None:
            entry.bytes = delivery_bytes(entry.execution)
            self.batch.bytes += entry.bytes
        head = self.head
        if head is None or entry.order < head.order:
            self.head = entry
            if head is None:
                return
            entry = head
        self._entries[entry.number] = entry
        heappush(self._heap, (entry.order, entry.number))

    def remove(self, entry: LaneEntry) -> None:
        """Remove an entry. If that is the head, the lane must be neither offered nor waiting."""
        self.size -= 1
        if self.batch is not None:
            self.batch.bytes -= entry.bytes
        if entry is not self.head:
            del self._entries[entry.number]
            if len(self._heap) > 2 * self.size + _STALE_ALLOWED:
                self._heap = sorted([(one.order, number) for number, one in self._entries.items()])
            return
        self.head = None
        while self._heap and self.head is None:
            self.head = self._entries.pop(heappop(self._heap)[1], None)

    def clear(self) -> None:
        """Drop what refers back to it."""
        # The garbage collector rarely visits old cycles, so the end of a term breaks them.
        self.head = self.gate = self.key_gate = None
        self.batch = None
        self._entries.clear()
        for gate in self.gates:
            gate.clear()
