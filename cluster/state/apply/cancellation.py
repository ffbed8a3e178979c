"""Cancels an execution, after letting it clean up if its job has `cleanup_timeout_ms`.

    cancel ──▶ its lease ends ──▶ its waits fail, its children are cancelled ──▶ it resumes
                                                                                    │
        cancelled ◀── it has cleaned up, has no attempts left, or reaches the deadline

A clean-up is scheduled, leased, retried and suspended like any other work. Its deadline is its
expiry (see `model.expiry`), so it ends without a worker too. An execution without checkpoints has
nothing to resume, and ends at once.
"""

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply.budget import shed_details
from timeball.cluster.state.apply.durable import endings, tables
from timeball.cluster.state.apply.executions import finish_cancelled, request_cancel, reschedule
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.transitions import TransitionEvent
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.definitions import AttemptError
from timeball.cluster.state.schema.durable import INTERRUPTED, CheckpointStatus, Cleanup
from timeball.cluster.state.schema.requests import PREDECESSOR
from timeball.cluster.state.store import Store

_INTERRUPTION: Final = AttemptError(INTERRUPTED)
_SKIPPED: Final = "a forced cancellation skipped its clean-up, or the rest of it"


def cancel(store: Store, execution: Execution, why: str = "", *, force: bool = False) -> None:
    """Cancel an unfinished execution that was looked up for a change. `why` is for its event."""
    table = execution.table
    waits = execution.state is ExecutionState.SCHEDULED
    timeout_ms = execution.job.options.cleanup_timeout_ms
    # The `PREDECESSOR` checkpoint is stored before any of the task's code has run.
    has_begun = not waits or (table is not None and bool(table.checkpoints.keys() - {PREDECESSOR}))
    # A pause would keep the clean-up from being leased, and the job's deadline must not end it.
    tables.end_pause(store, execution)
    store.deadlines.discard(execution)
    if force:
        _skip_cleanups(store, execution)
    # A repeated cancel must neither end a clean-up nor extend its time.
    elif execution.cancel_requested and table is not None and table.cleanup is not None:
        return
    elif timeout_ms and has_begun and not execution.cancel_requested:
        _allow_cleanup(store, execution, timeout_ms, why)
        return
    if waits:
        finish_cancelled(store, execution, TransitionEvent.CANCEL)
    else:
        request_cancel(store, execution, why)


def _skip_cleanups(store: Store, execution: Execution) -> None:
    timeout_ms = execution.job.options.cleanup_timeout_ms
    # A worker may store its first checkpoint before it learns of the cancellation.
    is_beginning = bool(timeout_ms) and execution.state is not ExecutionState.SCHEDULED
    # Earlier releases create no table here, and all nodes must reach the same state.
    is_beginning = is_beginning and store.level >= feature_levels.EARLY_FORCE_WARNING
    table = tables.table_of(store, execution) if is_beginning else execution.table
    if table is None:
        return
    if is_beginning or (table.checkpoints and (table.cleanup or timeout_ms)):
        table.warn(_SKIPPED)
        store.recharge(execution)
    table.cleanup = None
    store.durable.cleaning_up.pop(execution, None)
    endings.skip_cleanups_of_children(store, table)


def _allow_cleanup(store: Store, execution: Execution, timeout_ms: int, why: str) -> None:
    table = tables.table_of(store, execution)
    table.cleanup = Cleanup(store.log_time_ms, timeout_ms, execution.token)
    store.durable.cleaning_up[execution] = None
    # A later entry may cancel the children, and must stay within the queues of this caller's key.
    table.scope = store.scope
    execution.cancel_requested = True
    store.events.of_cancel_request(execution, why)
    if execution.state is ExecutionState.SCHEDULED:
        _interrupt(store, execution, table)
        tables.wake(store, execution)


def _interrupt(store: Store, execution: Execution, table: ExecutionTable) -> None:
    """Fix the point at which every replay is cancelled: no later message or result moves it."""
    endings.abandon(store, table.children.values(), table.scope)
    for one in list(table.checkpoints.values()):
        if one.status is CheckpointStatus.PENDING:
            failed = replace(one, status=CheckpointStatus.FAILED, error=_INTERRUPTION)
            tables.settle(store, execution, failed)
    # The clean-up continues work that has started, so rate limits do not count it again. It gets
    # new attempts, because the cancellation may have interrupted the last one.
    table.continues = store.level >= feature_levels.FREE_RESUMPTIONS
    execution.attempts_used = 0
    store.retrying.pop(execution, None)


def resume_or_end(store: Store, execution: Execution, event: TransitionEvent) -> None:
    """Go on after the lease that a cancellation has interrupted."""
    table = execution.table
    if table is None or table.cleanup is None or not table.checkpoints:
        finish_cancelled(store, execution, event)
        return
    _interrupt(store, execution, table)
    reschedule(store, execution, event, store.log_time_ms)
    shed_details(store, execution)
