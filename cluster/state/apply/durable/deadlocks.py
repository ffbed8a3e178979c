"""Fails the calls that would wait for ever, because jobs or holders of keys wait for each other.

An execution is *stuck* if it waits only for jobs that are stuck, or if stuck holders have all
the places of its concurrency key. Such a cycle closes when an execution suspends or its lease
becomes idle, so that one is chosen: its calls fail, and their children are cancelled.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply.durable import endings, streams, tables, waiters
from timeball.cluster.state.indexes.key_holders import key_right
from timeball.cluster.state.model.expiry import expires_ms
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.schema.definitions import AttemptError
from timeball.cluster.state.schema.durable import CHILD_CANCELLED, DEADLOCK, CheckpointStatus
from timeball.cluster.state.schema.requests import awaited_by
from timeball.cluster.state.store import Store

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


def fail_deadlocked_calls(store: Store, execution: Execution) -> None:
    """Check an execution that has just suspended or become idle."""
    search = _Search(store, execution)
    may_be_stuck = store.durable.keys.has_holders or store.durable.waiters
    if not (may_be_stuck and search.has_stuck_calls(execution)):
        return
    error = _CYCLE if search.has_seen_waiter else _DEADLOCKED
    table = tables.table_of(store, execution)
    names = _waits_of(execution)
    endings.abandon(store, [table.children[x] for x in names if x in table.children], ())
    streams.discard_calls(store, execution, names)
    for name in names:
        failed = replace(table.checkpoints[name], status=CheckpointStatus.FAILED, error=error)
        tables.settle(store, execution, failed)


def _waits_of(execution: Execution) -> list[str]:
    """The log does not say what an idle lease waits for, so all that is pending counts."""
    table = execution.table
    if table is None:
        return []
    if not execution.is_idle:
        return list(table.waiting_for)
    return [x.name for x in table.checkpoints.values() if x.status is CheckpointStatus.PENDING]


class _Search:
    """A depth-first search. Beyond its bounds, an execution counts as not stuck."""

    def __init__(self, store: Store, start: Execution) -> None:
        self._store = store
        self._assumed: dict[Execution, None] = {start: None}
        """Those on the path, and those that are stuck if the path is."""
        self._steps = self._depth = 0
        self.has_seen_waiter = False

    def has_stuck_calls(self, execution: Execution) -> bool:
        table, names = execution.table, _waits_of(execution)
        if table is None or not names:
            return False
        for name in names:
            if (job_id := table.children.get(name)) is not None:
                other = endings.child_of(self._store, job_id)
            elif not execution.token and (earlier := awaited_by(table.checkpoints[name].message)):
                other = endings.child_of(self._store, earlier.job)  # which had its key
            else:
                other = waiters.awaited_by(self._store, table.checkpoints[name])
                self.has_seen_waiter |= other is not None
            if not self._is_stuck(other):
                return False
        return True

    def _has_stuck_key(self, execution: Execution) -> bool:
        store, job = self._store, execution.job
        configured = store.configured.get(job.queue)
        limit = 0 if configured is None else configured.settings.max_concurrency_per_key
        rivals = store.durable.keys.rivals(
            job.queue, job.options.concurrency_key, key_right(execution)
        )
        self._steps += len(rivals)
        # Sorted, because a node that has loaded a snapshot has them in another order.
        return 0 < limit <= len(rivals) and all(
            self._is_stuck(store.execution(*identity)) for identity in sorted(rivals)
        )

    def _is_stuck(self, execution: Execution | None) -> bool:
        if execution is None:
            return False
        if execution.state is not ExecutionState.SCHEDULED and not execution.is_idle:
            return False
        if execution in self._assumed:
            return True
        self._steps += 1
        is_ending = expires_ms(execution) or (execution.table and execution.table.abandoned)
        if is_ending or self._steps > _MAX_STEPS or self._depth >= _MAX_DEPTH:
            return False
        count = len(self._assumed)
        self._assumed[execution] = None
        self._depth += 1
        is_stuck = self.has_stuck_calls(execution) or (
            not execution.is_idle and self._has_stuck_key(execution)
        )
        self._depth -= 1
        while not is_stuck and len(self._assumed) > count:
            self._assumed.popitem()
        return is_stuck
