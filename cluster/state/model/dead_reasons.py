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
    EXHAUSTED_BY[Outcome.FAILED]: "no attempts left; its worker reported the last as failed",
    EXHAUSTED_BY[Outcome.LEASE_EXPIRED]: "no attempts left; the lease of the last ran out",
    EXHAUSTED_BY[Outcome.TIMED_OUT]: "no attempts left; the last exceeded `timeout_ms`",
    NON_RETRYABLE: "its worker said that trying again is no use",
    NON_RETRYABLE_ERROR: "the retry policy names the type of its error as not worth a retry",
}
"""Each reason with its description."""


def matches_reason(reason: str, asked: str) -> bool:
    """Return whether `reason` equals `asked` or belongs to that family."""
    return reason == asked or reason.startswith(f"{asked}:")
