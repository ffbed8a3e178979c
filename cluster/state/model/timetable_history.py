"""The bounded per-job history of nominal times that have no execution record.

Consecutive times with the same outcome are merged into one entry. All-time totals are counted
separately, in `Recurrence`.
"""

# Compiled with mypyc.

from __future__ import annotations

from timeball.cluster.state.model.expiry import EXPIRED
from timeball.cluster.state.model.records import Execution, ExecutionState, OutcomeKind, Recurrence
from timeball.cluster.state.schema.limits import HISTORY_KEPT
from timeball.cluster.state.schema.operations import OccurrenceOutcome


def record_outcome(recurrence: Recurrence, outcome: OccurrenceOutcome, merge: bool = True) -> None:
    """Append an outcome or merge it into the last one; keep at most `limits.HISTORY_KEPT`."""
    history = recurrence.history
    if history:
        latest = history[-1]
        if (
            merge
            and (latest.kind, latest.reason)
            == (
                outcome.kind,
                outcome.reason,
            )
            and latest.last_ms < outcome.first_ms
        ):
            count = latest.count + outcome.count
            history[-1] = OccurrenceOutcome(
                latest.first_ms, outcome.last_ms, count, outcome.kind, outcome.reason
            )
            return
        if len(history) >= HISTORY_KEPT:
            del history[0]
    history.append(outcome)


def outcome_of(execution: Execution) -> OccurrenceOutcome:
    """Return the history entry for an execution that has ended."""
    kind, reason = OutcomeKind.FIRED, execution.state.name.lower()
    if execution.state is ExecutionState.SKIPPED:
        if execution.reason == EXPIRED:
            kind, reason = OutcomeKind.SKIPPED, EXPIRED
        else:
            name, _, reason = execution.reason.partition(":")
            kind = OutcomeKind[name.upper()]
    return OccurrenceOutcome(execution.nominal_ms, execution.nominal_ms, 1, kind, reason)
