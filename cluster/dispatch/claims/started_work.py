"""Finds the started runs that a due execution helps to finish, so that it can pass their backlog.

Otherwise each call would go to the end of the queue. All of a backlog of durable runs would then
begin, and take memory, before the first one ends.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.state.apply.queues import is_resumption
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.durable import CheckpointKind

_PAUSES: Final = (CheckpointKind.SLEEP, CheckpointKind.RECEIVE)


def runs_helped_by(state: StateMachine, execution: Execution) -> list[tuple[Execution, int]]:
    """Return the ancestors of a new child, or a parent after a call with its ancestors.

    Each comes with the time at which it began. A retry, or a run that has slept, helps none.
    """
    table = execution.table
    assert table is not None
    if is_resumption(execution):
        if not _has_called(execution, table):
            return []
    elif execution.attempts_used or table.checkpoints:
        # A worker releases a run that only waits to make room for others, so it must not pass them.
        return []
    runs: list[tuple[Execution, int]] = []
    run: Execution | None = execution
    while run is not None and run.table is not None:
        first = next(iter(run.table.checkpoints.values()), None)
        if first is not None:
            runs.append((run, first.created_ms))
        link = run.table.parent
        run = None if link is None else state.execution(link.job, link.nominal_ms)
    return runs


def _has_called(run: Execution, table: ExecutionTable) -> bool:
    """Whether a child has ended since the run's latest lease began, and no pause follows that."""
    last = next(reversed(table.checkpoints.values()), None)
    if last is None or last.kind in _PAUSES or not run.token:
        return False
    claimed_ms = run.latest.claimed_ms
    for checkpoint in reversed(table.checkpoints.values()):
        if checkpoint.child is not None and checkpoint.finished_ms >= claimed_ms:
            return True
    return False
