"""The time at which an execution expires. No attempt starts at or after it.

An execution that would become due at or after its expiry is skipped at once, so every scheduled
execution is due before it expires. If no worker claims it in time, a timer on the leader skips it.

For a cancelled execution that may clean up, the expiry is the deadline of its clean-up.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.state.model.records import DEADLINE_EXCEEDED, RUN_OVERDUE, Execution, Origin
from timeball.cluster.state.model.run_facts import origin_of
from timeball.cluster.state.schema.defaults import NO_OPTIONS

EXPIRED: Final = "expired"
"""The reason recorded for an execution that was skipped because it expired."""
OUT_OF_TIME: Final = (DEADLINE_EXCEEDED, RUN_OVERDUE, EXPIRED)
"""The reasons with which a step that is not dead may resume."""
NEVER_MS: Final = 0
_GRACE_MS: Final = 10_000
"""How long a cancelled execution that will clean up may take to store its running checkpoints."""


def expires_ms(execution: Execution) -> int:
    """Return an execution's expiry in epoch milliseconds, or `NEVER_MS`."""
    options = execution.job.options
    table = execution.table
    # This comes first because a task that has suspended has no other expiry, and its clean-up must
    # still end.
    if table is not None and table.cleanup is not None:
        return table.cleanup.deadline_ms
    if options is NO_OPTIONS:
        return NEVER_MS
    if table is not None and table.has_suspended:
        return NEVER_MS  # it started in time, and chose to wait
    at_ms = options.expires_ms
    after_ms = options.expires_after_ms
    # A backfill is requested long after its nominal time.
    if after_ms and origin_of(execution) is not Origin.BACKFILL:
        # The count starts later after a replay of an overdue execution, or after a wait for the job
        # that had its key. Otherwise it could expire before it had a chance to run.
        from_ms = 0 if table is None else table.expiry_from_ms
        by_ms = (from_ms or execution.nominal_ms) + after_ms
        return min(at_ms, by_ms) if at_ms else by_ms
    return at_ms


def expires_by(execution: Execution, instant_ms: int) -> bool:
    """Return whether an execution has expired at `instant_ms`."""
    return NEVER_MS < expires_ms(execution) <= instant_ms


def may_run_on(execution: Execution, now_ms: int) -> bool:
    """Return whether the worker of a cancelled execution should not interrupt it yet."""
    cleanup = None if execution.table is None else execution.table.cleanup
    if cleanup is None:
        return False
    if execution.cleans_up:
        return now_ms < cleanup.deadline_ms
    # The clean-up's time counts from the cancellation too, so at least half is left for it.
    return now_ms < cleanup.cancelled_ms + min(_GRACE_MS, cleanup.timeout_ms // 2)
