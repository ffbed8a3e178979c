"""The reasons for which an execution becomes a dead letter.

The strings are stable: the protocol documents them and the dead-letter filters accept them.
"""

# Compiled with mypyc.

from typing import Final

from timeball.cluster.state.model.attempts import Attempt, Outcome
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.definitions import RetryPolicy

NON_RETRYABLE: Final = "non_retryable"
NON_RETRYABLE_ERROR: Final = "non_retryable_error"
ATTEMPTS_EXHAUSTED: Final = "attempts_exhausted"
"""A family of reasons. The part after a colon is the outcome of the last attempt."""

EXHAUSTED_BY: Final[dict[Outcome, str]] = {
    outcome: f"{ATTEMPTS_EXHAUSTED}:{outcome.name.lower()}"
    for outcome in (Outcome.FAILED, Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT)
}

REASONS: Final = (*EXHAUSTED_BY.values(), NON_RETRYABLE, NON_RETRYABLE_ERROR)
"""The description of `GET /v1/dead` explains each."""


def matches_reason(reason: str, asked: str) -> bool:
    """Return whether `reason` equals `asked` or belongs to that family."""
    return reason == asked or reason.startswith(f"{asked}:")


def reason_for(
    policy: RetryPolicy, execution: Execution, attempt: Attempt, non_retryable: bool
) -> str:
    """Return why an execution must not be retried, or "" to retry it."""
    # These two come before the count, so a last attempt that is not retryable reports that cause.
    if non_retryable:
        return NON_RETRYABLE
    error = attempt.error
    if error is not None and error.error_type in policy.non_retryable_errors:
        return NON_RETRYABLE_ERROR
    # The claim has counted this attempt already. Attempt numbers would not do: they continue
    # through releases and replays, which use no attempt or renew the budget.
    if execution.attempts_used >= policy.max_attempts:
        # No other outcome gets here, because only a failed or expired attempt is retried.
        return EXHAUSTED_BY[attempt.outcome]
    return ""
