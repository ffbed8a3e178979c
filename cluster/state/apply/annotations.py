"""Stores what a report adds to its outcome: the attempt's last progress, and warnings.

Both are only for display, so they are dropped while memory is short. Warnings are stored in the
execution's table, so that an execution without any costs nothing.
"""

from __future__ import annotations

from timeball.cluster.state.apply.budget import may_grow
from timeball.cluster.state.apply.durable.tables import table_of
from timeball.cluster.state.model.durable import TABLE_BYTES, warning_bytes
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import limits
from timeball.cluster.state.schema.operations import Annotate
from timeball.cluster.state.store import Store


def annotate(store: Store, operation: Annotate) -> None:
    """Apply each item that has the latest token of an unfinished execution."""
    for item in operation.items:
        execution = store.execution_to_change(item.job, item.nominal_ms)
        if execution is None or execution.state in TERMINAL:
            continue
        if not item.token or item.token != execution.token:
            continue
        if item.progress:
            set_progress(store, execution, item.progress)
        for text in item.warnings:
            warn(store, execution, text)


def set_progress(store: Store, execution: Execution, progress: bytes) -> bool:
    """Replace the progress of the latest attempt. Return False if it is too large for that."""
    if len(progress) > limits.MAX_PROGRESS_BYTES:
        return False
    grows = len(progress) > len(execution.latest.progress)
    if grows and not may_grow(store, execution.job.queue, len(progress)):
        return False
    execution.latest.progress = progress
    store.recharge(execution)
    return True


def warn(store: Store, execution: Execution, text: str) -> None:
    """Add a warning to an unfinished execution, if there is room."""
    size = warning_bytes(text) + (TABLE_BYTES if execution.table is None else 0)
    if may_grow(store, execution.job.queue, size):
        table_of(store, execution).warn(text)
        store.recharge(execution)
