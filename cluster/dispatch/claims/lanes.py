"""Due executions that use limits, in lanes, and the gates at which lanes wait.

A *gate* is one key of a named limit, or one concurrency key of a queue. A *lane* has the executions
that pass the same gates and need the same of a worker, by priority and then by due time. Only its
head can be in the ready queue, so the work for a key does not depend on how many jobs wait for it.
`gatekeeper` moves the lanes.

The jobs that may share a batch have a lane too. Until it is full or its first job has waited for
long enough, it waits at a gate of its own. The claim that takes its head gets the next ones too.
"""

# Compiled with mypyc.

from __future__ import annotations

from heapq import heapify, heappop, heappush, heapreplace
from typing import Final, TypeAlias

from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.sizes import delivery_bytes
from timeball.cluster.state.schema.named_limits import LimitUse, Uses
from timeball.wheel import Timer
from timeball.wheel.fair_queue import NO_TURN

Needs: TypeAlias = tuple[tuple[str, ...], str]
"""The tags that a claim must offer, and the task that it must have."""
Order: TypeAlias = tuple[int, int, int]
"""The negated priority, the due time and the sequence number. Lower goes first."""
Rank: TypeAlias = tuple[int, int, int, int, int]
"""The order of a lane at a gate; see `Lane.rank`."""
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
        *("served_uses", "stale", "timer", "last_served", "waiting", "turn", "reserved"),
    )

    def __init__(self, name: str, key: str, is_named: bool, last_served: int) -> None:
        self.name = name
        """That of the limit if `is_named`, or else that of the queue."""
        self.key = key
        self.is_named = is_named
        self.last_served = last_served
        """Increases whenever a lane whose home this is has been served."""
        self.served_uses: Uses = ()
        """The uses that were served then. Only at their gates was that its turn."""
        self.turn = NO_TURN
        """The end of the ready queues' rounds at that time, where the next head joins them."""
        self.lanes = 0
        """How many lanes pass it."""
        self.places = self.cost = 0
        """What is reserved for lanes, or bound to claims in flight."""
        self.reserved: dict[Lane, int] | None = None
        """The lanes with a reservation here, the latest last, each with its `last_served` then."""
        self.line: list[tuple[Rank, int, Lane]] = []
        """A heap of the lanes that wait their turn, with the `Lane.stay` of each."""
        self.stale = 0
        self.aside: dict[Lane, None] | None = None
        """The lanes that wait without holding up those behind them."""
        self.aside_above = 0
        """The highest cost that fitted when a lane was last put aside for its cost, or -1."""
        self.waiting = 0
        """The executions of the lanes in `line` and `aside`."""
        self.timer: Timer | None = None

    def first(self) -> Lane | None:
        """Return the lane whose turn it is."""
        line = self.line
        while line:
            rank, stay, lane = line[0]
            if lane.stay != stay:
                heappop(line)
                self.stale -= 1
            elif self.has_served(lane.home, rank[2]):
                heapreplace(line, (lane.rank(), stay, lane))
            else:
                return lane
        return None

    def has_earlier(self, lane: Lane) -> bool:
        """Return whether a lane that waits here goes before this one."""
        return self.first() is not None and self.line[0][0] < lane.rank()

    def has_served(self, home: Gate, last_served: int) -> bool:
        """Return whether a home has had a turn here since its `last_served` was this number."""
        if home.last_served == last_served:
            return False
        return (self.name, self.key) in [(use.limit, use.key) for use in home.served_uses]

    def forget(self, lane: Lane) -> None:
        """Note that a lane has stopped waiting here, and so has changed its `stay`."""
        if self.aside is not None and lane in self.aside:
            del self.aside[lane]
            return
        self.stale += 1
        if self.stale == len(self.line) or self.stale > len(self.line) // 2 + _STALE_ALLOWED:
            self.line = [each for each in self.line if each[2].stay == each[1]]
            heapify(self.line)
            self.stale = 0


class Gathering:
    """What makes a lane's executions a batch, and the gate at which it waits for more of them."""

    __slots__ = ("bytes", "gate", "size", "until_ms", "wait_ms")

    def __init__(self, size: int, wait_ms: int) -> None:
        self.size = size
        self.wait_ms = wait_ms
        self.bytes = 0
        """Of all of the lane's entries."""
        self.gate = Gate("", "", False, 0)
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
        """Undo `add`."""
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
        """Return the earliest due time."""
        return self._due_times[0]


class Lane:
    """Executions that wait in one order. It waits at a gate, is offered, or is about to move."""

    __slots__ = (
        *(
            "_added",
            "_entries",
            "_heap",
            "batch",
            "gate",
            "gates",
            "has_one_cost",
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
        "stay",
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
        self.reserved_shares: list[tuple[Gate, int]] = []
        """The gates that keep a place for its head, each with a cost."""
        self.lapse: Timer | None = None
        self.moves = self.lapses = 0
        """How often it has moved between gates, or lost a reservation, since it was served."""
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

    def rank(self) -> Rank:
        """Return its place at a gate: by urgency, priority, `home.last_served` and due time."""
        assert self.head is not None
        priority, due_ms, sequence = self.head.order
        return 0 if self.is_urgent else 1, priority, self.home.last_served, due_ms, sequence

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
        self.head = self.gate = self.key_gate = None
        self.batch = None
        self._entries.clear()
        for gate in self.gates:
            gate.line, gate.aside = [], None
            gate.reserved = None
