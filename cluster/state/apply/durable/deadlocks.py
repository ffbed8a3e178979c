"""Fails the calls that would wait for ever, because jobs or holders of keys wait for each other.

An execution is *stuck* if it waits only for jobs that are stuck, or if stuck holders have all
the places of its concurrency key. Such a cycle closes when an execution suspends or its lease
becomes idle, so that one is chosen: its calls fail, and their children are cancelled. `waits` says
which kinds of wait count. If a cycle closes because an execution comes to need its key from the
holders, one of those is chosen.
"""

from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply import waits
from timeball.cluster.state.apply.durable import endings, streams, tables
from timeball.cluster.state.apply.waits import RULES, WaitKind
from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.model import timetables
from timeball.cluster.state.model.expiry import expires_ms
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.timetables import first_in_line, leading_backfills
from timeball.cluster.state.schema.definitions import BUFFER_ALL, BUFFER_ONE, AttemptError
from timeball.cluster.state.schema.durable import CHILD_CANCELLED, DEADLOCK, CheckpointStatus
from timeball.cluster.state.schema.feature_levels import KEY_RIGHTS, WAIT_RULES
from timeball.cluster.state.store import Store

Polled = Callable[[Execution], Execution | None]
"""Returns the execution in whose inbox another needs room. Only the leader knows such waits."""

_MAX_STEPS: Final = 20_000
_MAX_DEPTH: Final = 64
_DEADLOCKED: Final = AttemptError(
    CHILD_CANCELLED,
    "deadlock: the child waits for a concurrency key whose holder waits for this "
    "task in turn; take keys in one order, or make the call again later",
)
_CYCLE: Final = AttemptError(
    DEADLOCK,
    "the job waits for this task in turn, directly, through other jobs or for a concurrency key; "
    "remove one of these waits, or give it a time limit",
)
_ASK_WARNING: Final = (
    "deadlock: the wait for a reply was ended as timed out, because the asked job waits for this "
    "task in turn, directly or through other jobs; reply first, or send a message instead of asking"
)


def fail_existing_cycles(store: Store) -> None:
    """End the cycles that have closed unnoticed below the feature level `WAIT_RULES`."""
    for waiter in store.durable.all_waiters():
        if waiter.token:  # a successor cannot handle an error
            fail_deadlocked_calls(store, waiter)


def reorder_lines(store: Store) -> None:
    """Have the leader reconsider the lines whose order changes with `KEY_HOLDERS_FIRST`."""
    # From `KEY_HOLDERS_FIRST` on, a run that holds its key goes first in its schedule's line.
    for job_id, _ in store.durable.keys.holders_in(set(store.queues)):
        job = store.jobs.get(job_id)
        if job is not None and job.recurrence is not None:
            store.touched.extend(job.recurrence.live[at] for at in sorted(job.recurrence.live))


def adopt_key_rights(store: Store) -> None:
    """End the waits that changes of the overdraft have left behind below `KEY_RIGHTS`."""
    store.touched.extend(store.durable.holders)
    check_all_holders(store)


def check_all_holders(store: Store) -> None:
    """End the cycles that a new rule for keys has closed."""
    _check_holders(store, store.durable.keys.holders_in(set(store.queues)))


def check_touched(store: Store) -> None:
    """Check the holders ahead of each execution that has begun, and now needs its key from them.

    When they began to wait for it, it may have had a lease or the overdraft, and so was not stuck.
    """
    if store.level < KEY_RIGHTS:
        return
    ahead: set[tuple[int, int]] = set()
    for one in store.touched:
        if not isinstance(one, Execution) or not one.job.options.concurrency_key:
            continue
        # One that has never been leased was already followed by the search when its waiters
        # suspended.
        if one.token and (one.state is ExecutionState.SCHEDULED or one.is_idle):
            ahead.update(_rivals_of(store, one))
    _check_holders(store, sorted(ahead))


def check_reconfigured(store: Store) -> None:
    """A lower limit for the keys of a queue may close cycles among their holders."""
    if store.level >= WAIT_RULES:
        _check_holders(store, store.durable.keys.holders_in(set(store.reconfigured)))


def _check_holders(store: Store, identities: list[tuple[int, int]]) -> None:
    for identity in identities:
        if (holder := store.execution(*identity)) is not None:
            fail_deadlocked_calls(store, holder)


def _rivals_of(store: Store, execution: Execution) -> list[tuple[int, int]]:
    job = execution.job
    right = key_right(execution, store.level)
    return store.durable.keys.rivals(job.queue, job.options.concurrency_key, right)


def check_changed(store: Store, jobs: Iterable[Job]) -> None:
    """A move or an edit may put jobs behind executions that wait for them. Check those."""
    if store.level < WAIT_RULES:
        return
    ahead: dict[Execution | None, None] = {}
    for job in jobs:
        ahead[first_in_line(job, store.level)] = None
        if job.recurrence is not None and job.recurrence.backfills is not None:
            ahead |= dict.fromkeys(leading_backfills(job.recurrence.backfills, store.level))
        for identity in store.durable.keys.holders_of(job.queue, job.options.concurrency_key):
            ahead[store.execution(*identity)] = None
    for other in ahead:
        if other is not None:
            fail_deadlocked_calls(store, other)


def is_stuck_behind(store: Store, waiting: Execution, other: Execution, polled: Polled) -> bool:
    """Return whether a wait of `other` for `waiting` would close a cycle. This changes nothing."""
    return _Search(store, other, polled).is_stuck(waiting)


def fail_deadlocked_calls(store: Store, execution: Execution) -> None:
    """Check an execution that has just suspended or become idle."""
    # The search assumes that this execution is stuck, so a path back to it proves a cycle.
    search = _Search(store, execution)
    index = store.durable
    may_be_stuck = index.keys.has_holders or index.waiters or store.level >= WAIT_RULES
    has_calls = execution.suspended or execution.is_idle
    if not (may_be_stuck and has_calls and search.has_stuck_waits(execution)):
        return
    store.will_change(execution)
    error = _CYCLE if search.has_seen_waiter else _DEADLOCKED
    calls = waits.pending_calls(execution)
    endings.abandon(store, [call.child[0] for call in calls if call.child is not None], ())
    streams.discard_calls(store, execution, [call.name for call in calls])
    for call in calls:
        if call.message:  # after a failure, a worker would wait for the reply again
            tables.warn(store, execution, _ASK_WARNING)
            ended = replace(call, status=CheckpointStatus.TIMED_OUT)
        else:
            ended = replace(call, status=CheckpointStatus.FAILED, error=error)
        tables.settle(store, execution, ended)


class _Search:
    """A depth-first search. Beyond its bounds, an execution counts as not stuck."""

    def __init__(self, store: Store, start: Execution, polled: Polled = lambda _: None) -> None:
        self._store = store
        self._polled = polled
        self._assumed: dict[Execution, None] = {start: None}
        """Those on the path, and those that are stuck if the path is."""
        self._steps = self._depth = 0
        self.has_seen_waiter = False

    def has_stuck_waits(self, execution: Execution) -> bool:
        if (recipient := self._polled(execution)) is not None:
            return self.is_stuck(recipient)
        is_waiting = False
        timetable = execution.job.timetable
        is_buffered = timetable is not None and timetable.overlap in (BUFFER_ONE, BUFFER_ALL)
        is_ahead = is_buffered and timetables.is_planned(execution, self._store.log_time_ms)
        if (
            is_ahead
            and self._follows(WaitKind.OVERLAP)
            and timetables.waits(execution, self._store.level)
        ):
            # It will wait for its turn, and nothing searches again when it becomes due.
            return self.is_stuck(timetables.first_in_line(execution.job, self._store.level))
        for kind, other, is_timed in waits.waits_of(self._store, execution):
            # Any one wait that ends wakes the execution, so it is stuck only if all of them are.
            if other is None or is_timed or not self._follows(kind):
                return False
            self.has_seen_waiter |= kind in (WaitKind.JOB, WaitKind.REPLY)
            if not self.is_stuck(other):
                return False
            is_waiting = True
        return is_waiting

    def _follows(self, kind: WaitKind) -> bool:
        return self._store.level >= RULES[kind].forms_cycles

    def _has_stuck_step(self, run: Execution) -> bool:
        # The run ends only when all its steps have, so one stuck step is enough.
        steps = islice(waits.steps_of(self._store, run), max(_MAX_STEPS - self._steps, 0))
        return not waits.is_cancelling_steps(self._store, run) and any(map(self.is_stuck, steps))

    def _has_stuck_key(self, execution: Execution) -> bool:
        store = self._store
        limit = store.key_limit(execution.job.queue)
        rivals = _rivals_of(store, execution)
        self._steps += len(rivals)
        # Sorted, because a node that has loaded a snapshot has them in another order.
        return 0 < limit <= len(rivals) and all(
            self.is_stuck(store.execution(*identity)) for identity in sorted(rivals)
        )

    def _ends_by_itself(self, execution: Execution) -> bool:
        table = execution.table
        # An abandoned child is about to be cancelled, and a clean-up has a deadline.
        if table is not None and (table.abandoned or table.cleanup is not None):
            return True
        if execution.is_idle and self._store.level >= WAIT_RULES:
            return False  # an expiry only keeps an attempt from starting
        return bool(expires_ms(execution))

    def is_stuck(self, execution: Execution | None) -> bool:
        if execution is None:
            return False
        if execution in self._assumed:
            return True
        is_active = execution.state is not ExecutionState.SCHEDULED and not execution.is_idle
        if is_active and self._polled(execution) is None:
            return self._follows(WaitKind.STEPS) and self._has_stuck_step(execution)
        self._steps += 1
        if self._ends_by_itself(execution) or self._steps > _MAX_STEPS or self._depth >= _MAX_DEPTH:
            return False
        count = len(self._assumed)
        self._assumed[execution] = None
        self._depth += 1
        # An idle lease has given up its place, and needs one to return.
        needs_key = not is_active and (not execution.is_idle or self._store.level >= WAIT_RULES)
        is_stuck = self.has_stuck_waits(execution) or (
            needs_key and self._follows(WaitKind.CONCURRENCY_KEY) and self._has_stuck_key(execution)
        )
        self._depth -= 1
        # Whatever was found stuck below this execution may have relied on its being stuck.
        while not is_stuck and len(self._assumed) > count:
            self._assumed.popitem()
        return is_stuck
