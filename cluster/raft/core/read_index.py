"""The leader's side of ReadIndex: confirming its leadership for strong reads.

See the Raft dissertation, §6.4; no clock is trusted. Everything committed before a read arrived is
at or below the leader's commit index, provided that:

- an entry of the leader's own term is committed. Until then it may not know everything that its
  predecessors committed.
- no other leader had been elected. This holds if a majority replies, in this term, to a message
  sent after the read arrived: a node that votes for another leader leaves this term for good.

Every append therefore carries the number of the latest *round*, and every reply echoes it. A reply
counts for rounds up to that number, so a late or duplicate reply cannot confirm a later round.

One round is in flight at a time, and reads that arrive meanwhile share the next. If a round's
messages are lost, the following heartbeats carry its number too.
"""

from collections.abc import Callable
from typing import Protocol

from timeball.cluster.raft.core.context import Networked


class Confirming(Protocol):
    """What the rounds need from the leadership."""

    announced: bool

    def beat_all(self) -> None: ...

    def majority(self, counts: Callable[[str], bool]) -> bool: ...


class ReadIndex:
    """The confirmation rounds of one leader term."""

    def __init__(
        self, engine: Networked, leadership: Confirming, respond: Callable[[str, int, int], None]
    ) -> None:
        """`respond` takes a member, the number of its request, and the read index."""
        self._respond = respond
        self._engine = engine
        self._leadership = leadership
        self.number = 1
        """The latest round."""
        self._heard: dict[str, int] = {}
        """The highest round that each peer has echoed."""
        self._waiting: dict[str, int] = {}
        """The members waiting for the next round, with their latest request numbers."""
        self._in_flight: dict[str, int] = {}
        self._index = 0

    def join(self, member: str, number: int) -> None:
        """Respond to a member's request after a round that starts no earlier than now."""
        # One number for each member is enough: a member has one request in flight, for all its
        # reads.
        if self._in_flight.get(member) != number:  # else a retry of a request in flight
            self._waiting[member] = number
            self.begin()

    def begin(self) -> None:
        """Start a round if requests are waiting, none is in flight, and the barrier is applied."""
        if self._in_flight or not self._waiting or not self._leadership.announced:
            return
        self._in_flight = self._waiting
        self._waiting = {}
        self.number += 1
        self._engine.stats.read_rounds += 1
        # Every read of this round has arrived by now, so a later index would only make it wait
        # longer.
        self._index = self._engine.commit_index
        self._leadership.beat_all()
        # An only voter is its own majority, and gets no reply that would end the round.
        self.conclude()

    def heard(self, peer: str, number: int) -> None:
        """Record that a peer echoed this round number in the leader's term."""
        assert number <= self.number, f"{peer} echoed a round that was never sent"
        if number > self._heard.get(peer, 0):
            self._heard[peer] = number
            self.conclude()

    def conclude(self) -> None:
        """Once a majority has confirmed the round, send the read index and start the next."""
        if not self._in_flight or not self._leadership.majority(self._has_answered):
            return
        answered = self._in_flight
        self._in_flight = {}
        for member, number in answered.items():
            self._respond(member, number, self._index)
        self.begin()

    def _has_answered(self, peer: str) -> bool:
        return self._heard.get(peer, 0) >= self.number
