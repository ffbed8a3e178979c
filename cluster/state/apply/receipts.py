"""Receipts: the outcomes of administrative writes, by request id.

A client that gets no response sends its request again. The receipt is written by the same operation
as the effect, so every later leader has both or neither: the repeat changes nothing and gets the
first outcome. Creates, triggers and claims have their own caches (see `dedup`).
"""

# Compiled with mypyc.

from collections.abc import Callable
from typing import Any, Final

import msgspec

from timeball.cluster.state.indexes.dedup import Receipt
from timeball.cluster.state.schema.operations import Idempotent
from timeball.cluster.state.schema.results import (
    NO_ROOM,
    Backfilled,
    ChangeStatus,
    QueueConfigured,
    Recorded,
)
from timeball.cluster.state.store import Store

_encode: Final = msgspec.msgpack.Encoder().encode
_RETRYABLE: Final = NO_ROOM | {ChangeStatus.TOO_MANY_REQUIREMENTS, ChangeStatus.OUTDATED}


def find_receipt(store: Store, request_id: str) -> Recorded | None:
    """The outcome that is recorded for a request id, if it has not been forgotten."""
    receipt = store.receipts.find(request_id, store.log_time_ms, store.settings.request_memory_ms)
    return None if receipt is None else receipt.recorded


def apply_once(
    store: Store, operation: Idempotent, rule: Callable[[Store, Any], object]
) -> Recorded:
    """Apply the wrapped operation by its rule, unless its request id has a receipt."""
    recorded = find_receipt(store, operation.request_id)
    if recorded is None:
        verdict = rule(store, operation.operation)
        # The API compares the fingerprint to detect a reused id, and builds a repeat's response
        # from the context.
        recorded = Recorded(operation.fingerprint, _encode(_stored(verdict)), operation.context)
        if _is_final(verdict):
            store.receipts.add(Receipt(operation.request_id, store.log_time_ms, recorded))
    return recorded


def _stored(verdict: object) -> object:
    """Return a verdict in the form in which every release at the current level stores it."""
    # Receipts are in snapshots, so a newer release must not add its unused fields to the bytes.
    if isinstance(verdict, QueueConfigured):
        return verdict.status, verdict.version, verdict.settings.stored()
    return verdict


def _is_final(verdict: object) -> bool:
    """Return False for a rejection that the client retries, because the retry may succeed."""
    # A batch may have been applied in part, so it must not be applied again.
    if isinstance(verdict, list):
        return True
    # The leader computes the times for the new version, and proposes them under the same id.
    if isinstance(verdict, Backfilled) and verdict.status is ChangeStatus.OTHER_VERSION:
        return False
    return getattr(verdict, "status", verdict) not in _RETRYABLE
