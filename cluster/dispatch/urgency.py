"""Decides which operations may wait for a later log entry, and which should not (decision 0004).

A worker that runs a stream of scheduled jobs reports every few milliseconds. Its slots are free
without the result, so these reports can share the entries that lease the next jobs.
"""

# Compiled with mypyc.

from __future__ import annotations

from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema.definitions import ALLOW
from timeball.cluster.state.schema.operations import Succeed, WriteCheckpoints


def blocks_proposer(operation: object) -> bool:
    """Whether a handler waits for the result. A worker has one batch of checkpoints in flight."""
    return isinstance(operation, WriteCheckpoints)


def may_wait(state: StateMachine, operation: object) -> bool:
    """Whether an operation only completes executions that were leased ahead and block no other."""
    if not isinstance(operation, Succeed):
        return False
    for success in operation.items:
        execution = state.leased.get(success.token)
        if execution is None:
            return False
        job, attempt = execution.job, execution.latest
        # A client without reserved leases may wait for the result before it claims again.
        if not (attempt.reserved and job.created_ms < attempt.claimed_ms == execution.due_ms):
            return False
        if job.queue in state.configured or job.id in state.workflows.steps_by_job:
            return False
        if execution.table is not None:  # a parent may wait for it
            return False
        timetable = job.timetable
        if timetable is not None and timetable.overlap != ALLOW:
            return False
    return True
