"""Group commit: many operations, one entry of the log, one verdict for each.

An idle node writes an entry at the end of the turn in which an operation came. Under load entries
keep their distance and few are in flight, so what comes meanwhile gathers: the busier, the larger
the entries. After an entry of few items the distance is shorter, for there is little to gather, and
after a full one, for the next is full as well. Sources are asked at the very moment an entry is put
together, so that what they bind (waiting claims to ready work) is bound to the latest state.
A client that submits one job at a time gains nothing by the spacing, and does not wait for it.

New work stands in a queue of its own, and in a crowd goes after what brings work to its end, but
for a part of each entry that is kept for it: what has to wait does so outside, where it costs
nothing, and not half-done in the indexes of every node. Who brings it asks `congested` first. So a
busy node refuses the work that it has not begun, and is left with what it has. Waiting is measured
where it ends, at the verdict, so a saturated event loop or a disk that is slow counts as much as a
long queue. While more waits than one entry takes, the pace at which entries drain the queue tells
how long what comes now would have to wait: else a crowd would be let in before the first of it had
waited for long.

Every proposal ends: with its verdict, or with one of the errors of `errors`. Definite errors mean
that it was not and will not be applied; only OutcomeUnknown leaves that open.
"""

# Compiled with mypyc.

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeAlias

from timeball.cluster.raft.backpressure import DrainRate, EntrySizer
from timeball.cluster.raft.config import MAX_ENTRY_WEIGHT, CommitSettings
from timeball.cluster.raft.errors import (
    ConsensusError,
    DiskFull,
    EntryTooLarge,
    Expired,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
)
from timeball.cluster.raft.interface import Proposer, Replica
from timeball.cluster.raft.observer import Applied, Observer
from timeball.cluster.raft.proposal_queue import Proposal, ProposalQueue, WrittenEntry

Verdict: TypeAlias = "asyncio.Future[object]"
Source: TypeAlias = Callable[[int, int], Iterable[tuple[Any, int, Proposer]]]
Encode: TypeAlias = Callable[[int, Sequence[Any]], bytes]
Objection: TypeAlias = Callable[[Any], ConsensusError | None]

_NEW_SHARE = 0.25
_IN_PROGRESS_SHARE = 0.5
"""What new work, and what else waits, may take of an entry that is wanted by the other or by
sources: to these is left what remains, and to each what the others do not take."""

_FULL_SHARE = 0.75
"""An entry that takes more than this of its room counts as full: the next is likely to be, too."""
_MIN_SPACING_SHARE = 0.4
"""Of the spacing: what an entry keeps from one that held next to nothing, or was full."""
_BUSY_ITEMS = 30
"""From an entry of so many items, or more, the next one keeps the whole spacing."""

_LOAD_SHARE = 0.2
"""What the latest entry counts in the load."""

_FAULT_PAUSE_S = 0.05
_CLOCK_PAUSE_S = 0.005

_SWEEPS = 20
"""How often in the time of one deadline the queues are looked through."""


def _slots_for(weight: int) -> int:
    """What an operation takes of an entry; one without items has a place too."""
    if not 0 <= weight <= MAX_ENTRY_WEIGHT:
        raise ValueError(f"an operation has 0 to {MAX_ENTRY_WEIGHT} items, not {weight}")
    return weight or 1


class GroupCommit(Observer):
    """Gathers the operations of one node while it leads.

    `encode(log_time_ms, ops)` makes an entry, `wall_clock_ms` reads the wall clock, and
    `last_log_time` tells the log time of the last entry that the state has applied. `objection`
    tells why an operation must not be proposed, if it must not; by default nothing is refused.
    No entry is written while `clock_settling` says that the time is in doubt.
    """

    def __init__(
        self,
        replica: Replica,
        encode: Encode,
        wall_clock_ms: Callable[[], int],
        settings: CommitSettings,
        *,
        last_log_time: Callable[[], int],
        clock: Callable[[], float],
        objection: Objection = lambda _op: None,
        clock_settling: Callable[[], bool] = lambda: False,
    ) -> None:
        settings.validate()
        self._replica = replica
        self._encode = encode
        self._wall_clock_ms = wall_clock_ms
        self._settings = settings
        self._last_log_time = last_log_time
        self._clock = clock
        self._objection = objection
        self._clock_settling = clock_settling
        self._sources: list[Source] = []
        self._new_work = ProposalQueue()
        self._in_progress_work = ProposalQueue()
        self._in_flight: deque[WrittenEntry] = deque()
        self._in_flight_slots = 0
        """Slots of new work in the entries in flight."""
        self._sizer = EntrySizer(settings)
        self._drain_rate = DrainRate(settings)
        self._share_exceeded = False
        """Whether something in the latest entry took more than its share."""
        self._in_progress_exceeded_share = False
        """Whether that was, the last time that something could, none of the new work."""
        self._log_time_ms = 0
        self._leading: int | None = None
        self._woken = False
        self._flush_at: asyncio.Handle | None = None
        self._not_before = float("-inf")
        self._single_submit = False
        """Whether new work last came as a single item, and entries have been small since."""
        self._deadline_timer: asyncio.TimerHandle | None = None
        self.load = 0.0
        """How full the latest entries of this leadership were, from 0 to 1: for whoever can do more
        at a time on a busy node."""
        self.entries = 0
        self.operations = 0
        replica.add_observer(self)

    @property
    def pending(self) -> int:
        """Operations that wait for an entry."""
        return len(self._new_work) + len(self._in_progress_work)

    @property
    def congested(self) -> bool:
        """Whether new work should come later: the oldest operation has waited for too long, or
        half of the queue is taken."""
        settings = self._settings
        if (
            2 * self.pending > settings.max_pending
            or 2 * self._pending_bytes > settings.max_pending_bytes
        ):
            return True
        now = self._clock()
        waiting = self._new_work.slots + self._in_flight_slots
        if self._drain_rate.too_slow_for(waiting, now):
            return True
        oldest = min(self._new_work.oldest, self._in_progress_work.oldest)
        if self._in_flight:
            oldest = min(oldest, self._in_flight[0].oldest)
        return oldest - settings.deadline_s < now - settings.max_wait_s

    @property
    def _pending_bytes(self) -> int:
        return self._new_work.bytes + self._in_progress_work.bytes

    def add_source(self, source: Source) -> None:
        """Ask `source(log_time_ms, slots)` for operations whenever an entry is put together.

        It yields (operation, weight, who is told the verdict), and should do so lazily: what was
        yielded is proposed, what was not asked for stays with the source. What it yields beyond
        `slots` waits for the next entry, and may be overtaken by what it yields then.
        """
        self._sources.append(source)

    def wake(self) -> None:
        """A source has something: put an entry together soon."""
        self._woken = True
        self._schedule()

    def propose(
        self,
        op: object,
        *,
        weight: int = 1,
        size: int = 256,
        as_of_ms: int = 0,
        is_new_work: bool = False,
    ) -> Verdict:
        """Propose an operation; the future gives its verdict or raises a ConsensusError. What is
        cancelled before it is written will not be. For the rest see `submit`."""
        waiter: Verdict = asyncio.get_running_loop().create_future()
        self.submit(
            op, waiter, weight=weight, size=size, as_of_ms=as_of_ms, is_new_work=is_new_work
        )
        return waiter

    def submit(
        self,
        op: object,
        waiter: Proposer,
        *,
        weight: int = 1,
        size: int = 256,
        as_of_ms: int = 0,
        is_new_work: bool = False,
        encoded: object = None,
    ) -> None:
        """Propose an operation for somebody who is told its verdict, or a ConsensusError.

        `weight` is the number of numbered items in it; `size` a guess at its bytes, for the limit
        on what waits. `as_of_ms` is the present that the operation was decided by: its entry has no
        earlier log-time, though the clock be set back meanwhile. If it `is_new_work` new work, what
        brings work to its end goes first. `encoded`, if given, is kept instead of the operation
        and handed to `encode`. Raises ValueError when no entry could hold the weight.
        """
        slots = _slots_for(weight)
        settings = self._settings
        if self._leading is None:
            waiter.set_exception(NotLeader(self._leader_elsewhere()))
        elif (error := self._objection(op)) is not None:
            waiter.set_exception(error)
        elif (
            self.pending >= settings.max_pending
            or self._pending_bytes + size > settings.max_pending_bytes
        ):
            waiter.set_exception(Overloaded())
        else:
            deadline = self._clock() + settings.deadline_s
            self._log_time_ms = max(self._log_time_ms, as_of_ms)
            queued = op if encoded is None else encoded
            self._queue_of(is_new_work).join(
                Proposal(queued, slots, size, waiter, deadline, is_new_work)
            )
            self._watch_deadlines()
            if (
                is_new_work
                and self._single_submit
                and self._new_work.slots + self._in_flight_slots == 1
            ):
                self._skip_spacing()
            self._schedule()

    def forget_log_time(self) -> None:
        """Take log time from the state again, where it may have been set back."""
        self._log_time_ms = 0

    def _queue_of(self, is_new_work: bool) -> ProposalQueue:
        return self._new_work if is_new_work else self._in_progress_work

    def _leader_elsewhere(self) -> str | None:
        return None if self._replica.role == "leader" else self._replica.leader

    # When to write.

    def _skip_spacing(self) -> None:
        """Write the next entry at once: its submitter sends nothing more until it is answered."""
        self._single_submit = False
        self._not_before = float("-inf")
        if self._flush_at is not None:
            self._flush_at.cancel()
            self._flush_at = None

    def _schedule(self) -> None:
        """See that an entry is put together as soon as the rules allow."""
        if self._flush_at is not None or self._leading is None:
            return
        if not (self.pending or self._woken):
            return
        if len(self._in_flight) >= self._settings.max_in_flight:
            return  # the next commit asks again
        loop = asyncio.get_running_loop()
        wait = self._not_before - self._clock()
        if wait <= 0:
            self._flush_at = loop.call_soon(self._flush)
        else:
            self._flush_at = loop.call_later(wait, self._flush)

    def _flush(self) -> None:
        self._flush_at = None
        if self._leading is None:
            return
        if self._clock_settling():
            self._not_before = self._clock() + _CLOCK_PAUSE_S
            self._schedule()
            return
        self._woken = False
        self._log_time_ms = max(self._log_time_ms, self._last_log_time(), self._wall_clock_ms())
        waiting = self._new_work.slots
        try:
            proposals = self._gather()
            if proposals:
                self._write(proposals, waiting)
        except BaseException:
            self._not_before = self._clock() + _FAULT_PAUSE_S  # a lasting fault must not spin
            raise
        finally:
            self._schedule()

    def _gather(self) -> list[Proposal]:
        """The next entry's operations: what brings work to its end, new work, those of sources."""
        slots, free_bytes = self._sizer.slots, self._settings.max_entry_bytes
        in_progress_slots, new_slots, new_bytes = self._reserve(slots, free_bytes)
        found: list[Proposal] = []
        if in_progress_slots + new_slots < slots and new_bytes < free_bytes:
            found = self._ask_sources(slots - in_progress_slots - new_slots)
        else:
            self._woken = True
        slots -= sum(proposal.slots for proposal in found)
        alone = not (found or new_slots)
        in_progress, free_bytes = self._take(
            self._in_progress_work, slots - new_slots, free_bytes - new_bytes, alone=alone
        )
        slots -= sum(proposal.slots for proposal in in_progress)
        new, _ = self._take(
            self._new_work, slots, free_bytes + new_bytes, alone=not (found or in_progress)
        )
        return in_progress + new + found

    def _reserve(self, slots: int, free_bytes: int) -> tuple[int, int, int]:
        """What is kept of an entry's room for what brings work to its end and for new work, and of
        its bytes for new work.

        What has waited longest goes now, and be it alone; then the next entry is for all again,
        and the one behind it for the other queue.
        """
        new_share, in_progress_share = int(slots * _NEW_SHARE), int(slots * _IN_PROGRESS_SHARE)
        bytes_share = int(free_bytes * _NEW_SHARE)
        whole = not self._share_exceeded
        in_progress_first = not (self._in_progress_exceeded_share and self._new_work.proposals)
        in_progress_slots, _ = self._in_progress_work.reserved(
            in_progress_share, free_bytes, whole=whole and in_progress_first
        )
        in_progress_exceeds = in_progress_slots > in_progress_share
        new_whole = whole and not in_progress_exceeds
        new_slots, new_bytes = self._new_work.reserved(new_share, bytes_share, whole=new_whole)
        if in_progress_exceeds:
            new_slots = min(new_slots, max(slots - in_progress_slots, 0))
        else:
            in_progress_slots = min(in_progress_slots, max(slots - new_slots, 0))
        if not new_slots:
            new_bytes = 0
        if whole:
            self._in_progress_exceeded_share = in_progress_exceeds
        new_exceeds = new_slots > new_share or new_bytes > bytes_share
        self._share_exceeded = in_progress_exceeds or new_exceeds
        return in_progress_slots, new_slots, new_bytes

    def _take(
        self, queue: ProposalQueue, slots: int, free_bytes: int, *, alone: bool
    ) -> tuple[list[Proposal], int]:
        """What fits from the head of a queue, and the bytes that are to spare then; the first
        whatever it takes, if the entry is to hold nothing else (`alone`)."""
        chosen: list[Proposal] = []
        while queue.proposals:
            proposal = queue.proposals[0]
            if proposal.slots > slots and (chosen or not alone):
                break
            if proposal.size > free_bytes and (chosen or not alone):
                break  # to encode what cannot be written would only hold up the loop
            queue.leave()
            if proposal.waiter.done():
                continue  # its caller has gone away before anything was written
            slots -= proposal.slots
            free_bytes -= proposal.size
            chosen.append(proposal)
        return chosen, free_bytes

    def _ask_sources(self, slots: int) -> list[Proposal]:
        found: list[Proposal] = []
        deadline = self._clock() + self._settings.deadline_s
        try:
            for source in self._sources:
                for op, weight, waiter in source(self._log_time_ms, slots):
                    if (error := self._objection(op)) is not None:
                        waiter.set_exception(error)
                        continue
                    proposal = Proposal(op, _slots_for(weight), 0, waiter, deadline, False)
                    if proposal.slots > slots:
                        self._in_progress_work.join(proposal)
                        self._woken = True  # it may have more: ask again for the next entry
                        break
                    slots -= proposal.slots
                    found.append(proposal)
        except BaseException:
            self._return_to_queue(found)
            raise
        self._sources = self._sources[1:] + self._sources[:1]
        return found

    def _return_to_queue(self, proposals: list[Proposal]) -> None:
        for proposal in reversed(proposals):
            self._queue_of(proposal.is_new_work).join(proposal, in_front=True)

    def _write(self, proposals: list[Proposal], waiting: int) -> None:
        """Write as many of them as fit into one entry; the others wait in front.

        `waiting` is the room of the queue of new work before they were taken from it.
        """
        entry = self._encoded(proposals)
        limit = self._settings.max_entry_bytes
        while len(entry) > limit and len(proposals) > 1:
            half = len(proposals) // 2
            self._return_to_queue(proposals[half:])
            del proposals[half:]
            entry = self._encoded(proposals)
        if len(entry) > limit:
            self._fail(proposals, EntryTooLarge(len(entry), limit))
            return
        term = self._replica.term
        try:
            index = self._replica.append(entry)
        except (NotLeader, OutcomeUnknown) as error:
            self._fail(proposals, error)
            return
        except DiskFull as error:  # until another leads: sources must not be asked all the time
            self._not_before = self._clock() + _FAULT_PAUSE_S
            self._fail(proposals, error)
            return
        except BaseException:
            self._fail(proposals, OutcomeUnknown("the entry was not written in full"))
            raise
        for proposal in proposals:
            proposal.op = None  # freed while caches hold it
        slots = max(0, waiting - self._new_work.slots)
        written = WrittenEntry(index, term, proposals, slots, len(self._new_work) > 0)
        self._in_flight.append(written)
        self._in_flight_slots += slots
        self._not_before = self._clock() + self._spacing_s(written.weight)
        single = slots == 1 if slots else self._single_submit
        self._single_submit = single and written.weight < _BUSY_ITEMS
        self.load += (min(1.0, written.weight / self._sizer.slots) - self.load) * _LOAD_SHARE
        self.entries += 1
        self.operations += len(proposals)
        self._watch_deadlines()

    def _spacing_s(self, weight: int) -> float:
        """How far the next entry keeps from one of so many items."""
        full = bool(self.pending) or weight > _FULL_SHARE * self._sizer.slots
        busy = 0.0 if full else min(1.0, weight / _BUSY_ITEMS)
        return self._settings.spacing_s * (_MIN_SPACING_SHARE + (1 - _MIN_SPACING_SHARE) * busy)

    def _encoded(self, proposals: list[Proposal]) -> bytes:
        try:
            return self._encode(self._log_time_ms, [p.op for p in proposals])
        except Exception as error:
            self._fail(proposals, ConsensusError(f"nothing was proposed: {error}"))
            raise

    # How it ends.

    def on_applied(self, index: int, term: int, entry: bytes, applied: Applied) -> None:  # noqa: ARG002
        if not self._in_flight or self._in_flight[0].index != index:
            return
        written = self._in_flight.popleft()
        self._measure(written)
        assert written.term == term, "another leader's entry has taken the place of ours"
        verdicts = applied.verdicts
        assert len(verdicts) == len(written.proposals), "one verdict for each operation"
        for proposal, waiter in zip(written.proposals, verdicts, strict=True):
            if not proposal.waiter.done():
                proposal.waiter.set_result(waiter)
        self._schedule()

    def _measure(self, written: WrittenEntry) -> None:
        self._in_flight_slots -= written.slots
        share = self._sizer.slots * _NEW_SHARE
        self._drain_rate.entry_applied(written.slots, written.backlogged, share, self._clock())
        self._sizer.entry_applied(written.weight, self._replica.apply_s)

    def on_leadership(self, term: int | None) -> None:
        self._leading = term
        self.forget_log_time()
        self.load = 0.0
        if term is None:
            self._fail_all("the leadership was lost")

    def on_halt(self, reason: str) -> None:  # noqa: ARG002
        self._leading = None
        self._fail_all("the node has stopped itself")

    def _fail_all(self, reason: str) -> None:
        if self._flush_at is not None:
            self._flush_at.cancel()
            self._flush_at = None
        for written in self._in_flight:
            self._fail(written.proposals, OutcomeUnknown(reason))
        self._in_flight.clear()
        self._in_flight_slots = 0
        self._drain_rate.interrupt()
        for queue in (self._in_progress_work, self._new_work):
            self._fail(queue.proposals, NotLeader(self._leader_elsewhere()))
        self._in_progress_work, self._new_work = ProposalQueue(), ProposalQueue()

    def _fail(self, proposals: Iterable[Proposal], error: ConsensusError) -> None:
        for proposal in proposals:
            if not proposal.waiter.done():
                proposal.waiter.set_exception(error)

    def _watch_deadlines(self) -> None:
        if self._deadline_timer is None and (self._in_flight or self.pending):
            loop = asyncio.get_running_loop()
            wait = self._settings.deadline_s / _SWEEPS
            self._deadline_timer = loop.call_later(wait, self._sweep)

    def _sweep(self) -> None:
        """End what is overdue; a few sweeps in each deadline are exact enough."""
        self._deadline_timer = None
        now = self._clock()
        for written in self._in_flight:
            late = [p for p in written.proposals if p.deadline <= now]
            self._fail(late, OutcomeUnknown("the deadline passed before it was committed"))
        for queue in (self._in_progress_work, self._new_work):
            for _ in range(len(queue)):
                proposal = queue.leave()
                if proposal.deadline <= now:
                    self._fail([proposal], Expired())
                else:
                    queue.join(proposal)
        self._watch_deadlines()
