"""Applies queue settings (pause, concurrency and rate limits) before claims are proposed.

The state machine enforces the same limits (`state.apply.queues`). Here, executions bound to claims
in flight already count as leased, so that the leader proposes nothing that would be refused.

A queue without capacity is rechecked only when one of its leases ends, a claim in flight fails, its
settings change, or its rate limit refills. Executions whose key is at its limit move to
`key_blocked`. At its rate limit, a queue still delivers resumptions. Queues without settings have
no state here.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final

from timeball.cluster.dispatch.claims.ready import MAX_CLAIM_BYTES, ReadyWork
from timeball.cluster.dispatch.leases.tracker import HELD
from timeball.cluster.state.apply.queues import is_resumption
from timeball.cluster.state.indexes.key_holders import KeyRight, key_right
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.sizes import delivery_bytes
from timeball.cluster.state.schema.settings import PAUSED
from timeball.wheel import ReadySets, Tasks, Timer, TimingWheel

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
        configured = self._state.configured.get(self.queue)
        if configured is None:
            return _UNBOUNDED
        settings, room = configured.settings, _UNBOUNDED
        if settings.state == PAUSED:
            return 0
        if settings.max_concurrency:
            room = settings.max_concurrency - self._leased() - self.bound
        return max(room, 0)

    def key_capacity(self, key: str, right: KeyRight) -> int:
        """How many executions with this right to a key may be bound now."""
        configured = self._state.configured.get(self.queue)
        most = 0 if configured is None else configured.settings.max_concurrency_per_key
        if not most or not key:
            return _UNBOUNDED
        counts = self._state.queues.get(self.queue)
        leased = 0 if counts is None else counts.leased_by_key.get(key, 0)
        free = self._state.durable.keys.capacity(self.queue, key, right, most, leased)
        return max(free - self.bound_by_key.get(key, 0), 0)

    @property
    def limits_keys(self) -> bool:
        """Whether the queue has a per-key concurrency limit."""
        configured = self._state.configured.get(self.queue)
        return configured is not None and configured.settings.max_concurrency_per_key > 0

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
        return self.bound - len(self._bound_resumptions)

    def _leased(self) -> int:
        counts = self._state.queues.get(self.queue)
        return 0 if counts is None else counts.leased_to_workers


def _key_capacity(limiter: QueueLimiter | None, key: str, right: KeyRight) -> int:
    return _UNBOUNDED if limiter is None else limiter.key_capacity(key, right)


class QueueLimits:
    """The limiters of all queues that have settings."""

    def __init__(
        self,
        state: StateMachine,
        ready: ReadyWork,
        *,
        step: int,
        now_ms: Callable[[], int],
        on_work_ready: Callable[[str], None],
        earlier: Callable[[int], None],
        wake: Callable[[], None],
    ) -> None:
        """`on_work_ready` is called with a queue that has capacity again. `earlier` requests a call
        of `advance` at a time on the due-time clock; `wake` requests one now.
        """
        self._state = state
        self._ready = ready
        self._step = step
        self._now_ms = now_ms
        self._on_work_ready = on_work_ready
        self._earlier = earlier
        self._wake = wake
        self._limiters: dict[str, QueueLimiter] = {
            name: QueueLimiter(state, name) for name in state.configured
        }
        self._refills: TimingWheel[QueueLimiter] = TimingWheel(max(now_ms(), 0))
        self._keys_to_check: OrderedDict[tuple[str, str], None] = OrderedDict()
        """(queue, key) pairs whose blocked executions may be able to return."""
        self._unreviewed: OrderedDict[str, list[str]] = OrderedDict()
        """By queue, the keys still to check since its settings changed. The next one is last."""

    def limiter(self, queue: str) -> QueueLimiter | None:
        """Return a queue's limiter, or None if it has no settings."""
        return self._limiters.get(queue)

    def room(self, limiter: QueueLimiter, now_ms: int) -> int:
        """Return a queue's capacity, ignoring keys. At zero, hold it until that may change."""
        room = limiter.room(now_ms)
        if not room:
            self._hold(limiter, now_ms)
        return room

    def resumable(self, limiter: QueueLimiter) -> ReadySets[Execution] | None:
        """Return a queue's ready resumptions, if it has any and its limits allow one."""
        sets = self._ready.sets_of(limiter.queue, only_resumptions=True)
        return sets if sets and limiter.room_for_resumptions() else None

    def take(
        self,
        limiter: QueueLimiter,
        limit: int,
        looks: int,
        offered: frozenset[str],
        tasks: Tasks,
        only_resumptions: bool,
    ) -> tuple[list[Execution], int]:
        """Take up to `limit` executions for a claim, examining at most `looks`.

        Executions whose key is at its limit are blocked. Also returns how many were examined.
        """
        if not limiter.limits_keys:
            executions = self._ready.take(
                limiter.queue, limit, offered, tasks, MAX_CLAIM_BYTES, only_resumptions
            )
            limiter.bind(executions)
            return executions, len(executions)
        taken: list[Execution] = []
        looked, free_bytes = 0, MAX_CLAIM_BYTES
        while len(taken) < limit:
            step = min(limit - len(taken), looks - looked)
            found = self._ready.take(
                limiter.queue, step, offered, tasks, free_bytes, only_resumptions
            )
            if not found:
                break
            looked += len(found)
            for execution in found:
                if limiter.key_capacity(
                    execution.job.options.concurrency_key, key_right(execution)
                ):
                    limiter.bind((execution,))
                    taken.append(execution)
                    free_bytes -= delivery_bytes(execution)
                else:
                    self._ready.blocked.put(execution)
        return taken, looked

    def ahead(
        self, limiter: QueueLimiter, executions: Sequence[Execution], now_ms: int
    ) -> list[Execution]:
        """Return the upcoming executions that the limits allow, in whole due times."""
        if self._keys_to_check or self._unreviewed:
            return []  # blocked executions go first
        room = limiter.room(now_ms)
        of_key: dict[str, int] = {}
        for at, execution in enumerate(executions):
            key = execution.job.options.concurrency_key
            of_key[key] = of_key.get(key, 0) + 1
            if at == room or of_key[key] > limiter.key_capacity(key, key_right(execution)):
                return [one for one in executions[:at] if one.due_ms < execution.due_ms]
        return list(executions)

    def unbind(self, limiter: QueueLimiter, executions: Sequence[Execution]) -> None:
        """Free the capacity that a claim in flight had reserved."""
        limiter.unbind(executions)
        if self._limiters.get(limiter.queue) is limiter:
            self._recheck(limiter, executions)

    def applied(self, touched: Iterable[Execution | Job], queues: Iterable[str]) -> None:
        """Process the records and queue settings that a log entry changed."""
        for queue in queues:
            self._reconfigured(queue)
        if not self._limiters:
            return
        ended: dict[QueueLimiter, list[Execution]] = {}
        for record in touched:
            if type(record) is Execution and (record.state not in HELD or record.is_idle):
                limiter = self._limiters.get(record.job.queue)
                if limiter is not None:
                    ended.setdefault(limiter, []).append(record)
        for limiter, executions in ended.items():
            self._recheck(limiter, executions)

    def left(self, execution: Execution) -> None:
        """Note that an execution left the ready queue unclaimed; others of its key may go."""
        self._ready.blocked.left((execution,))
        limiter = self._limiters.get(execution.job.queue)
        if limiter is not None:
            self._recheck(limiter, (execution,))

    def advance(self, now_ms: int) -> bool:
        """Release queues and keys that have capacity by now. Return True if more work remains."""
        for limiter in self._refills.advance(now_ms, self._step):
            limiter.timer = None
            self._release(limiter, now_ms)
        self._review()
        self._unblock()
        return bool(self._keys_to_check) or bool(self._unreviewed)

    def next_due_ms(self) -> int | None:
        """When to call `advance` next."""
        return self._refills.next_expiry()

    def reasons(self, queue: str) -> list[str]:
        """Which settings of a queue keep due executions from claims."""
        limiter = self._limiters.get(queue)
        found = limiter.reasons(self._now_ms()) if limiter is not None else []
        if not self._ready.unblocked_depth(queue):
            found = []
        if self._ready.blocked.depth(queue):
            found.append(HELD_BACK_BY[3])
        return found

    def close(self) -> None:
        """Discard everything at the end of the term."""
        self._keys_to_check.clear()
        self._unreviewed.clear()
        self._limiters.clear()

    def _recheck(self, limiter: QueueLimiter, executions: Iterable[Execution]) -> None:
        """Recheck a queue after these executions stopped being leased or bound."""
        queue = limiter.queue
        if self._ready.blocked.depth(queue):
            for execution in executions:
                key = execution.job.options.concurrency_key
                if key:
                    self._keys_to_check[queue, key] = None
            self._unblock()
        if limiter.held:
            self._release(limiter, self._now_ms())

    def _unblock(self) -> None:
        """Return blocked executions to the ready queue as capacity allows, one step at a time."""
        left = self._step
        while self._keys_to_check and left > 0:
            (queue, key), _ = self._keys_to_check.popitem(last=False)
            limiter = self._limiters.get(queue)
            room_for = partial(_key_capacity, limiter, key)
            back = self._ready.blocked.take(queue, key, room_for, left)
            left -= 1 + len(back)
            if left <= 0:
                self._keys_to_check[queue, key] = None  # the key may have more executions
            for name in self._ready.push(back):
                self._on_work_ready(name)
        if self._keys_to_check:
            self._wake()

    def _reconfigured(self, queue: str) -> None:
        limiter = self._limiters.get(queue)
        if queue not in self._state.configured:
            limiter = self._limiters.pop(queue, None)
        elif limiter is None:
            limiter = self._limiters[queue] = QueueLimiter(self._state, queue)
        if keys := self._ready.blocked.keys_of(queue):
            self._unreviewed[queue] = keys[::-1]
            self._review()
            self._unblock()
        if limiter is not None:
            self._release(limiter, self._now_ms())

    def _review(self) -> None:
        """Check a bounded number of keys of the queues whose settings changed."""
        while self._unreviewed and len(self._keys_to_check) < self._step:
            queue = next(iter(self._unreviewed))
            keys = self._unreviewed[queue]
            self._keys_to_check[queue, keys.pop()] = None
            if not keys:
                del self._unreviewed[queue]
        if self._unreviewed:
            self._wake()

    def _hold(self, limiter: QueueLimiter, now_ms: int) -> None:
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
            self._hold(limiter, now_ms)
            if self.resumable(limiter) is not None:
                self._on_work_ready(limiter.queue)
            return
        limiter.held = False
        if limiter.timer is not None:
            self._refills.cancel(limiter.timer)
            limiter.timer = None
        self._on_work_ready(limiter.queue)
