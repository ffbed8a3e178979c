"""Reads that wait until this node has applied enough of the log.

A read with a minimum index waits for that index. A strong read waits for everything that was
committed when it arrived: the node requests that index from the leader (see `read_index`) and
responds from its own state once it has applied that far. Concurrent reads share one request, and
one request is in flight at a time.

Every read succeeds or fails by its deadline. None is served from a state that may be too old.

Request numbers start at a random value after every restart, so a reply to the previous process is
ignored. A deposed leader fails its own reads at once, and other nodes retry with the next leader.
"""

import asyncio
from collections.abc import Iterable
from typing import Protocol

import msgspec

from timeball.cluster.raft.core.bootstrap import Membership
from timeball.cluster.raft.core.context import Leading, Networked
from timeball.cluster.raft.core.read_index import ReadIndex
from timeball.cluster.raft.errors import NotCaughtUp, NotConfirmed, TooManyReads
from timeball.cluster.raft.transport.messages import Message, ReadReply, ReadRequest

Waiter = asyncio.Future[None]


class _Read(msgspec.Struct, eq=False):
    """One read that waits."""

    waiter: Waiter
    index: int
    """The index that must be applied, as far as it is known."""
    confirmed: bool
    """Whether `index` is final."""
    timer: asyncio.TimerHandle | None = None


class _Leading(Leading, Protocol):
    read_index: ReadIndex


class Host(Networked, Protocol):
    """What waiting reads need from the engine."""

    membership: Membership

    @property
    def leadership(self) -> _Leading | None: ...


class ReadWaiters:
    """The waiting reads of one node."""

    def __init__(self, engine: Host, first_number: int) -> None:
        """Number the requests from `first_number`, which must differ after every restart.

        Otherwise a reply to the previous process could be mistaken for a current one.
        """
        self._engine = engine
        self._reads: dict[Waiter, _Read] = {}
        self._gathered: dict[Waiter, _Read] = {}
        """Strong reads that no request covers yet."""
        self._asked: dict[Waiter, _Read] = {}
        """Strong reads covered by the request in flight."""
        self._number = first_number
        """The number of the latest request."""
        self._asked_at = float("-inf")
        self._scheduled = False
        self._lowest = float("inf")
        """A lower bound on the index that any confirmed read needs."""

    @property
    def waiting(self) -> int:
        return len(self._reads)

    def wait(self, index: int, strong: bool) -> Waiter:
        """Return a future that completes when `index` is applied; see `Replica.read`."""
        engine = self._engine
        waiter: Waiter = engine.loop.create_future()
        read = _Read(waiter, index, confirmed=not strong)
        if engine.halted is not None:
            waiter.set_exception(_refusal(read, engine.applied_index))
        elif read.confirmed and index <= engine.applied_index:
            waiter.set_result(None)
        elif len(self._reads) >= engine.settings.max_waiting_reads:
            waiter.set_exception(TooManyReads(len(self._reads)))
        else:
            self._enter(read)
        return waiter

    def _enter(self, read: _Read) -> None:
        engine = self._engine
        self._reads[read.waiter] = read
        read.waiter.add_done_callback(self._leave)
        read.timer = engine.loop.call_later(
            engine.settings.read_deadline_s, lambda: self._refuse([read])
        )
        if read.confirmed:
            self._lowest = min(self._lowest, read.index)
        else:
            self._gathered[read.waiter] = read
            self._ask_soon()

    def _leave(self, waiter: Waiter) -> None:
        """Remove a read that has completed, failed or been cancelled."""
        read = self._reads.pop(waiter)
        if read.timer is not None:
            read.timer.cancel()
        if self._asked.pop(waiter, None) is None:
            self._gathered.pop(waiter, None)
        # If all reads of the request in flight have left, those gathered behind it need not wait.
        self._ask_soon()

    # Requests.

    def _ask_soon(self) -> None:
        """Schedule one request for all reads of this loop iteration, unless one is in flight."""
        if self._gathered and not self._asked and not self._scheduled:
            self._scheduled = True
            self._engine.loop.call_soon(self._ask)

    def _ask(self) -> None:
        self._scheduled = False
        if self._engine.halted is not None or not self._gathered or self._asked:
            return
        self._asked = self._gathered
        self._gathered = {}
        self._number += 1
        with self._engine.guard():
            self._send()

    def _send(self) -> None:
        """Send the request to the current leader. Fail the reads if there is none."""
        engine = self._engine
        self._asked_at = engine.clock()
        if engine.leadership is not None:
            engine.leadership.read_index.join(engine.name, self._number)
        # A backup needs a strong read, and must be possible while the disk is nearly full.
        elif engine.space.low and engine.membership.may_lead and not engine.others:
            # The only member cannot lead. No other log can replace what it has stored.
            engine.commit(engine.storage.durable_index)
            self._on_answer(self._number, engine.commit_index)
        elif engine.leader is None:
            self.lost(engine.settings.no_space_error if engine.space.low else "no leader is known")
        else:
            engine.send(engine.leader, ReadRequest(engine.term, self._number))

    def tick(self, now: float) -> None:
        """Retry an unanswered request: it may have been lost, or the leader may have changed."""
        if self._asked and now - self._asked_at >= self._engine.settings.probe_retry_s:
            self._send()

    def lost(self, reason: str) -> None:
        """Fail all unconfirmed strong reads."""
        reads = [*self._asked.values(), *self._gathered.values()]
        self._asked = {}
        self._gathered = {}
        self._refuse(reads, reason)

    # Replies.

    def receive(self, peer: str, message: Message) -> bool:
        """Handle a read request or reply. Return False for any other message."""
        match message:
            case ReadRequest():
                leadership = self._engine.leadership
                if leadership is not None:  # else the requester retries with the new leader
                    leadership.read_index.join(peer, message.number)
            case ReadReply():
                self._on_answer(message.number, message.index)
            case _:
                return False
        return True

    def respond(self, member: str, number: int, index: int) -> None:
        """Give a member, possibly this node, the read index for its request `number`."""
        if member == self._engine.name:
            self._on_answer(number, index)
        else:
            self._engine.send(member, ReadReply(self._engine.term, number, index))

    def _on_answer(self, number: int, index: int) -> None:
        # The reply to an earlier request may lack writes that ended before these reads arrived.
        if number != self._number:
            return
        answered = self._asked
        self._asked = {}
        for read in answered.values():
            read.index = max(read.index, index)
            read.confirmed = True
            self._lowest = min(self._lowest, read.index)
        self.applied()
        self._ask_soon()

    # Completion.

    def applied(self) -> None:
        """Complete the reads whose index has now been applied."""
        applied = self._engine.applied_index
        if applied < self._lowest:
            return
        self._lowest = float("inf")
        for waiter, read in self._reads.items():
            # A finished read stays listed until `_leave` runs, in a later loop iteration.
            if not read.confirmed or waiter.done():
                continue
            if read.index <= applied:
                waiter.set_result(None)
            else:
                self._lowest = min(self._lowest, read.index)

    def end(self) -> None:
        """Fail all waiting reads, because the node is stopping or has halted."""
        self._refuse(list(self._reads.values()))

    def _refuse(self, reads: Iterable[_Read], reason: str = "") -> None:
        for read in reads:
            if not read.waiter.done():
                read.waiter.set_exception(_refusal(read, self._engine.applied_index, reason))


def _refusal(read: _Read, applied: int, reason: str = "") -> NotCaughtUp | NotConfirmed:
    if read.confirmed:
        return NotCaughtUp(read.index, applied)
    return NotConfirmed(reason or "no majority confirmed the leader in time")
