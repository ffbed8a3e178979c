"""Parks a run whose replay differs from its checkpoints, and carries out an operator's remedies.

A parked run snoozes, and its table says why. It stays parked during its further tries, until one
gets past the difference: it stores a checkpoint, suspends for another reason, fails or ends.
"""

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply import limit_usage
from timeball.cluster.state.apply.budget import may_grow
from timeball.cluster.state.apply.durable import overdraft, pins, replays, tables
from timeball.cluster.state.model.durable import parked_bytes
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.bulk import Remedy
from timeball.cluster.state.schema.durable import (
    ACCEPTED_PREFIX,
    Checkpoint,
    CheckpointKind,
    CheckpointStatus,
    Parked,
)
from timeball.cluster.state.store import Store

MIN_BACKOFF_MS: Final = 5_000
MAX_BACKOFF_MS: Final = 300_000
TRY_INTERVAL_MS: Final = 250
"""The parked runs of a queue share one try in this time, so that they leave even slow workers free.
A rollback does not wait for that; see `background.parked_runs`.
"""


def park(store: Store, execution: Execution, reported: Parked) -> int:
    """Record why the lease that has just ended was parked. Return the time of the next try."""
    now_ms = store.log_time_ms
    table = tables.table_of(store, execution)
    # A version that cannot replay the run must not keep it from the one that a rollback brings.
    pins.undo(store, execution, is_declined=True)
    accepted = table.checkpoints.get(ACCEPTED_PREFIX + reported.difference)
    if accepted is not None and table.parked is None and _came_during_lease(accepted, execution):
        return now_ms
    # A report cannot be refused, so its texts are dropped if memory is short.
    growth = parked_bytes(reported) - (parked_bytes(table.parked) if table.parked else 0)
    if growth > 0 and not may_grow(store, execution.job.queue, growth):
        reported = Parked(difference=reported.difference)
    since_ms = now_ms if table.parked is None else table.parked.since_ms
    table.parked = replace(reported, since_ms=since_ms)
    store.durable.add_parked(execution)
    store.recharge(execution)
    # It waits for as long as it has been parked, so the delay doubles from try to try.
    backoff_ms = min(max(now_ms - since_ms, MIN_BACKOFF_MS), MAX_BACKOFF_MS)
    share_ms = TRY_INTERVAL_MS * len(store.durable.parked[execution.job.queue])
    due_ms = min(now_ms + max(backoff_ms, share_ms), bounds.MAX_TIME_MS)
    if (cleanup := table.cleanup) is not None:
        # A clean-up cannot begin before its replay matches, so its time counts from the next try.
        until_ms = due_ms + (execution.job.options.cleanup_timeout_ms or 0)
        timeout_ms = max(until_ms - cleanup.cancelled_ms, cleanup.timeout_ms)
        table.cleanup = replace(cleanup, timeout_ms=timeout_ms)
    return due_ms


def _came_during_lease(accepted: Checkpoint, execution: Execution) -> bool:
    return accepted.created_ms >= execution.latest.claimed_ms


def go_on(store: Store, execution: Execution) -> None:
    """Accept a parked run's difference, in a checkpoint that all its later replays get."""
    table = tables.table_of(store, execution)
    assert table.parked is not None
    now_ms = store.log_time_ms
    accepted = Checkpoint(
        name=ACCEPTED_PREFIX + table.parked.difference,
        kind=CheckpointKind.VALUE,
        status=CheckpointStatus.DONE,
        created_ms=now_ms,
        finished_ms=now_ms,
    )
    table.put(accepted)
    _resume(store, execution)


def retry_from(store: Store, execution: Execution, remedy: Remedy) -> None:
    """Discard a checkpoint of a parked run that has no lease, and all later ones."""
    table = tables.table_of(store, execution)
    size_before = table.size
    replays.drop_from(store, execution, remedy.from_checkpoint, remedy.drop_messages)
    limit_usage.leave_places(store, execution)
    _resume(store, execution)
    overdraft.repay(store, execution, size_before - table.size)


def _resume(store: Store, execution: Execution) -> None:
    tables.end_parking(store, execution)
    if execution.suspended:  # else it is being tried, or is due already
        tables.wake(store, execution)
