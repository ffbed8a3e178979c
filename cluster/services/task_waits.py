"""Finds what a task must give up while it waits for another job without suspending, as in `result`.

The task is in the middle of its code, so it gives up only what the awaited job lacks:

    its slot     if that job is due in its queue
    its limits   if that job needs a place in a full limit that the task counts against
    its key      to that job alone, if both have the same

The awaited job may wait in turn. The state shows the waits of durable tasks. Workers repeat the
others every few seconds, so a new leader learns them too.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final, NamedTuple

from timeball.client.errors import Conflict
from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.run_facts import limits_of
from timeball.cluster.state.model.transitions import TERMINAL

_MAX_FOLLOWED: Final = 200
_KEEP_MS: Final = 5_000
"""A wait that its worker has not repeated for this long has ended."""
_BEHIND: Final = (
    "the awaited job has hold_key and this task's concurrency key, so it cannot start before this "
    "task has ended. Start it with `run.call`, or give it another key"
)
_CYCLE: Final = (
    "the awaited job needs a concurrency key whose holder waits for this task's key in turn. Take "
    "keys in one order"
)

type _Identity = tuple[int, int]


class Needed(NamedTuple):
    """What a waiting task must give up."""

    slot: bool = False
    limits: bool = False
    borrower: Execution | None = None
    """The job to which it lends its key."""
    successors: Sequence[Execution] = ()
    """The jobs that should get what it gives up. Otherwise a backlog of tasks that all wait would
    start before any of their jobs, and would fill the worker."""


class _Wait(NamedTuple):
    token: int
    awaited: list[_Identity]
    until_ms: int


class TaskWaits:
    """The latest wait of each lease, and among the leases of each queue and of each key."""

    def __init__(self) -> None:
        self._waits: OrderedDict[int | tuple[str, str], _Wait] = OrderedDict()
        """By token, and by queue and key. The key "" stands for the whole queue."""

    def note(self, waiter: Execution, awaited: Iterable[Execution], now_ms: int) -> None:
        """Record that a leased execution waits for these."""
        identities = [(one.job.id, one.nominal_ms) for one in islice(awaited, _MAX_FOLLOWED)]
        wait = _Wait(waiter.token, identities, now_ms + _KEEP_MS)
        for name in (waiter.token, (waiter.job.queue, ""), _key_of(waiter)):
            self._waits[name] = wait
            self._waits.move_to_end(name)
        while next(iter(self._waits.values())).until_ms < now_ms:
            self._waits.popitem(last=False)

    def needed(
        self,
        state: StateMachine,
        waiter: Execution,
        takes: Callable[[Execution], bool],
        now_ms: int,
    ) -> Needed:
        """Judge the wait that was just noted. Raises `Conflict` if it can never end.

        `takes` says whether the waiter's worker could run a job of its queue.
        """
        due = self._due_behind(state, waiter, now_ms)
        at_key = [one for one in due if _lacks_key(state, one)]
        borrower = next((one for one in at_key if _key_of(one) == _key_of(waiter)), None)
        # With `hold_key`, it would pass the earlier jobs of its key, which may be the waiter's own.
        is_ordered = borrower is not None and borrower.job.options.hold_key
        is_behind = is_ordered and state.key_limit(waiter.job.queue) == 1
        if is_behind or any(self._closes_cycle(state, waiter, one, now_ms) for one in at_key):
            self._waits.pop(waiter.token, None)  # so that the other task of a cycle goes on
            raise Conflict(_BEHIND if is_behind else _CYCLE)
        # The slots of another queue may all wait for jobs of this one.
        for queue in {one.job.queue for one in due} - {waiter.job.queue}:
            if (other := self._waiter_with(state, (queue, ""))) is not None:
                due += self._due_behind(state, other, now_ms)
        for_slot = [one for one in due if one.job.queue == waiter.job.queue and takes(one)]
        for_place = [one for one in due if _lacks_place(state, one, waiter)]
        return Needed(
            slot=bool(for_slot),
            limits=bool(for_place) or borrower is not None,
            borrower=borrower,
            # The jobs of a key keep their order.
            successors=[x for x in for_slot + for_place if not x.job.options.concurrency_key],
        )

    def _closes_cycle(
        self, state: StateMachine, waiter: Execution, blocked: Execution, now_ms: int
    ) -> bool:
        """Whether the one holder of a job's key waits for the waiter's key, also through others."""
        for _ in range(_MAX_FOLLOWED):
            holder = self._waiter_with(state, _key_of(blocked))
            if holder is None or holder is waiter or state.key_limit(holder.job.queue) != 1:
                return False
            behind = [x for x in self._due_behind(state, holder, now_ms) if _lacks_key(state, x)]
            # A holder lends its key to the job that it waits for, and the waiter does too.
            if not behind or _key_of(holder) in map(_key_of, behind):
                return False
            blocked = behind[0]
            if _key_of(blocked) == _key_of(waiter):
                return state.key_limit(waiter.job.queue) == 1
        return False

    def _waiter_with(self, state: StateMachine, name: tuple[str, str]) -> Execution | None:
        wait = self._waits.get(name)
        return None if wait is None else state.leased.get(wait.token)

    def _due_behind(self, state: StateMachine, waiter: Execution, now_ms: int) -> list[Execution]:
        """Return the due executions that one waits for, directly or through others."""
        reached = [waiter]
        due = []
        for one in reached:  # which grows
            others: list[Execution | None] = [*state.awaited_by(one)]
            wait = self._waits.get(one.token) if one.token in state.leased else None
            if wait is not None:
                others += [state.execution(*identity) for identity in wait.awaited]
            if one.state is ExecutionState.SCHEDULED and one.due_ms <= now_ms:
                if not (others or one.is_paused):
                    due.append(one)
            for other in others[: _MAX_FOLLOWED - len(reached)]:
                if other is not None and other.state not in TERMINAL and other not in reached:
                    reached.append(other)
        return due


def making_room(state: StateMachine, due: Iterable[Execution]) -> list[Execution]:
    """Return those of a full queue's due executions that a task which waits for room awaits."""
    # The task has not asked for any of them, so it lends its key to none.
    return [one for one in due if not _lacks_key(state, one)]


def _key_of(execution: Execution) -> tuple[str, str]:
    return execution.job.queue, execution.job.options.concurrency_key


def _lacks_key(state: StateMachine, due: Execution) -> bool:
    queue, key = _key_of(due)
    if not (key and (limit := state.key_limit(queue))):
        return False
    leased = state.queues[queue].leased_by_key.get(key, 0)
    return state.durable.keys.capacity(queue, key, key_right(due), limit, leased) <= 0


def _lacks_place(state: StateMachine, due: Execution, waiter: Execution) -> bool:
    """Whether a job needs a limit on running jobs that is full, and that the waiter counts in."""
    queue = waiter.job.queue
    configured = state.configured.get(queue) if due.job.queue == queue else None
    if configured is not None:
        if 0 < configured.settings.max_concurrency <= state.queues[queue].leased_to_workers:
            return True
    limits = state.limits
    for use in limits_of(due):
        allowance = limits.allowance(use.limit, use.key)
        if allowance is not None and limits.has_place(waiter, use.limit, use.key):
            if 0 < allowance.max_concurrency <= limits.leased(use.limit, use.key):
                return True
    return False
