"""Group commit: batches many operations into one log entry and returns a result for each.

Each entry costs a sync and a round trip on every node, while one more operation in it costs almost
nothing. Every create, claim and report takes this way on the leader: `submit` queues it as a
*proposal*, `_flush` writes the entry, and `on_applied` gives the result to its *waiter*. An entry's
capacity is counted in *slots*: one for each item of an operation, such as a job or a lease.

An idle node writes an entry at the end of the loop iteration in which an operation arrived. Under
load, entries are spaced apart (see `pacing`) and few are in flight, so operations accumulate and
entries grow. *Sources* are polled at the moment an entry is assembled, so that they match waiting
claims to ready executions against the latest state.

Proposals wait in two queues: new work (create, put, trigger, backfill) and operations on work in
progress. Under load the second queue has priority, but a quarter of each entry is reserved for new
work. When an entry is full, work in progress and the sources may add to it, and new work may not.
This keeps the backlog in front of the log, where it is cheap, instead of in the state of
every node. Callers check `congested` before they submit new work, so a busy node rejects work that
it has not started and finishes what it has. Waiting time is measured up to the result, so a
saturated event loop or a slow disk counts as much as a long queue. `backpressure` predicts the
wait.

Every proposal ends with a result or a `ConsensusError`. Every error except OutcomeUnknown means
that the operation was not applied and never will be.
"""

# Compiled with mypyc.

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any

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
from timeball.cluster.raft.pacing import Pacing
from timeball.cluster.raft.proposal_queue import Proposal, ProposalQueue, WrittenEntry
from timeball.cluster.runtime.inline_future import reraise

type ResultFuture = asyncio.Future[object]
type Source = Callable[[int, int], Iterable[tuple[Any, int, Proposer]]]
type Encode = Callable[[int, Sequence[Any]], bytes]
type Objection = Callable[[Any], ConsensusError | None]

_NEW_SHARE = 0.25
_IN_PROGRESS_SHARE = 0.5
"""The shares of a contended entry for new work and for work in progress.

Sources get the remainder, and each of the three may use what the others leave.
"""

_FEW_OPERATIONS = 2
"""With at most this many proposals queued, the node counts as nearly idle; see `announce`."""

_MIN_RETRY_MS = 10
"""About one entry of a busy leader. An earlier retry would meet the same backlog."""

_FAULT_PAUSE_S = 0.05
_CLOCK_PAUSE_S = 0.005

_SWEEPS = 20
"""How many times per `deadline_s` the queues are checked for expired proposals."""


def _slots_for(weight: int) -> int:
    """Return the slots that an operation takes in an entry: one per item, and at least one."""
    # An item's number, such as a job id or a token, is `index * MAX_ENTRY_WEIGHT + position`.
    if not 0 <= weight <= MAX_ENTRY_WEIGHT:
        raise ValueError(f"an operation has 0 to {MAX_ENTRY_WEIGHT} items, not {weight}")
    return weight or 1


class GroupCommit(Observer):
    """Batches the operations of one node while it is the leader.

    These hold between calls:

    - A proposal without an outcome is in one of the two queues, or in one entry of `_in_flight`.
      All three are empty unless the node is `_leading`.
    - `_in_flight` has at most `max_in_flight` entries, in log order, so only its first can be
      applied next. `_in_flight_slots` is the sum of their `slots`.
    - While proposals are queued, `_flush_at` is set or `_in_flight` is full.
    - `_log_time_ms` never decreases, except in `forget_log_time`.

    Example, with `max_in_flight` 1: a is written as entry 7. Then b and c are queued, and no flush
    is scheduled. When 7 is applied, a gets its result, and b and c are written as entry 8. Had the
    leadership been lost instead, a would fail with OutcomeUnknown, and b and c with NotLeader.

    Args:
        encode: Builds an entry from a log time in milliseconds and a list of operations.
        wall_clock_ms: Returns the time in epoch milliseconds.
        last_log_time: Returns the log time of the last applied entry.
        clock: Returns monotonic time in seconds.
        objection: Returns the error for an operation that must not be proposed, or None.
        clock_settling: Returns True while the time is in doubt. No entry is written then.
        may_wait: Returns True for an operation that is not urgent.
        blocks_proposer: Returns True for one whose proposer sends no more until it has the result.
        announce: Receives the operations with one item that are submitted to a nearly idle node, so
            that a source can add to their entry what follows from them.
        proposer_failed: Receives an exception that a proposer raised when it got its outcome.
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
        may_wait: Callable[[Any], bool] = lambda _op: False,
        blocks_proposer: Callable[[Any], bool] = lambda _op: False,
        announce: Callable[[Any], None] = lambda _op: None,
        proposer_failed: Callable[[Exception], None] = reraise,
    ) -> None:
        settings.validate()
        self._replica = replica
        self._encode = encode
        self._wall_clock_ms = wall_clock_ms
        self._settings = settings
        self._last_log_time = last_log_time
        self._clock = clock
        # It refuses an operation above the cluster's feature level, and one whose entry would undo
        # a repair of log time. So the operations of sources must pass it too.
        self._objection = objection
        self._clock_settling = clock_settling
        self._may_wait = may_wait
        self._blocks_proposer = blocks_proposer
        self._announce = announce
        self._proposer_failed = proposer_failed
        self._sources: list[Source] = []
        self._new_work = ProposalQueue()
        self._in_progress_work = ProposalQueue()
        self._in_flight: deque[WrittenEntry] = deque()
        self._in_flight_slots = 0
        """Slots of new work in the entries in flight."""
        self._sizer = EntrySizer(settings)
        self._drain_rate = DrainRate(settings)
        self._pacing = Pacing(settings.spacing_s)
        self._share_exceeded = False
        """Whether either queue exceeded its share in the latest entry."""
        self._in_progress_exceeded_share = False
        """True if the in-progress queue exceeded its share the last time a queue was allowed to.

        The two queues take turns at this, so neither can starve the other.
        """
        self._log_time_ms = 0
        self._leading: int | None = None
        """The term in which this node leads."""
        self._woken = False
        """Whether a source may have operations, so that an entry is due even with empty queues."""
        self._flush_at: asyncio.Handle | None = None
        self._urgent = False
        """Whether a source, or an operation that may not wait, needs the next entry."""
        self._deadline_timer: asyncio.TimerHandle | None = None
        self.entries = 0
        self.operations = 0
        replica.add_observer(self)

    @property
    def pending(self) -> int:
        """The number of operations waiting for an entry."""
        return len(self._new_work) + len(self._in_progress_work)

    @property
    def load(self) -> float:
        """How full recent entries were, from 0 to 1. Callers use it to batch more under load."""
        return self._pacing.load

    @property
    def congested(self) -> bool:
        """Whether to reject new work: the wait is too long, or the queues are half full."""
        return self._excess_wait_s() > 0

    @property
    def retry_after_ms(self) -> int:
        """When the congestion may be over; 0 if there is none.

        Only the excess over `max_wait_s` has to drain. The estimate may come from a short stall,
        so no caller is asked to wait longer than that. Repeated refusals make a client back off.
        """
        excess_s = self._excess_wait_s()
        if excess_s <= 0:
            return 0
        return max(round(1_000 * min(excess_s, self._settings.max_wait_s)), _MIN_RETRY_MS)

    def _excess_wait_s(self) -> float:
        """Return by how much the measured or the predicted wait exceeds `max_wait_s`."""
        settings = self._settings
        # Half, because the rest must stay free for the claims and reports that end the congestion.
        if (
            2 * self.pending > settings.max_pending
            or 2 * self._pending_bytes > settings.max_pending_bytes
        ):
            return settings.max_wait_s
        now = self._clock()
        oldest = min(self._new_work.oldest, self._in_progress_work.oldest)
        if self._in_flight:
            oldest = min(oldest, self._in_flight[0].oldest)
        wait_s = now - (oldest - settings.deadline_s)  # a proposal records only its deadline
        waiting = self._new_work.slots + self._in_flight_slots
        if self._drain_rate.too_slow_for(waiting, now):
            wait_s = max(wait_s, self._drain_rate.wait_s(waiting))
        return wait_s - settings.max_wait_s

    @property
    def _pending_bytes(self) -> int:
        return self._new_work.bytes + self._in_progress_work.bytes

    def add_source(self, source: Source) -> None:
        """Call `source(log_time_ms, slots)` for operations whenever an entry is assembled.

        A source yields (operation, weight, waiter) and should do so lazily: everything yielded is
        proposed, and the rest stays with the source. An operation that exceeds `slots` waits for
        the next entry, where newer operations of the source may overtake it. One of weight 0 takes
        a slot, but does not lengthen the spacing.
        """
        self._sources.append(source)

    def wake(self) -> None:
        """Assemble an entry soon, because a source has operations."""
        self._woken = True
        self._hurry()
        self._schedule()

    def propose(
        self,
        op: object,
        *,
        weight: int = 1,
        size: int = 256,
        as_of_ms: int = 0,
        is_new_work: bool = False,
    ) -> ResultFuture:
        """Propose an operation and return a future for its result; see `submit`.

        Cancelling the future withdraws the operation unless it is already written.
        """
        waiter: ResultFuture = asyncio.get_running_loop().create_future()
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
        """Propose an operation. The waiter receives its result or a ConsensusError.

        Args:
            weight: The number of numbered items in the operation.
            size: Its estimated size in bytes, for the limit on waiting operations.
            as_of_ms: The time on which the operation is based. Its entry gets no earlier log time,
                even if the clock steps back meanwhile.
            is_new_work: Whether it yields to operations on work in progress.
            encoded: If given, it is queued and passed to `encode` in place of the operation.

        Raises:
            ValueError: No entry can hold `weight` items.
        """
        slots = _slots_for(weight)
        settings = self._settings
        if self._leading is None:
            waiter.set_exception(NotLeader(self._leader_elsewhere()))
            return
        error = self._objection(op)
        if error is not None:
            waiter.set_exception(error)
            return
        if (
            self.pending >= settings.max_pending
            or self._pending_bytes + size > settings.max_pending_bytes
        ):
            waiter.set_exception(Overloaded())
            return

        deadline = self._clock() + settings.deadline_s
        self._log_time_ms = max(self._log_time_ms, as_of_ms)
        queued = op if encoded is None else encoded
        proposal = Proposal(
            queued,
            slots=slots,
            size=size,
            waiter=waiter,
            deadline=deadline,
            is_new_work=is_new_work,
        )
        self._queue_of(is_new_work).join(proposal)
        self._watch_deadlines()
        if not (self._urgent or self._may_wait(op)):
            self._hurry()

        if weight == 1 and self.pending <= _FEW_OPERATIONS:
            # A source may now add an *early claim*, which leases the job in the entry that creates
            # it. That must not overtake new work which is in flight without one.
            would_overtake = False
            for written in self._in_flight:
                early_claims = 1 if written.proposals[-1].is_rider else 0  # sources come last
                if written.slots > early_claims:
                    would_overtake = True
            if not would_overtake:
                self._announce(op)

        # An entry waits only while more is likely to come. If pacing no longer expects more, the
        # flush is scheduled again, for an earlier time.
        if is_new_work:
            if self._pacing.new_work_arrived(self._new_work.slots, self._in_flight_slots):
                self._cancel_flush()
        elif not self._in_flight and self._blocks_proposer(op) and self._pacing.proposer_blocked():
            self._cancel_flush()
        self._schedule()

    def forget_log_time(self) -> None:
        """Take log time from the state again, where it may have been rewound."""
        self._log_time_ms = 0

    def _queue_of(self, is_new_work: bool) -> ProposalQueue:
        return self._new_work if is_new_work else self._in_progress_work

    def _leader_elsewhere(self) -> str | None:
        # The error tells the client where to retry, so a node that refuses must not name itself.
        return None if self._replica.role == "leader" else self._replica.leader

    # When to write.

    def _hurry(self) -> None:
        """Make the next entry urgent, so that it keeps only the normal spacing."""
        if not self._urgent:
            self._urgent = True
            self._cancel_flush()

    def _cancel_flush(self) -> None:
        if self._flush_at is not None:
            self._flush_at.cancel()
            self._flush_at = None

    def _schedule(self) -> None:
        """Schedule the next entry as early as spacing and the in-flight limit allow."""
        if self._flush_at is not None or self._leading is None:
            return
        if not (self.pending or self._woken):
            return
        if len(self._in_flight) >= self._settings.max_in_flight:
            return  # `on_applied` schedules again
        loop = asyncio.get_running_loop()
        wait = self._pacing.next_entry_at(urgent=self._urgent) - self._clock()
        if wait <= 0:
            # Not at once: the other requests of this loop iteration should share the entry.
            self._flush_at = loop.call_soon(self._flush)
        else:
            self._flush_at = loop.call_later(wait, self._flush)

    def _flush(self) -> None:
        self._flush_at = None
        if self._leading is None:
            return
        if self._clock_settling():
            # The wall clock has stepped. Log time follows it forward but not back, so wait for the
            # peers to confirm the step.
            self._pacing.pause(self._clock() + _CLOCK_PAUSE_S)
            self._schedule()
            return
        self._woken = False
        self._log_time_ms = max(self._log_time_ms, self._last_log_time(), self._wall_clock_ms())
        waiting = self._new_work.slots
        try:
            proposals = self._take_large() or self._gather()
            if proposals:
                self._write(proposals, waiting)
        except BaseException:
            self._pacing.pause(self._clock() + _FAULT_PAUSE_S)  # do not spin on a persistent error
            raise
        finally:
            self._urgent = self._woken or self.pending > 0
            self._schedule()

    def _take_large(self) -> list[Proposal]:
        """Give the oldest operation an entry of its own, if it needs over half of one.

        It would otherwise wait for as long as there are claims or other work to share an entry.
        The following entry keeps to the shares.
        """
        queue = min(self._in_progress_work, self._new_work, key=lambda queue: queue.oldest)
        half = self._settings.max_entry_bytes // 2
        if self._share_exceeded or not queue.proposals or queue.proposals[0].size <= half:
            return []
        self._share_exceeded = True
        self._woken = True  # the sources were not polled for this entry
        return queue.take(0, 0, alone=True)[0]

    def _gather(self) -> list[Proposal]:
        """Collect the next entry's operations: work in progress, new work, then sources.

        That is their order in the entry, so an early claim follows the create of its job. But the
        sources are polled first, for all slots that the queues have not reserved, and the queues
        then get what is left. `extra` slots let the work in progress and the sources catch up under
        load.
        """
        slots = self._sizer.slots
        free_bytes = self._settings.max_entry_bytes
        in_progress_slots, new_slots, new_bytes = self._reserve(slots, free_bytes)
        extra = self._sizer.extra_slots
        slots += extra
        # Completions get up to half of the extra slots before the sources do.
        in_progress_slots = min(self._in_progress_work.slots, in_progress_slots + extra // 2)
        found: list[Proposal] = []
        if in_progress_slots + new_slots < slots and new_bytes < free_bytes:
            found = self._ask_sources(slots - in_progress_slots - new_slots)
        else:
            self._woken = True  # no room for the sources: poll them for the next entry
        slots -= sum(proposal.slots for proposal in found)
        # A proposal that is `alone` in the entry is taken whatever its size, or it would never fit.
        alone = not (found or new_slots)
        in_progress, free_bytes = self._in_progress_work.take(
            slots - new_slots, free_bytes - new_bytes, alone=alone
        )
        slots -= sum(proposal.slots for proposal in in_progress)
        # New work gets none of the extra slots, but keeps those that it has reserved.
        slots = max(slots - extra, min(slots, new_slots))
        new, _ = self._new_work.take(
            slots, free_bytes + new_bytes, alone=not (found or in_progress)
        )
        return in_progress + new + found

    def _reserve(self, slots: int, free_bytes: int) -> tuple[int, int, int]:
        """Return the slots reserved for work in progress and for new work, and new work's bytes.

        A queue's oldest proposal is written even if it exceeds the queue's share. The following
        entry then keeps to the shares, and the one after that lets the other queue exceed its own.
        """
        new_share = int(slots * _NEW_SHARE)
        in_progress_share = int(slots * _IN_PROGRESS_SHARE)
        bytes_share = int(free_bytes * _NEW_SHARE)
        whole = not self._share_exceeded  # whether a queue may exceed its share in this entry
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

    def _ask_sources(self, slots: int) -> list[Proposal]:
        """Poll the sources for operations that fill at most `slots`."""
        found: list[Proposal] = []
        deadline = self._clock() + self._settings.deadline_s
        try:
            for source in self._sources:
                for op, weight, waiter in source(self._log_time_ms, slots):
                    error = self._objection(op)
                    if error is not None:
                        waiter.set_exception(error)
                        continue
                    proposal = Proposal(
                        op,
                        slots=_slots_for(weight),
                        size=0,
                        waiter=waiter,
                        deadline=deadline,
                        is_new_work=False,
                    )
                    # A *rider* only follows from another operation, and so is no sign of load.
                    proposal.is_rider = weight == 0
                    if proposal.slots > slots:
                        self._in_progress_work.join(proposal)
                        self._woken = True  # it may have more: poll it for the next entry
                        break
                    slots -= proposal.slots
                    found.append(proposal)
        except BaseException:
            self._return_to_queue(found)  # their sources have given them up, and their waiters wait
            raise
        # The sources take turns at being first, so that a busy one cannot starve the others.
        self._sources = self._sources[1:] + self._sources[:1]
        return found

    def _return_to_queue(self, proposals: list[Proposal]) -> None:
        for proposal in reversed(proposals):
            self._queue_of(proposal.is_new_work).join(proposal, in_front=True)

    def _write(self, proposals: list[Proposal], waiting: int) -> None:
        """Write as many proposals as fit into one entry, and requeue the others at the front.

        `waiting` is the number of slots in the new-work queue before the proposals were taken.
        """
        entry = self._encoded(proposals)
        limit = self._settings.max_entry_bytes
        # The sizes were estimates, and a source gives none. Only a single operation may exceed
        # `limit`.
        while len(entry) > limit and len(proposals) > 1:
            half = len(proposals) // 2
            self._return_to_queue(proposals[half:])
            del proposals[half:]
            entry = self._encoded(proposals)
        if len(entry) > self._settings.max_operation_bytes:
            self._fail(proposals, EntryTooLarge(len(entry), self._settings.max_operation_bytes))
            return
        term = self._replica.term
        try:
            index = self._replica.append(entry)
        except (NotLeader, OutcomeUnknown) as error:
            self._fail(proposals, error)
            return
        except DiskFull as error:  # pause, so that sources are not polled in a busy loop
            self._pacing.pause(self._clock() + _FAULT_PAUSE_S)
            self._fail(proposals, error)
            return
        except BaseException:
            self._fail(proposals, OutcomeUnknown("the entry was not written in full"))
            raise
        for proposal in proposals:
            proposal.op = None  # free it while it is still in the CPU cache
        slots = max(0, waiting - self._new_work.slots)
        written = WrittenEntry(
            index, term, proposals=proposals, slots=slots, backlogged=len(self._new_work) > 0
        )
        self._in_flight.append(written)
        self._in_flight_slots += slots
        self._pacing.written(
            written.weight,
            self._sizer.slots,
            left_over=self.pending > 0,
            in_flight=self._in_flight_slots,
            now=self._clock(),
        )
        self.entries += 1
        self.operations += len(proposals)
        self._watch_deadlines()

    def _encoded(self, proposals: list[Proposal]) -> bytes:
        try:
            return self._encode(self._log_time_ms, [p.op for p in proposals])
        except Exception as error:
            self._fail(proposals, ConsensusError(f"nothing was proposed: {error}"))
            raise

    # Results.

    def on_applied(self, index: int, term: int, entry: bytes, applied: Applied) -> None:  # noqa: ARG002
        if not self._in_flight or self._in_flight[0].index != index:
            return  # not written here: another leader's entry, or one of Raft's own
        written = self._in_flight.popleft()
        self._measure(written)
        # Only another leader can replace an entry, and losing the leadership empties `_in_flight`.
        assert written.term == term, "another leader overwrote the log entry"
        results = applied.results
        assert len(results) == len(written.proposals), "one result for each operation"
        for proposal, result in zip(written.proposals, results, strict=True):
            if not proposal.waiter.done():  # it may have been cancelled, or passed its deadline
                try:
                    proposal.waiter.set_result(result)
                except Exception as error:  # noqa: BLE001 — a proposer is no part of consensus
                    self._proposer_failed(error)
        self._schedule()
        # Followers normally learn of a commit from the next entry. An idle leader has none coming.
        is_lone = written.weight == 1 and not self._in_flight
        if is_lone and not self._pacing.is_spacing(self._clock()):
            self._replica.announce_commit()  # a client may be waiting at a follower

    def _measure(self, written: WrittenEntry) -> None:
        self._in_flight_slots -= written.slots
        share = self._sizer.slots * _NEW_SHARE
        self._drain_rate.entry_applied(written.slots, written.backlogged, share, self._clock())
        self._sizer.entry_applied(written.weight, self._replica.apply_s)

    def on_leadership(self, term: int | None) -> None:
        self._leading = term
        self.forget_log_time()  # another leader may have repaired a log time that ran ahead
        self._pacing.load = 0.0
        if term is None:
            self._fail_all("the leadership was lost")

    def on_halt(self, reason: str) -> None:  # noqa: ARG002
        self._leading = None
        self._fail_all("the node has halted")

    def _fail_all(self, reason: str) -> None:
        """Fail every proposal. The next leader may still commit an entry that was written."""
        self._cancel_flush()
        for written in self._in_flight:
            self._fail(written.proposals, OutcomeUnknown(reason))
        self._in_flight.clear()
        self._in_flight_slots = 0
        # The queues are emptied without a commit, which must not be measured as draining.
        self._drain_rate.interrupt()
        for queue in (self._in_progress_work, self._new_work):
            self._fail(queue.proposals, NotLeader(self._leader_elsewhere()))
        self._in_progress_work = ProposalQueue()
        self._new_work = ProposalQueue()

    def _fail(self, proposals: Iterable[Proposal], error: ConsensusError) -> None:
        for proposal in proposals:
            if not proposal.waiter.done():
                try:
                    proposal.waiter.set_exception(error)
                except Exception as raised:  # noqa: BLE001 — a proposer is no part of consensus
                    self._proposer_failed(raised)

    def _watch_deadlines(self) -> None:
        """Keep one timer for all deadlines, which is cheaper than one for each proposal."""
        if self._deadline_timer is None and (self._in_flight or self.pending):
            loop = asyncio.get_running_loop()
            wait = self._settings.deadline_s / _SWEEPS
            self._deadline_timer = loop.call_later(wait, self._sweep)

    def _sweep(self) -> None:
        """Fail the proposals whose deadline has passed."""
        self._deadline_timer = None
        now = self._clock()
        for written in self._in_flight:
            # They stay in their entry, because results are matched to proposals by position.
            late = [p for p in written.proposals if p.deadline <= now]
            self._fail(late, OutcomeUnknown("the deadline passed before the write committed"))
        for queue in (self._in_progress_work, self._new_work):
            for _ in range(len(queue)):
                proposal = queue.leave()
                if proposal.deadline <= now:
                    self._fail([proposal], Expired())
                else:
                    queue.join(proposal)
        self._watch_deadlines()
