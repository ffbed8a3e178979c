"""Binds a waiting claim to the execution that the next entry will probably create or wake.

On an idle cluster a job then reaches its worker after one commit instead of two (decision 0005).
The state machine checks the guess. After a wrong one, the claim returns to the front of its line
before the entry's work becomes ready, so that work is not delayed.

The leader adds an `EarlyClaim` to a small entry that creates one job, completes one child or sends
one message. A queue with settings gets none. Neither does an entry that follows uncommitted jobs
without one, because it would overtake them.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Iterator

from timeball.cluster.dispatch.claims.matcher import ClaimMatcher
from timeball.cluster.dispatch.claims.queue_limits import QueueLimits
from timeball.cluster.dispatch.claims.ready import ReadyWork
from timeball.cluster.dispatch.claims.waiters import Waiter
from timeball.cluster.raft.interface import Proposer
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema import feature_levels, operations
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import NewJob
from timeball.cluster.state.schema.operations import EarlyClaim


def _expected_of(state: StateMachine, operation: object) -> NewJob | Execution | None:
    """Return the job that an operation with one item creates, or the execution that it may wake."""
    if isinstance(operation, operations.Succeed):
        child = state.leased.get(operation.items[0].token)
        parent = None if child is None or child.table is None else child.table.parent
        return None if parent is None else state.execution(parent.job, parent.nominal_ms)
    if isinstance(operation, operations.CreateJobs):
        return operation.jobs[0]
    if isinstance(operation, operations.WriteCheckpoints):
        return operation.items[0].child
    if isinstance(operation, operations.SendMessage):
        return state.execution(operation.job, operation.nominal_ms)
    if isinstance(operation, (operations.Scoped, operations.Audited)):
        return _expected_of(state, operation.operation)
    return None


class _BoundEarly:
    """A claim that waits for the result of its `EarlyClaim`."""

    def __init__(self, state: StateMachine, claims: ClaimMatcher, waiter: Waiter) -> None:
        self._state = state
        self._claims = claims
        self._waiter = waiter
        self._settled = False

    def done(self) -> bool:
        return self._settled

    def set_result(self, token: object) -> None:
        assert isinstance(token, int)
        self._settled = True
        execution = self._state.leased.get(token)
        taken = [] if execution is None else [execution]
        self._claims.granted(self._waiter, taken, [token] * len(taken))

    def set_exception(self, error: BaseException) -> None:
        self._settled = True
        self._claims.not_granted(self._waiter, [], error)


class EarlyClaims:
    """The guesses for the next entry of one leader term."""

    def __init__(
        self, state: StateMachine, claims: ClaimMatcher, ready: ReadyWork, limits: QueueLimits
    ) -> None:
        self._state = state
        self._claims = claims
        self._ready = ready
        self._limits = limits
        self._expected: list[NewJob | Execution] = []

    def note(self, operation: object) -> None:
        """Note an operation with one item that the next entry will have."""
        if self._claims.waiters.count and self._state.level >= feature_levels.EARLY_CLAIMS:
            expected = _expected_of(self._state, operation)
            if expected is not None:
                self._expected.append(expected)

    def take(self) -> NewJob | Execution | None:
        """Return the guess for the entry being built. With several, their order would matter."""
        expected = self._expected[0] if len(self._expected) == 1 else None
        self._expected.clear()
        return expected

    def bind(
        self, expected: NewJob | Execution, now_ms: int
    ) -> Iterator[tuple[EarlyClaim, int, Proposer]]:
        """Yield an operation for the first claim that could take the expected execution."""
        woken: tuple[int, int] | None = None
        if isinstance(expected, Execution):
            if expected.table is None:
                return
            queue = expected.job.queue
            woken = (expected.job.id, expected.nominal_ms)
            options = expected.job.options
            requires, task = self._ready.needs(expected)
        elif expected.first_ms > now_ms or expected.delay_ms or expected.timetable is not None:
            return
        else:
            options = expected.options or NO_OPTIONS
            queue = expected.queue
            own = (options.requires, options.task)
            requires, task = self._ready.unpinned_needs(queue, own, options.app)
        if (
            self._limits.limiter(queue) is not None
            or queue in self._ready.without_room.short_queues
        ):
            return
        waiter = self._claims.waiters.first_fitting(queue, requires, task)
        if waiter is None or self._ready.has(queue, waiter.request.offered, waiter.request.tasks):
            return
        self._claims.waiters.leave(waiter)
        claim = self._claims.operation_for(waiter, [], (options.task,))
        yield EarlyClaim(queue, claim, woken), 0, _BoundEarly(self._state, self._claims, waiter)
