"""The reasons for which an execution becomes a dead letter.

The strings are stable: the protocol documents them and the dead-letter filters accept them.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

from timeball.cluster.state.model.records import Outcome

NON_RETRYABLE: Final = "non_retryable"
NON_RETRYABLE_ERROR: Final = "non_retryable_error"
ATTEMPTS_EXHAUSTED: Final = "attempts_exhausted"
"""A family of reasons. The part after a colon is the outcome of the last attempt."""

EXHAUSTED_BY: Final[dict[Outcome, str]] = {
    outcome: f"{ATTEMPTS_EXHAUSTED}:{outcome.name.lower()}"
    for outcome in (Outcome.FAILED, Outcome.LEASE_EXPIRED, Outcome.TIMED_OUT)
}

REASONS: Final[dict[str, str]] = {
    EXHAUSTED_BY[Outcome.FAILED]: "no attempts left; the last attempt failed",
    EXHAUSTED_BY[Outcome.LEASE_EXPIRED]: "no attempts left; the last attempt's lease expired",
    EXHAUSTED_BY[Outcome.TIMED_OUT]: "no attempts left; the last attempt exceeded `timeout_ms`",
    NON_RETRYABLE: "the worker reported the failure as not retryable",
    NON_RETRYABLE_ERROR: "the retry policy lists the error type as not retryable",
}
"""Each reason with its description."""


def matches_reason(reason: str, asked: str) -> bool:
    """Return whether `reason` equals `asked` or belongs to that family."""
    return reason == asked or reason.startswith(f"{asked}:")
