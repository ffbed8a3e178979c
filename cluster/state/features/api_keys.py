"""Creating and revoking API keys.

A revoked or expired key stays listed until a new key takes its name or needs its place.
"""

from __future__ import annotations

from msgspec.structs import replace

from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.api_keys import ApiKey
from timeball.cluster.state.schema.operations import CreateApiKey, RevokeApiKey
from timeball.cluster.state.schema.results import ApiKeyChanged, ChangeStatus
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


def _records(store: Store) -> list[ApiKey]:
    return list(store.api_keys)


def _load(store: Store, key: ApiKey) -> str | None:
    keys = store.api_keys
    if not is_valid_api_key(key) or keys.named(key.name) or keys.with_digest(key.digest):
        return f"API key {key.name!r} is invalid or appears twice"
    if not all(0 <= time_ms <= bounds.MAX_TIME_MS for time_ms in (key.created_ms, key.revoked_ms)):
        return "a time is out of range"
    keys.put(key)
    return None


def _rewind(store: Store, _from_ms: int) -> None:
    now_ms = store.log_time_ms
    for key in store.api_keys:  # an expiry is an absolute time, and stays
        created_ms, revoked_ms = min(key.created_ms, now_ms), min(key.revoked_ms, now_ms)
        store.api_keys.put(replace(key, created_ms=created_ms, revoked_ms=revoked_ms))


FEATURE: Feature = Feature(
    rules={CreateApiKey: create_api_key, RevokeApiKey: revoke_api_key},
    sections=(Section(13, feature_levels.API_KEYS, ApiKey, _records, _load),),
    rewind=_rewind,
)
