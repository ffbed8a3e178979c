"""Applies queue settings (pause, concurrency and rate limits) before claims are proposed.

The state machine enforces the same limits (`state.apply.queues`). Here, executions bound to claims
in flight already count as leased, so that the leader proposes nothing that would be refused.

A queue without capacity is rechecked only when one of its leases ends, a claim in flight fails, its
settings change, or its rate limit refills. At its rate limit, a queue still delivers resumptions.
The `gatekeeper` decides for concurrency keys and named limits. A queue has state here only while
it has settings, lanes, or due jobs with a concurrency key.
"""

# Compiled with mypyc.

from collections.abc import Callable, Iterable, Sequence
from typing import Final

from timeball.cluster.dispatch.claims.gatekeeper import Gatekeeper
from timeball.cluster.dispatch.claims.key_order import KeyOrder
from timeball.cluster.dispatch.claims.lanes import MAX_BATCH_BYTES, LaneEntry
from timeball.cluster.dispatch.claims.ready import MAX_CLAIM_BYTES, ReadyWork
from timeball.cluster.dispatch.claims.standbys import Standbys
from timeball.cluster.dispatch.claims.waiters import ClaimRequest
from timeball.cluster.dispatch.leases.tracker import HELD
from timeball.cluster.state.apply.limit_usage import uses_of
from timeball.cluster.state.apply.queues import is_resumption
from timeball.cluster.state.indexes.key_holders import KeyRight, key_right
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.batches import batch_size
from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.run_facts import limits_of
from timeball.cluster.state.model.sizes import delivery_bytes
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.named_limits import Uses
from timeball.cluster.state.schema.settings import PAUSED
from timeball.wheel import Timer, TimingWheel
from timeball.wheel.fair_queue import FairQueue

HELD_BACK_BY: Final = ("paused", "max_concurrency", "rate_limit", "max_concurrency_per_key")
"""The settings that can keep due executions from claims."""

_UNBOUNDED: Final = 1 << 40


class QueueLimiter:
    """The limits of one queue, counting the executions bound to claims in flight."""

    def __init__(self, state: StateMachine, queue: str) -> None:
        self._state = state
        self.queue = queue
        self.bound = 0
        self.bound_by_key: dict[str, int] = {}
        self._bound_resumptions: set[Execution] = set()
        self.held = False
        """True while nothing may start. Only resumptions are matched until something changes."""
        self.timer: Timer | None = None
        """Fires when the rate limit has capacity again."""

    def room(self, now_ms: int) -> int:
        """Return how many executions may be bound now, ignoring concurrency keys."""
        configured = self._state.configured.get(self.queue)
        room = self.room_for_resumptions()
        if configured is not None and configured.meter is not None:
            room = min(room, configured.meter.capacity(now_ms) - self._bound_starts())
        return max(room, 0)

    def room_for_resumptions(self) -> int:
        """Like `room`, without the rate limit."""
        if self._state.cluster_paused_ms:
            return 0
        configured = self._state.configured.get(self.queue)
        if configured is None:
            return _UNBOUNDED
        settings = configured.settings
        room = _UNBOUNDED
        if settings.state == PAUSED:
            return 0
        if settings.max_concurrency:
            room = settings.max_concurrency - self._leased() - self.bound
        return max(room, 0)

    def key_capacity(self, key: str, right: KeyRight) -> int:
        """How many executions with this right to a key may be bound now."""
        most = self._state.key_limit(self.queue) if key else 0
        if not most:
            return _UNBOUNDED
        counts = self._state.queues.get(self.queue)
        leased = 0 if counts is None else counts.leased_by_key.get(key, 0)
        free = self._state.durable.keys.capacity(self.queue, key, right, most, leased)
        return max(free - self.bound_by_key.get(key, 0), 0)

    @property
    def limits_keys(self) -> bool:
        return self._state.key_limit(self.queue) > 0

    def orders(self, job: Job) -> bool:
        """Return whether a job gets its concurrency key in strict order; see `key_order`."""
        return bool(job.options.hold_key) and self._state.key_limit(self.queue) == 1

    def refill_ms(self, now_ms: int) -> int | None:
        """Return when the rate limit has capacity again, or None if waiting would not help."""
        configured = self._state.configured.get(self.queue)
        if configured is None or configured.meter is None:
            return None
        wanted = self._bound_starts() + 1
        if configured.meter.capacity(now_ms) >= wanted:
            return None
        return configured.meter.available_at_ms(wanted)

    def reasons(self, now_ms: int) -> list[str]:
        """Return the settings that currently leave no capacity."""
        configured = self._state.configured.get(self.queue)
        if configured is None:
            return []
        settings = configured.settings
        found: list[str] = []
        if settings.state == PAUSED:
            found.append(HELD_BACK_BY[0])
        if settings.max_concurrency and settings.max_concurrency <= self._leased() + self.bound:
            found.append(HELD_BACK_BY[1])
        starts = self._bound_starts()
        if configured.meter is not None and configured.meter.capacity(now_ms) <= starts:
            found.append(HELD_BACK_BY[2])
        return found

    def bind(self, executions: Iterable[Execution]) -> None:
        """Count executions that are bound to a claim."""
        for execution in executions:
            self.bound += 1
            if is_resumption(execution):
                self._bound_resumptions.add(execution)
            key = execution.job.options.concurrency_key
            if key:
                add_count(self.bound_by_key, key, 1)

    def unbind(self, executions: Iterable[Execution]) -> None:
        """Stop counting executions as bound. The state counts those that it leased."""
        for execution in executions:
            self.bound -= 1
            self._bound_resumptions.discard(execution)
            key = execution.job.options.concurrency_key
            if key:
                add_count(self.bound_by_key, key, -1)

    def _bound_starts(self) -> int:
        # A resumption goes on with an attempt that the rate limit has already counted.
        return self.bound - len(self._bound_resumptions)

    def _leased(self) -> int:
        counts = self._state.queues.get(self.queue)
        # This leaves out the runs of scheduled workflows, and leases whose task only waits.
        return 0 if counts is None else counts.leased_to_workers


class QueueLimits:
    """The limiters of all queues that have settings, lanes, or due jobs with a concurrency key."""

    def __init__(
        self,
        state: StateMachine,
        ready: ReadyWork,
        *,
        step: int,
        now_ms: Callable[[], int],
        on_work_ready: Callable[[str], None],
        has_claim: Callable[[Execution], bool],
        has_unlike_workers: Callable[[str], bool],
        earlier: Callable[[int], None],
        wake: Callable[[], None],
    ) -> None:
        """`on_work_ready` is called with a queue that has capacity again. `earlier` requests a call
        of `advance` at a time on the due-time clock; `wake` requests one now. `has_claim` returns
        whether a waiting claim could take an execution, and `has_unlike_workers` whether the
        workers of a queue may differ in their tasks or tags.
        """
        self._state = state
        self._ready = ready
        self._step = step
        self._now_ms = now_ms
        self._on_work_ready = on_work_ready
        self._has_claim = has_claim
        self._earlier = earlier
        self._wake = wake
        self._limiters: dict[str, QueueLimiter] = {
            name: QueueLimiter(state, name) for name in state.configured
        }
        self._refills: TimingWheel[QueueLimiter] = TimingWheel(max(now_ms(), 0))
        self.gates = Gatekeeper(
            state,
            ready,
            key_capacity=self._key_capacity,
            is_awaited=self._is_awaited,
            standbys=Standbys(state, self._is_awaited, has_unlike_workers),
            now_ms=max(now_ms(), 0),
        )
        self.order = KeyOrder(self.gates.key_changed)
        self._index = state.applied_index
        """The latest entry whose changes of named limits are known."""

    def limiter(self, queue: str) -> QueueLimiter | None:
        """Return a queue's limiter, or None if nothing limits its due jobs."""
        return self._limiters.get(queue)

    def limiter_for(self, queue: str, upcoming: Sequence[Execution]) -> QueueLimiter | None:
        """Like `limiter`, for executions that are not due yet."""
        for execution in upcoming:
            if execution.job.options.concurrency_key:
                return self._require_limiter(queue)
        return self._limiters.get(queue)

    def _require_limiter(self, queue: str) -> QueueLimiter:
        limiter = self._limiters.get(queue)
        if limiter is None:
            limiter = self._limiters[queue] = QueueLimiter(self._state, queue)
        return limiter

    def has_settings(self, queue: str) -> bool:
        return queue in self._state.configured

    def push(self, executions: Sequence[Execution]) -> None:
        """Make due executions ready. Those with named limits or a batch go through lanes."""
        now_ms = 0
        plain = []
        for execution in executions:
            job = execution.job
            # Limits come from the options, from an `ACQUIRE` in the table, or from the definition
            # that a run of a schedule has kept.
            if job.options is not NO_OPTIONS or execution.table is not None or limits_of(execution):
                now_ms = now_ms or self._now_ms()
                if job.options.concurrency_key:
                    self._require_limiter(job.queue)
                    if job.options.hold_key:
                        self.order.add(execution)
                uses = uses_of(execution, now_ms, self._state.level)
                if uses or batch_size(execution) > 1:
                    self._require_limiter(job.queue)
                    self.gates.add(execution, uses, now_ms)
                    continue
            plain.append(execution)
        for queue in self._ready.push(plain):
            self._on_work_ready(queue)
        if len(plain) < len(executions):
            self._run(now_ms, len(executions) - len(plain))

    def discard(self, execution: Execution) -> bool:
        """Remove a due execution that no claim has taken. Return False if one has."""
        if self.gates.remove(execution):
            self._wake()
        elif not self._ready.discard(execution):
            return False
        self._drop_if_unused(execution.job.queue)
        return True

    def has_turn(self, execution: Execution, name: str, uses: Uses) -> bool:
        """Return whether a running lease may acquire now. If not, keep its place in line."""
        now_ms = self._now_ms()
        ticket = self.gates.ticket(execution, name, uses, now_ms)
        self._run(now_ms)
        return ticket.is_offered

    def behind_offers(self, queue: str) -> int:
        """Return how many more executions a claim may get than the ready queue shows."""
        lanes = self._ready.lanes.get(queue)
        return 0 if lanes is None else lanes.behind_offers

    def room(self, limiter: QueueLimiter, now_ms: int) -> int:
        """Return a queue's capacity, ignoring keys. At zero, hold it until that may change."""
        room = limiter.room(now_ms)
        if not room:
            self._mark_held(limiter, now_ms)
        return room

    def resumable(self, limiter: QueueLimiter) -> FairQueue[Execution] | None:
        """Return a queue's ready resumptions, if it has any and its limits allow one."""
        sets = self._ready.sets_of(limiter.queue, only_resumptions=True)
        return sets if sets and limiter.room_for_resumptions() else None

    def take(
        self,
        limiter: QueueLimiter,
        limit: int,
        looks: int,
        request: ClaimRequest,
        only_resumptions: bool,
        now_ms: int,
    ) -> tuple[list[Execution], int]:
        """Take up to `limit` executions for a claim, examining at most `looks`.

        Those that a key does not allow wait in their lanes. Also returns how many were examined.
        If the claim asks for it, a batch counts as one. A first batch may exceed `looks`.
        """
        queue = limiter.queue
        offered = request.offered
        tasks = request.tasks
        has_keys = queue in self._ready.keyed and limiter.limits_keys
        if not has_keys and queue not in self._ready.lanes:
            executions = self._ready.take(
                queue, limit, offered, tasks, MAX_CLAIM_BYTES, only_resumptions
            )
            limiter.bind(executions)
            return executions, len(executions)
        taken: list[Execution] = []
        looked = 0
        free_bytes = MAX_CLAIM_BYTES
        # One at a time: the next of a lane may rank above all that is ready, and a key whose job
        # must wait goes again.
        while len(taken) < limit and looked < looks and free_bytes > 0:
            most = self._room(limiter, only_resumptions, now_ms)
            work = self._ready.sets_of(queue, only_resumptions)
            if work is None or not most:
                break
            turn = work.begin_turn(offered, tasks)
            if turn is None:
                break
            execution = turn.item
            self._ready.note_taken(queue, [execution], only_resumptions)
            looked += 1
            entry = self.gates.entries.get(execution)
            count = 1 if entry is None else entry.lane.batch_count
            if request.batches and taken and count > 1 and looked + count - 1 > looks:
                assert entry is not None
                self._ready.push_head(entry.lane)  # for a claim that takes it whole
                break
            if self.gates.admit(execution, turn.position, now_ms):
                work.end_turn(turn)
                most = min(most, count, count if request.batches else limit - len(taken))
                limiter.bind((execution,))
                batch = [execution] if entry is None else self._batch(limiter, entry, most, now_ms)
                taken += batch
                looked += len(batch) - 1
                limit += len(batch) - 1 if request.batches else 0
                for one in batch:
                    free_bytes -= delivery_bytes(one)
            self._run(now_ms, 1, queue)
        return taken, looked

    def _room(self, limiter: QueueLimiter, only_resumptions: bool, now_ms: int) -> int:
        return limiter.room_for_resumptions() if only_resumptions else limiter.room(now_ms)

    def _batch(
        self, limiter: QueueLimiter, first: LaneEntry, most: int, now_ms: int
    ) -> list[Execution]:
        """Return an admitted execution, and bind those that follow it into its batch."""
        batch = [first.execution]
        size = first.bytes
        for _ in range(most - 1):
            entry = self.gates.follower(first.lane, now_ms) if size < MAX_BATCH_BYTES else None
            if entry is None:
                break
            if self.gates.bind(entry, now_ms):
                limiter.bind((entry.execution,))
                batch.append(entry.execution)
                size += entry.bytes
        return batch

    def ahead(
        self, limiter: QueueLimiter, executions: Sequence[Execution], now_ms: int
    ) -> list[Execution]:
        """Return the upcoming executions that the limits allow, in whole due times."""
        if self.gates.has_work:
            return []  # blocked executions go first
        room = limiter.room(now_ms)
        of_key: dict[str, int] = {}
        for at, execution in enumerate(executions):
            key = execution.job.options.concurrency_key
            of_key[key] = of_key.get(key, 0) + 1
            # An ordered key cannot be judged early: `KeyOrder` has only the executions that are
            # due.
            is_stopped = at == room or limiter.orders(execution.job)
            if is_stopped or of_key[key] > limiter.key_capacity(key, key_right(execution)):
                # One due time is leased ahead whole or not at all: only the ready queue knows
                # priorities, and this job may rank above the others.
                return [one for one in executions[:at] if one.due_ms < execution.due_ms]
        return list(executions)

    def unbind(self, limiter: QueueLimiter | None, executions: Sequence[Execution]) -> None:
        """Free the capacity that a claim in flight had reserved."""
        self.gates.unbind(executions)
        if limiter is not None:
            limiter.unbind(executions)
        if limiter is not None and self._limiters.get(limiter.queue) is limiter:
            self._recheck(limiter, executions)
            self._drop_if_unused(limiter.queue)
        if self.gates.has_work:
            self._run(self._now_ms())

    def applied(self, touched: Iterable[Execution | Job], queues: Iterable[str]) -> None:
        """Process the records, queue settings and named limits that a log entry changed."""
        for queue in queues:
            self._reconfigured(queue)
        gates = self.gates
        state = self._state
        # This is also called between entries, when `limits.changed` has been handled already.
        if gates.waiting and self._index != state.applied_index:
            self._index = state.applied_index
            for limit, key in state.limits.changed:
                gates.limit_changed(limit, key)
            gates.memory_changed()
        for queue, key in state.durable.keys.freed:  # a purge touches no execution
            gates.key_changed(queue, key)
        ended: dict[QueueLimiter, list[Execution]] = {}
        if self._limiters or gates.tickets:
            for record in touched:
                if type(record) is not Execution:
                    continue
                if record in gates.tickets:
                    gates.check_tickets(record)
                limiter = self._limiters.get(record.job.queue)
                # An idle lease only waits, and counts against no concurrency limit.
                if limiter is not None and (record.state not in HELD or record.is_idle):
                    ended.setdefault(limiter, []).append(record)
        for limiter, executions in ended.items():
            self._recheck(limiter, executions)
        if gates.has_work:
            self._run(self._now_ms())

    def cluster_resumed(self) -> None:
        """Release the queues that had no capacity while the cluster was paused."""
        self.applied((), list(self._limiters))

    def advance(self, now_ms: int) -> bool:
        """Release queues and keys that have capacity by now. Return True if more work remains."""
        for limiter in self._refills.advance(now_ms, self._step):
            limiter.timer = None
            self._release(limiter, now_ms)
        more = self.gates.expire(now_ms, self._step)
        self._run(now_ms)
        return more

    def next_due_ms(self) -> int | None:
        """When to call `advance` next."""
        refill_ms = self._refills.next_expiry()
        gate_ms = self.gates.timers.next_expiry()
        return gate_ms if refill_ms is None else min(refill_ms, gate_ms or refill_ms)

    def reasons(self, queue: str) -> list[str]:
        """Which settings of a queue keep due executions from claims."""
        limiter = self._limiters.get(queue)
        lanes = self._ready.lanes.get(queue)
        if limiter is None:
            return []
        found = limiter.reasons(self._now_ms()) if self._ready.unblocked_depth(queue) else []
        if lanes is not None and limiter.limits_keys and (lanes.for_keys or lanes.behind_offers):
            found.append(HELD_BACK_BY[3])
        return found

    def close(self) -> None:
        """Discard everything at the end of the term."""
        self.gates.close()
        self._limiters.clear()

    def _key_capacity(self, execution: Execution) -> int:
        job = execution.job
        limiter = self._limiters.get(job.queue)
        key = job.options.concurrency_key
        if limiter is not None and limiter.orders(job) and self.order.is_behind(execution):
            return 0
        return _UNBOUNDED if limiter is None else limiter.key_capacity(key, key_right(execution))

    def _is_awaited(self, execution: Execution) -> bool:
        limiter = self._limiters[execution.job.queue]
        return limiter.room(self._now_ms()) > 0 and self._has_claim(execution)

    def _run(self, now_ms: int, more_steps: int = 0, matching: str = "") -> None:
        """Move lanes for a bounded time. A claim is already taking from the queue `matching`."""
        if not self.gates.has_work:
            return
        for queue in self.gates.run(now_ms, self._step + more_steps):
            if queue != matching:
                self._on_work_ready(queue)
        if self.gates.has_work:
            self._wake()
        elif (due_ms := self.gates.timers.next_expiry()) is not None:
            self._earlier(due_ms)

    def _recheck(self, limiter: QueueLimiter, executions: Iterable[Execution]) -> None:
        """Recheck a queue after these executions stopped being leased or bound."""
        lanes = self._ready.lanes.get(limiter.queue)
        if lanes is not None and lanes.for_keys:
            for execution in executions:
                self.gates.key_changed(limiter.queue, execution.job.options.concurrency_key)
        if limiter.held:
            self._release(limiter, self._now_ms())

    def _reconfigured(self, queue: str) -> None:
        limiter = self._require_limiter(queue)
        self.gates.key_changed(queue, None)
        self._release(limiter, self._now_ms())
        self._drop_if_unused(queue)

    def _drop_if_unused(self, queue: str) -> None:
        limiter = self._limiters.get(queue)
        if limiter is None or limiter.bound or limiter.held or queue in self._state.configured:
            return
        if queue not in self._ready.lanes and queue not in self._ready.keyed:
            del self._limiters[queue]

    def _mark_held(self, limiter: QueueLimiter, now_ms: int) -> None:
        """Mark a queue as having no capacity, and set a timer if its rate limit will refill."""
        limiter.held = True
        if limiter.timer is not None:
            self._refills.cancel(limiter.timer)
            limiter.timer = None
        at_ms = limiter.refill_ms(now_ms)
        if at_ms is not None:
            limiter.timer = self._refills.insert(at_ms, limiter)
            self._earlier(at_ms)

    def _release(self, limiter: QueueLimiter, now_ms: int) -> None:
        """Resume matching a held queue if it has capacity now."""
        if not limiter.held:
            return
        if not limiter.room(now_ms):
            self._mark_held(limiter, now_ms)
            if self.resumable(limiter) is not None:
                self._on_work_ready(limiter.queue)
            return
        limiter.held = False
        if limiter.timer is not None:
            self._refills.cancel(limiter.timer)
            limiter.timer = None
        self._on_work_ready(limiter.queue)
