"""Releases a lease whose worker does not understand the job's arguments.

It uses no attempt and no share of a limit. The attempt keeps the worker's message, and the job is
due from its first decline on, so that a new leader knows how long it has waited. Which workers get
it next is the leader's choice; see `dispatch.declines`.
"""

from typing import Final

from timeball.cluster.state.apply import leases
from timeball.cluster.state.apply.durable import pins
from timeball.cluster.state.model.attempts import Outcome
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.definitions import AttemptError
from timeball.cluster.state.schema.operations import Decline, Failure
from timeball.cluster.state.schema.results import ItemResult
from timeball.cluster.state.store import Store

_DECLINED: Final = "InvalidArguments"
"""The error type of a released attempt whose worker has declined it."""


def decline(store: Store, operation: Decline) -> list[ItemResult]:
    """Release leases that their workers cannot run."""
    return [_decline(store, item) for item in operation.items]


def _decline(store: Store, item: Failure) -> ItemResult:
    execution = store.execution_to_change(item.job, item.nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    # A decline is stored as a release, so a repeat is recognised by that outcome.
    verdict = leases.check_report(store, execution, item.token, Outcome.RELEASED)
    if verdict is ItemResult.ACCEPTED:
        message = item.message[: bounds.MAX_ERROR_MESSAGE_CHARS]
        execution.latest.error = AttemptError(_DECLINED, message)
        due_ms = declined_since_ms(execution) or store.log_time_ms
        # A version that cannot read the arguments must not keep the run from those that can.
        pins.undo(store, execution, is_declined=True)
        leases.release_unstarted(store, execution, due_ms)
    return verdict


def declined_since_ms(execution: Execution) -> int:
    """Return when the declines before the latest lease began; 0 if that follows no decline."""
    # The last attempt is the present lease. A plain release, as from a worker that stops, does not
    # interrupt a series of declines.
    for attempt in reversed(execution.attempts[:-1]):
        if attempt.outcome is not Outcome.RELEASED:
            break
        if attempt.error is not None and attempt.error.error_type == _DECLINED:
            # Each decline keeps the due time that the first one set.
            return execution.due_ms
    return 0
