"""Delays with jitter: before a failed execution is retried, and of a recurring job's due times."""

# Compiled with mypyc.

import hashlib
from typing import Final

from timeball.cluster.state.schema.bounds import MAX_DURATION_MS
from timeball.cluster.state.schema.definitions import EXPONENTIAL, FIXED, LINEAR, RetryPolicy

_MAX_STEPS: Final = 1_000
"""Exponential growth stops after this many attempts, which bounds the size of the integers."""


def backoff_ms(policy: RetryPolicy, job: int, nominal_ms: int, attempt: int) -> int:
    """Return the delay in milliseconds after attempt number `attempt` (from 1) failed.

    The delay is at most `max_ms`. `jitter_pct` percent of it is replaced by a hash of the execution
    and the attempt, so every node computes the same time, and executions that failed together are
    retried at different times. With 100 percent they spread over the whole delay.
    """
    # These results become due times in the replicated state. A change to the arithmetic or the hash
    # would make nodes of different releases diverge, so it needs a feature level.
    delay = min(_plain_ms(policy, max(attempt, 1)), policy.max_ms, MAX_DURATION_MS)
    span = delay * policy.jitter_pct // 100
    if span == 0:
        return delay
    name = b"%d-%d-%d" % (job, nominal_ms, attempt)
    share = int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), "big")
    return delay - span + share % (span + 1)


def _plain_ms(policy: RetryPolicy, attempt: int) -> int:
    """Return the delay before capping. The last delay of a list repeats."""
    backoff = policy.backoff
    if backoff == EXPONENTIAL:
        steps = min(attempt - 1, _MAX_STEPS)
        # Floating-point powers may round differently on each platform. Integers cannot.
        growth: int = policy.multiplier_pct**steps
        scale: int = 100**steps
        return policy.initial_ms * growth // scale
    if backoff == LINEAR:
        return policy.initial_ms * attempt
    if backoff == FIXED:
        return policy.initial_ms
    delays_ms = policy.delays_ms
    # The list is never empty, because `is_valid_policy` refuses that.
    return delays_ms[min(attempt, len(delays_ms)) - 1]


def jitter_offset(job: int, jitter_ms: int) -> int:
    """Return an offset from 0 to `jitter_ms` that depends only on the job id.

    Every node computes the same value. A constant offset spreads jobs apart and keeps the order and
    spacing of each job's occurrences.
    """
    if jitter_ms <= 0:
        return 0
    digest = hashlib.blake2b(b"jitter-%d" % job, digest_size=8).digest()
    return int.from_bytes(digest, "big") % (jitter_ms + 1)
