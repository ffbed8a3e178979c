"""Creating and revoking API keys, and recording their use.

A revoked or expired key stays listed until a new key takes its name or needs its place.
"""

from msgspec.structs import replace

from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.api_keys import ApiKey, KeyUse
from timeball.cluster.state.schema.operations import CreateApiKey, RecordKeyUse, RevokeApiKey
from timeball.cluster.state.schema.results import ApiKeyChanged, ChangeStatus
from timeball.cluster.state.schema.validation import is_valid_api_key
from timeball.cluster.state.store import Store


def create_api_key(store: Store, operation: CreateApiKey) -> ApiKeyChanged:
    """Store a key, unless an active key has its name or any stored key has its digest."""
    keys = store.api_keys
    now_ms = store.log_time_ms
    key = replace(operation.key, created_ms=now_ms, revoked_ms=0)
    if not is_valid_api_key(key):
        return ApiKeyChanged(ChangeStatus.INVALID)
    named = keys.named(key.name)
    if named is not None and named.is_active(now_ms):
        return ApiKeyChanged(ChangeStatus.TAKEN, named)
    # Inactive keys count too, or a revoked secret could be made valid again.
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
    # The time is at least 1, because 0 means that the key is not revoked.
    key = replace(key, revoked_ms=max(store.log_time_ms, 1))
    store.api_keys.put(key)
    return ApiKeyChanged(ChangeStatus.CHANGED, key)


def record_key_use(store: Store, operation: RecordKeyUse) -> None:
    """Record the present log time as a use, unless the key is gone."""
    keys = store.api_keys
    digest = operation.digest
    now_ms = store.log_time_ms
    if keys.with_digest(digest) is not None:
        old = keys.uses.get(digest)
        # The warning about an expiring key compares its silence with this, so that a key which is
        # used only now and then still counts as in use.
        pause_ms = 0 if old is None else max(old.longest_pause_ms, now_ms - old.last_ms)
        keys.uses[digest] = KeyUse(digest, now_ms, pause_ms)


def _use_records(store: Store) -> list[KeyUse]:
    # Snapshots must be equal on all nodes, whatever order their dicts have.
    return [use for _, use in sorted(store.api_keys.uses.items())]


def _load_use(store: Store, use: KeyUse) -> str | None:
    if store.api_keys.with_digest(use.digest) is None or not 0 <= use.last_ms <= store.log_time_ms:
        return "the use of an API key is invalid"
    store.api_keys.uses[use.digest] = use
    return None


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
        created_ms = min(key.created_ms, now_ms)
        revoked_ms = min(key.revoked_ms, now_ms)
        store.api_keys.put(replace(key, created_ms=created_ms, revoked_ms=revoked_ms))
    for digest, use in store.api_keys.uses.items():
        if use.last_ms > now_ms:  # its longest pause was the leap
            store.api_keys.uses[digest] = KeyUse(digest, now_ms, 0)


FEATURE: Feature = Feature(
    rules={
        CreateApiKey: create_api_key,
        RevokeApiKey: revoke_api_key,
        RecordKeyUse: record_key_use,
    },
    sections=(
        Section(13, feature_levels.API_KEYS, ApiKey, _records, _load),
        # Sections load in the order of their numbers, so each use finds its key.
        Section(61, feature_levels.KEY_USES, KeyUse, _use_records, _load_use),
    ),
    rewind=_rewind,
)
