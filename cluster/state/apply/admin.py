"""Creating and revoking API keys, and the events for admin actions.

A revoked or expired key stays listed until a new key takes its name or needs its place.

An event comes from the same operation as the change, so every node emits it, exactly once.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from timeball.cluster.state.apply.audit import apply_with_entry
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.durable import WriteStatus
from timeball.cluster.state.schema.operations import Audited, CreateApiKey, RevokeApiKey
from timeball.cluster.state.schema.results import ApiKeyChanged, ChangeStatus, ItemResult
from timeball.cluster.state.schema.validation import is_valid_api_key
from timeball.cluster.state.store import Store


def create_api_key(store: Store, operation: CreateApiKey) -> ApiKeyChanged:
    """Store a key, unless an active key has its name or any stored key has its digest."""
    keys, now_ms = store.api_keys, store.log_time_ms
    key = replace(operation.key, created_ms=now_ms, revoked_ms=0)
    if not is_valid_api_key(key):
        return ApiKeyChanged(ChangeStatus.INVALID)
    named = keys.named(key.name)
    if named is not None and named.is_active(now_ms):
        return ApiKeyChanged(ChangeStatus.TAKEN, named)
    if (same := keys.with_digest(key.digest)) is not None:
        return ApiKeyChanged(ChangeStatus.TAKEN, same)
    if named is None and len(keys) >= bounds.MAX_API_KEYS:
        inactive = [each for each in keys if not each.is_active(now_ms)]
        if not inactive:
            return ApiKeyChanged(ChangeStatus.FULL)
        keys.remove(min(inactive, key=lambda each: each.revoked_ms or each.expires_ms).name)
    keys.put(key)
    return ApiKeyChanged(ChangeStatus.CREATED, key)


def revoke_api_key(store: Store, operation: RevokeApiKey) -> ApiKeyChanged:
    """Mark a key as revoked. This cannot be undone."""
    key = store.api_keys.named(operation.name)
    if key is None:
        return ApiKeyChanged(ChangeStatus.UNKNOWN)
    if key.revoked_ms:
        return ApiKeyChanged(ChangeStatus.UNCHANGED, key)
    key = replace(key, revoked_ms=max(store.log_time_ms, 1))
    store.api_keys.put(key)
    return ApiKeyChanged(ChangeStatus.CHANGED, key)


def apply_audited(
    store: Store, operation: Audited, rules: Mapping[type, Callable[[Store, Any], object]]
) -> object:
    """Apply the wrapped operation by its rule, then emit the event unless nothing changed."""
    wrapped, note = operation.operation, operation.note
    if note is None:
        result = None if wrapped is None else rules[type(wrapped)](store, wrapped)
    else:
        result = apply_with_entry(store, operation, note, rules)
        if not note.emits_event:
            return result
    count = 0
    if isinstance(result, list):
        count = sum(item is ItemResult.ACCEPTED for item in result)
    status = getattr(result, "status", result)
    changed = status is ChangeStatus.CREATED or status is ChangeStatus.CHANGED
    changed = changed or status is WriteStatus.STORED
    if wrapped is None or changed or count:
        what = f"{operation.action} {operation.target}"
        store.events.add(
            EventKind.ADMIN_ACTION, 0, operation.queue, 0, 0, 0, count, 0, operation.key_name, what
        )
    return result
