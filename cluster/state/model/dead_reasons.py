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

REASONS: Final = (*EXHAUSTED_BY.values(), NON_RETRYABLE, NON_RETRYABLE_ERROR)
"""The protocol reference describes each."""


def matches_reason(reason: str, asked: str) -> bool:
    """Return whether `reason` equals `asked` or belongs to that family."""
    return reason == asked or reason.startswith(f"{asked}:")
