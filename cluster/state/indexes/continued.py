"""Remembers which job has continued an execution, so that its remaining steps run only once.

The original may be only in the archives, which the state cannot change. So the fact is stored as an
idempotency key of the new job, under a name that no client can send.
"""

from typing import Final

from timeball.cluster.state.indexes.idempotency_keys import IdempotencyKey, IdempotencyKeys
from timeball.cluster.state.model.records import Execution

_WINDOW_MS: Final = 366 * 86_400_000
"""It is long, because a dead letter stays until someone retries or purges it."""


def remember(keys: IdempotencyKeys, original: tuple[int, int], continuation: Execution) -> None:
    """Record the latest continuation of an execution, which is given as (job, nominal time)."""
    key = IdempotencyKey(
        name=_name(original),
        since_ms=continuation.job.created_ms,
        fingerprint=0,
        job=continuation.job.id,
        nominal_ms=continuation.nominal_ms,
        window_ms=_WINDOW_MS,
    )
    keys.replace(key)


def continuation_of(keys: IdempotencyKeys, now_ms: int, original: tuple[int, int]) -> int:
    """Return the id of the latest job that has continued an execution, or 0."""
    key = keys.find(_name(original), now_ms)
    return 0 if key is None else key.job


def is_continued(keys: IdempotencyKeys, now_ms: int, execution: Execution) -> bool:
    """Return whether another job has taken over from an execution."""
    original = execution.job.id, execution.nominal_ms
    return continuation_of(keys, now_ms, original) != 0


def _name(original: tuple[int, int]) -> tuple[str, str]:
    """It is the name of a key within a queue, and no queue has an empty name."""
    return "", f"continued {original[0]}-{original[1]}"
