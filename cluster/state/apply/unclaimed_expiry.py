"""Skipping executions that expired before a worker claimed them."""

# Compiled with mypyc.

from __future__ import annotations

from timeball.cluster.state.apply.executions import skip_as_expired
from timeball.cluster.state.model.expiry import expires_by
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.model.transitions import TransitionEvent
from timeball.cluster.state.schema.operations import SkipExpired
from timeball.cluster.state.schema.results import ItemResult
from timeball.cluster.state.store import Store


def skip_expired(store: Store, operation: SkipExpired) -> list[ItemResult]:
    """Skip each execution that is still scheduled and has expired by log time."""
    return [_skip(store, *name) for name in operation.executions]


def _skip(store: Store, job_id: int, nominal_ms: int) -> ItemResult:
    execution = store.execution(job_id, nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    if execution.state is not ExecutionState.SCHEDULED or not expires_by(
        execution, store.log_time_ms
    ):
        return ItemResult.STALE
    skip_as_expired(store, execution, TransitionEvent.SKIP)
    return ItemResult.ACCEPTED
