"""Declaring, configuring, holding and deleting named limits. `apply.limit_usage` enforces them."""

from msgspec.structs import replace

from timeball.cluster.state.apply.durable.overdraft import fits_control
from timeball.cluster.state.hooks import Feature, Section
from timeball.cluster.state.indexes.named_limits import LIMIT_BYTES
from timeball.cluster.state.model.limit_keys import key_bytes
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.bounds import MAX_KEY_CHARS, MAX_QUEUE_CHARS, MAX_TIME_MS
from timeball.cluster.state.schema.declarations import MAX_SUPERSEDED_LIMITS
from timeball.cluster.state.schema.named_limits import (
    MAX_HOLD_MS,
    MAX_LIMITS,
    NO_OVERRIDE,
    Allowance,
    AnyLimitRecord,
    KeyRecord,
    LeaseShare,
    LimitDefinition,
    Override,
    OverrideRecord,
    PauseRecord,
)
from timeball.cluster.state.schema.operations import (
    ConfigureLimit,
    DeclareLimit,
    DeleteLimit,
    HoldLimit,
)
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.validation import is_valid_allowance
from timeball.cluster.state.store import Store


def declare_limit(store: Store, operation: DeclareLimit) -> ChangeStatus:
    """Record what the code declares, if the leader's decision was based on the current state."""
    before = store.limits.definitions.get(operation.name) or LimitDefinition(operation.name)
    old = before.declared
    new = operation.allowance
    if old != operation.expected:
        return ChangeStatus.UNCHANGED if old == new else ChangeStatus.OTHER_VERSION
    # By these the leader recognises a worker with older code, which must not undo a deploy.
    earlier = [each for each in (old, *before.superseded) if each is not None and each != new]
    superseded = tuple(earlier[:MAX_SUPERSEDED_LIMITS])
    changes = {"app": operation.app, "declared": new, "superseded": superseded}
    return _define(store, replace(before, **changes))


def configure_limit(store: Store, operation: ConfigureLimit) -> ChangeStatus:
    """Change the override of a whole limit, or of one key."""
    status = _configure(store, operation)
    paused = operation.paused
    is_applied = status in (ChangeStatus.CREATED, ChangeStatus.CHANGED)
    sets_pause = operation.reset or paused is not None
    if is_applied and sets_pause and store.level >= feature_levels.PAUSE_TIMES:
        store.limits.record_pause(operation.name, operation.key, bool(paused), store.log_time_ms)
    return status


def _configure(store: Store, operation: ConfigureLimit) -> ChangeStatus:
    limits = store.limits
    name = operation.name
    key = operation.key
    definition = limits.definitions.get(name)
    has_allowance = operation.max_concurrency != -1 or operation.rate_limit is not None
    # Jobs wait for an unknown limit. Creating one without an allowance would let them all run.
    if definition is None and (key is not None or not has_allowance):
        return ChangeStatus.UNKNOWN
    if key is None:
        definition = definition or LimitDefinition(name)
        override = _changed(definition.override, operation)
        return _define(store, replace(definition, override=override))
    before = limits.override(name, key) or NO_OVERRIDE
    override = _changed(before, operation)
    if not is_valid_override(key, override):
        return ChangeStatus.INVALID
    if override == before:
        return ChangeStatus.UNCHANGED
    # A pause may go beyond the room for new work: an operator needs it when the cluster is full.
    size = key_bytes(key)
    has_room = fits_control(store, size) if override.paused else size <= store.memory.free
    if before is NO_OVERRIDE and not (has_room and limits.fits_override(override)):
        return ChangeStatus.NO_MEMORY
    limits.set_override(name, key, None if override == NO_OVERRIDE else override)
    return ChangeStatus.CHANGED


def _changed(before: Override, operation: ConfigureLimit) -> Override:
    before = NO_OVERRIDE if operation.reset else before
    places = operation.max_concurrency
    return Override(
        before.max_concurrency if places == -1 else places,
        operation.rate_limit or before.rate_limit,
        before.paused if operation.paused is None else operation.paused,
    )


def hold_limit(store: Store, operation: HoldLimit) -> ChangeStatus:
    """Set the time before which a limit, or one key of it, grants nothing."""
    limits = store.limits
    name = operation.name
    key = operation.key
    now_ms = store.log_time_ms
    definition = limits.definitions.get(name)
    if definition is None:
        return ChangeStatus.UNKNOWN
    if len(key or "") > MAX_KEY_CHARS:
        return ChangeStatus.INVALID
    held = definition if key is None else limits.state(name, key)
    before_ms = max(0 if held is None else held.held_until_ms, now_ms)
    until_ms = max(operation.until_ms or now_ms + operation.delay_ms, now_ms)
    until_ms = min(until_ms, now_ms + MAX_HOLD_MS, MAX_TIME_MS)
    # Many jobs may ask for a hold at once, and a shorter one must not end a longer one.
    if until_ms == before_ms or (until_ms < before_ms and not operation.shorten):
        return ChangeStatus.UNCHANGED
    if key is None:
        limits.define(replace(definition, held_until_ms=until_ms))
        return ChangeStatus.CHANGED
    if held is None:  # the key has no record yet
        size = key_bytes(key)
        if not (fits_control(store, size) and limits.fits(name, size)):
            return ChangeStatus.NO_MEMORY
    limits.set_hold_end(name, key, now_ms, until_ms)
    return ChangeStatus.CHANGED


def delete_limit(store: Store, operation: DeleteLimit) -> ChangeStatus:
    """Delete a limit with its overrides."""
    if operation.name not in store.limits.definitions:
        return ChangeStatus.UNKNOWN
    store.limits.delete(operation.name)
    return ChangeStatus.CHANGED


def _define(store: Store, definition: LimitDefinition) -> ChangeStatus:
    """A new limit may use all of the budget, because jobs that fill it may be waiting for it."""
    definitions = store.limits.definitions
    before = definitions.get(definition.name)
    if not is_valid_definition(definition):
        return ChangeStatus.INVALID
    if definition == before:
        return ChangeStatus.UNCHANGED
    if before is None and len(definitions) >= MAX_LIMITS:
        return ChangeStatus.FULL
    if before is None and not fits_control(store, LIMIT_BYTES):
        return ChangeStatus.NO_MEMORY
    store.limits.define(definition)
    return ChangeStatus.CREATED if before is None else ChangeStatus.CHANGED


def is_valid_definition(definition: LimitDefinition) -> bool:
    """Check the names and the allowances."""
    return (
        0 < len(definition.name) <= MAX_QUEUE_CHARS
        and len(definition.app) <= MAX_QUEUE_CHARS
        and len(definition.superseded) <= MAX_SUPERSEDED_LIMITS
        and is_valid_allowance(definition.declared or Allowance())
        and is_valid_override("", definition.override)
    )


def is_valid_override(key: str, override: Override) -> bool:
    """Check a key and its override."""
    return len(key) <= MAX_KEY_CHARS and is_valid_allowance(override.over(Allowance()))


def _load(store: Store, record: AnyLimitRecord) -> str | None:
    limits = store.limits
    match record:
        case LimitDefinition(name):
            if name in limits.definitions or not is_valid_definition(record):
                return f"limit {name!r} is invalid or appears twice"
            limits.define(record)
        case OverrideRecord(limit, key, override):
            if limit not in limits.definitions or not is_valid_override(key, override):
                return f"the override of key {key!r} of limit {limit!r} is invalid"
            limits.set_override(limit, key, override)
        case KeyRecord(limit, key):
            is_new = limits.state(limit, key) is None
            meter = limits.load_key(record).meter
            if not is_new or not (meter is None or meter.is_valid(store.log_time_ms)):
                return f"the usage of key {key!r} of limit {limit!r} is invalid or appears twice"
        case LeaseShare(token):
            # Jobs are loaded before this section, so the lease must be known.
            if token not in store.leased or token in limits.shares:
                return f"the share of lease {token} has no lease or appears twice"
            limits.set_share(token, record, not store.leased[token].is_idle)
        case PauseRecord():
            if record.limit not in limits.definitions:
                return f"limit {record.limit!r} is paused, but does not exist"
            limits.record_pause(record.limit, record.key, True, record.paused_ms)
    # That list tells the leader what an entry has changed, and loading is no entry.
    limits.changed.clear()
    return None


FEATURE: Feature = Feature(
    rules={
        DeclareLimit: declare_limit,
        ConfigureLimit: configure_limit,
        HoldLimit: hold_limit,
        DeleteLimit: delete_limit,
    },
    sections=(
        Section(
            23,
            feature_levels.NAMED_LIMITS,
            AnyLimitRecord,
            lambda store: store.limits.records(),
            _load,
        ),
    ),
    rewind=lambda store, from_ms: store.limits.rewind(from_ms, store.log_time_ms),
)
