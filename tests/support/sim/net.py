"""The simulated network: places, the link conditions between them, and messages in flight.

A *place* is a node or a client, by name. Conditions apply to one direction between two places.
Consensus messages and HTTP streams share them, so a cut between two nodes stops both replication
and forwarding.

Consensus links behave like TCP connections. A dead process is noticed at once, and a vanished host
or path after a timeout. A new connection may be established while messages of the old one are in
flight. Loss, duplication and reordering within a connection are optional, and go beyond what TCP
does. Streams keep their order and drop everything sent into a cut, so the sender finds out only by
its own timeout.

Two nodes connect if one of them has the other's present address, in its members or in its file.

A link between nodes has limited bandwidth: a message waits for all those sent before it.
"""

import random
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import Any
from zlib import crc32

import msgspec

from support.sim.checks.transfers import TransferChecker
from support.sim.loop import Process, SimHandle, SimLoop
from timeball.cluster.raft.members import Members
from timeball.cluster.raft.transport.messages import Append, Message, SnapshotChunk

DELAY_S = 0.0003
VANISHED_AFTER_S = (1.0, 3.0)
"""Time until a dead connection is noticed: a node closes one after three silent seconds."""
REDIAL_S = (0.02, 0.4)
FRAME_BYTES = 20
PART_S = 0.05
"""How often the receiver of a long message sees that more of it has arrived."""
BACKLOG_S = 1.5
"""Data that arrives later than this is still queued, so more bandwidth would speed it up."""
_decoder = msgspec.msgpack.Decoder(Message)
_encode = msgspec.msgpack.Encoder().encode


class Conditions(msgspec.Struct):
    """The conditions of one direction between two places."""

    cuts: int = 0
    delay_s: float = DELAY_S
    jitter_s: float = 0.0002
    loss: float = 0.0
    repetition: float = 0.0
    reordering: float = 0.0
    bytes_per_s: float = float("inf")
    busy_until: float = 0.0
    """The time at which all queued data has been sent."""
    clear_at: float = 0.0
    """The latest in-order arrival time. No later in-order message arrives before it."""
    backlog: list[SimHandle] = []
    """The arrivals that were more than `BACKLOG_S` away when they were sent."""


def _fail(violation: str) -> None:
    raise AssertionError(violation)


class Network:
    """All places and the conditions between them."""

    def __init__(
        self, loop: SimLoop, rng: random.Random, violated: Callable[[str], None] = _fail
    ) -> None:
        self.loop = loop
        self.transfers = TransferChecker(violated)
        self._violated = violated
        self._leaders: dict[int, str] = {}
        """Who has sent entries in each term, including leaders that never commit one."""
        self.rng = rng
        self.snapshot_weight = 1
        """Each byte of a snapshot takes as long to send as this many, as if the state was large."""
        self.checksum = 0
        """A hash of all consensus messages and their times. Equal runs have equal hashes."""
        self.messages = 0
        self._conditions: dict[tuple[str, str], Conditions] = {}
        self._endpoints: dict[str, Endpoint] = {}
        self._epochs: dict[tuple[str, str], int] = {}
        """Per pair of nodes: counts connects and disconnects, so it is odd while connected."""

    def between(self, source: str, target: str) -> Conditions:
        link = source, target
        found = self._conditions.get(link)
        if found is None:
            found = self._conditions[link] = Conditions()
        return found

    def is_saturated(self) -> bool:
        """Whether more data is queued on a link than it can send in a heartbeat's time."""
        return any(link.busy_until > self.loop.time() + 0.1 for link in self._conditions.values())

    def cut(self, source: str, target: str) -> Callable[[], None]:
        """Block this direction, and return a function that unblocks it. Cuts nest."""
        conditions = self.between(source, target)
        conditions.cuts += 1
        self._doubt(source, target)

        def undo() -> None:
            conditions.cuts -= 1
            self._dial_soon(source, target)

        return undo

    def passes(self, source: str, target: str) -> bool:
        return not self.between(source, target).cuts

    def arrival(self, source: str, target: str, size: int = 0) -> float:
        """Return the in-order arrival time of a message sent now. Call it once per message."""
        conditions = self.between(source, target)
        begins = max(self.loop.time(), conditions.busy_until)
        conditions.busy_until = begins + size / conditions.bytes_per_s
        when = conditions.busy_until + conditions.delay_s
        when += self.rng.random() * conditions.jitter_s
        if conditions.loss and self.rng.random() < conditions.loss:
            when += 0.2  # a stream retransmits
        conditions.clear_at = max(when, conditions.clear_at)
        return conditions.clear_at

    def deliver(self, link: Conditions, owner: Process | None, when: float, *call: Any) -> None:
        """Schedule the arrival of something that was sent over a link."""
        handle = self.loop.call_at_for(owner, when, *call)
        if when > self.loop.time() + BACKLOG_S:
            link.backlog.append(handle)

    def set_bandwidth(self, link: Conditions, bytes_per_s: float) -> None:
        """Change a link's bandwidth. If it rises, the queued data arrives sooner, in order."""
        factor, link.bytes_per_s = min(1.0, link.bytes_per_s / bytes_per_s), bytes_per_s
        from_s = self.loop.time() + BACKLOG_S

        def sooner(when: float) -> float:
            return min(when, from_s + (when - from_s) * factor)

        link.busy_until, link.clear_at = sooner(link.busy_until), sooner(link.clear_at)
        queued, link.backlog = [one for one in link.backlog if one.when_s > from_s], []
        for one in queued:
            one.cancel()
            self.deliver(link, one.owner, sooner(one.when_s), one.callback, *one.args)

    # --- consensus: connections ----------------------------------------------------------------

    def join(self, endpoint: Endpoint) -> None:
        self._endpoints[endpoint.name] = endpoint
        self.dial_all(endpoint)

    def dial_all(self, endpoint: Endpoint) -> None:
        for other in self._endpoints:
            if other != endpoint.name:
                self._dial_soon(endpoint.name, other)

    def leave(self, endpoint: Endpoint, *, vanished: bool = False) -> None:
        """Disconnect a dead node. If its host `vanished` too, its peers are not notified."""
        if self._endpoints.get(endpoint.name) is not endpoint:
            return
        del self._endpoints[endpoint.name]
        for name in self._endpoints:
            pair = _pair(endpoint.name, name)
            if self._epochs.get(pair, 0) % 2:
                self._epochs[pair] += 1
                low, high = VANISHED_AFTER_S if vanished else (0.0005, 0.002)
                self._notify_later(name, endpoint.name, self.rng.uniform(low, high))

    def _notify_later(self, name: str, gone: str, delay_s: float) -> None:
        """Notify a node of a disconnect later, unless it has reconnected by then."""
        epoch = self._epochs[_pair(name, gone)]
        endpoint = self._endpoints[name]

        def tell() -> None:
            if endpoint.knows.pop(gone, None) is not None:
                endpoint.receiver.on_disconnected(gone)

        def still() -> None:
            if self._epochs[_pair(name, gone)] == epoch:
                tell()

        endpoint.process.call_at(self.loop.time() + delay_s, still)

    def break_link(self, one: str, other: str) -> None:
        """Break a connection. Both ends notice, and redial."""
        pair = _pair(one, other)
        if self._epochs.get(pair, 0) % 2:
            self._epochs[pair] += 1
            for name, gone in ((one, other), (other, one)):
                if name in self._endpoints:
                    self._notify_later(name, gone, 0.0)
            self._dial_soon(one, other)

    def _doubt(self, one: str, other: str) -> None:
        """Start the timeout that closes a connection whose path is cut."""
        pair = _pair(one, other)
        epoch = self._epochs.get(pair, 0)
        if epoch % 2:
            wait = self.rng.uniform(*VANISHED_AFTER_S)
            self.loop.call_at_for(None, self.loop.time() + wait, self._give_up, one, other, epoch)

    def _give_up(self, one: str, other: str, epoch: int) -> None:
        if self._epochs[_pair(one, other)] == epoch and not self._open(one, other):
            self.break_link(one, other)

    def _open(self, one: str, other: str) -> bool:
        return self.passes(one, other) and self.passes(other, one)

    def _dial_soon(self, one: str, other: str) -> None:
        wait = self.rng.uniform(*REDIAL_S)
        self.loop.call_at_for(None, self.loop.time() + wait, self._connect, one, other)

    def _connect(self, one: str, other: str) -> None:
        pair = _pair(one, other)
        ends = [self._endpoints.get(name) for name in pair]
        if None in ends or self._epochs.get(pair, 0) % 2 or not self._open(one, other):
            return
        if not (ends[0].reaches(ends[1]) or ends[1].reaches(ends[0])):
            return
        self._epochs[pair] = self._epochs.get(pair, 0) + 1
        for end, peer in zip(ends, reversed(pair), strict=True):
            assert end is not None
            end.process.call_at(self.loop.time(), end.connected, peer, self._epochs[pair])

    # --- consensus: messages -------------------------------------------------------------------

    def send(self, source: Endpoint, target: str, message: Any) -> None:
        epoch = self._epochs.get(_pair(source.name, target), 0)
        if source.knows.get(target) != epoch:
            return
        if type(message) is Append:
            leader = self._leaders.setdefault(message.term, source.name)
            if leader != source.name:
                self._violated(f"leaders: both {leader} and {source.name} lead {message.term}")
        raw = _encode(message)
        conditions, rng = self.between(source.name, target), self.rng
        self.transfers.sent(source.name, target, epoch, message)
        size = len(raw)
        if type(message) is SnapshotChunk:
            size += len(message.data) * (self.snapshot_weight - 1)
        arrivals = [self.arrival(source.name, target, size + FRAME_BYTES)]
        parts = int(size / conditions.bytes_per_s / PART_S)
        if conditions.repetition and rng.random() < conditions.repetition:
            arrivals.append(arrivals[0] + rng.uniform(0, 0.1))
        for when in arrivals:
            if conditions.loss and rng.random() < conditions.loss:
                continue
            if conditions.reordering and rng.random() < conditions.reordering:
                when += rng.choice((0.002, 0.02, 0.2, 1.5)) * rng.random()
            endpoint = self._endpoints.get(target)
            if endpoint is not None and not conditions.cuts:
                deliver = partial(self.deliver, conditions, endpoint.process)
                for part in range(parts, 0, -1):
                    deliver(when - part * PART_S, self._part, source.name, endpoint)
                deliver(when, self._arrive, source.name, endpoint, raw)

    def _reaches(self, source: str, endpoint: Endpoint) -> bool:
        return endpoint.alive and source in endpoint.knows and self.passes(source, endpoint.name)

    def _part(self, source: str, endpoint: Endpoint) -> None:
        if self._reaches(source, endpoint):
            endpoint.receiver.on_receiving(source)

    def _arrive(self, source: str, endpoint: Endpoint, raw: bytes) -> None:
        if self._reaches(source, endpoint):
            self.messages += 1
            self.checksum = crc32(b"%.6f" % self.loop.time(), crc32(raw, self.checksum))
            message = _decoder.decode(raw)
            self.transfers.arrived(source, endpoint.name, message)
            endpoint.receiver.on_message(source, message)


def _pair(one: str, other: str) -> tuple[str, str]:
    return (one, other) if one < other else (other, one)


class Endpoint:
    """The `Network` that is injected into one run of a node's process."""

    def __init__(
        self, network: Network, name: str, process: Process, file: Members | None = None
    ) -> None:
        """Without a `file`, it connects to every node."""
        self._network = network
        self._file = self._members = file
        self.name = name
        self.process = process
        self.alive = False
        self.receiver: Any = None
        self.knows: dict[str, int] = {}
        """The peers that this node considers connected, each with its connection number."""

    async def start(self, receiver: Any) -> None:
        self.receiver = receiver
        self.alive = True
        self._network.join(self)

    async def stop(self) -> None:
        self.die()

    def die(self, *, vanished: bool = False) -> None:
        self.alive = False
        self._network.leave(self, vanished=vanished)

    def connected(self, peer: str, epoch: int) -> None:
        if not self.alive:
            return
        if self.knows.pop(peer, None) is not None:
            self.receiver.on_disconnected(peer)
        self.knows[peer] = epoch
        self.receiver.on_connected(peer)

    def set_members(self, members: Members) -> None:
        self._members = members
        if self.alive:
            self.process.call_now(self._network.dial_all, self)

    def reaches(self, other: Endpoint) -> bool:
        """Whether this node dials the other's address, and is accepted, as in `TcpNetwork`."""
        if self._file is None:
            return True
        if other.name not in self._members:
            return False
        known = (self._members.get(other.name), self._file.get(other.name))
        listens = other._file.get(other.name).raft
        expected = self.name in other._members or other._members.removal(self.name) is not None
        return any(one and one.raft == listens for one in known) and (
            expected or self._members.index > 0
        )

    def send(self, peer: str, message: Any) -> bool:
        self.process.call_now(self._network.send, self, peer, message)
        return True


def split(names: list[str], left: int) -> list[tuple[str, str]]:
    """Return the pairs that a partition separates: the first `left` names from the rest."""
    return [(a, b) for a in names[:left] for b in names[left:]]


def ring(names: list[str]) -> list[tuple[str, str]]:
    """Neighbours in a circle."""
    return [*pairwise(names), (names[-1], names[0])]
