"""The named limits, what is used of each key, and whether a use fits (decision 0047).

A key is stored only while it has an override, a lease, a hold, or a cost that still counts.

Keys have a share of the memory budget, so that they never keep jobs out. A limit may use what the
others leave of the *pool*, and at least its equal part of a reserve. At `_NEW_KEYS_PCT` of that,
the leader starts no job with a new key. The rest is for holds and for the windows of known keys.

That bound need not be exact. Each entry forgets a bounded number of keys, so the leader proposes
entries while new keys wait.

When a limit's room is used up, a known key counts two starts at the time of the later one. That
takes no memory, and never allows more than the rate.
"""

# Compiled with mypyc.

from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from timeball.cluster.state.indexes.memory import MemoryAccount
from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.limit_keys import (
    KeyState,
    compact_key_bytes,
    from_record,
    from_stored,
    key_bytes,
)
from timeball.cluster.state.model.rate_meter import RateMeter
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.feature_levels import BOUNDED_LIMITS
from timeball.cluster.state.schema.named_limits import (
    MAX_COST,
    PER_TENANT,
    Allowance,
    KeyRecord,
    LeaseShare,
    LimitDefinition,
    LimitKey,
    LimitUse,
    Override,
    OverrideRecord,
    PauseRecord,
)
from timeball.cluster.state.schema.settings import RateLimit

UNDECLARED: Final = "undeclared"
COST_TOO_HIGH: Final = "cost_too_high"
PAUSED: Final = "paused"
HELD: Final = "held"
MAX_CONCURRENCY: Final = "max_concurrency"
RATE_LIMIT: Final = "rate_limit"
"""These six say why a use does not fit. If several apply, the first is given."""
TOO_MANY_KEYS: Final = "too_many_keys"
"""The reason for a use that fits, but `lacks_memory`."""

LIMIT_BYTES: Final = 4_000
_PLACE_BYTES: Final = 300
_POOL_PART: Final = 4
_RESERVE_PART: Final = 16
"""The pool and the reserve are the budget divided by these."""
_MIN_POOL_BYTES: Final = 32 * 1024
_NEW_KEYS_PCT: Final = 90
_NEW_KEY_BYTES: Final = 1_000
"""What a key that is not stored yet is expected to take at most."""
_MAX_CHECK_MS: Final = 3_600_000
"""A key is checked at least this often, because its period or its hold may have been shortened."""
_PACKED_STEPS: Final = 4
"""Checking a packed key counts as this many steps of `trim`."""


class Obstacle(NamedTuple):
    """A key that does not allow a use. It lasts at least until `until_ms` (0: unknown)."""

    limit: str
    key: str
    reason: str
    until_ms: int = 0


class KeyUsage(NamedTuple):
    """What applies to one key, and how much of it is used."""

    allowance: Allowance
    paused: bool
    held_until_ms: int
    """0 if it is not held."""
    leased: int
    used: int
    """The cost that counts against its rate."""


class _Rule:
    """What the settings allow one key. Compiled code reads it faster than a struct."""

    def __init__(self, allowance: Allowance, paused: bool, held_until_ms: int) -> None:
        self.allowance = allowance
        self.places = allowance.max_concurrency
        self.rate = allowance.rate_limit
        self.max_cost = 0 if self.rate is None else allowance.max_cost
        self.is_bucket = self.rate is not None and self.rate.burst > 0
        self.paused = paused
        self.held_until_ms = held_until_ms


_NO_RULE: Final = _Rule(Allowance(), False, 0)


class _Keys:
    """The stored keys of one limit."""

    def __init__(self, limit: str) -> None:
        self.limit = limit
        self.states: dict[str, KeyState | bytes] = {}
        self.size = self.full_size = 0
        """Their parts of `NamedLimits._key_bytes` and `_full_key_bytes`."""


class NamedLimits:
    """Everything that the state has of named limits. The rules are in `features.named_limits`."""

    def __init__(self, memory: MemoryAccount) -> None:
        self._memory = memory
        self.is_bounded = False
        """Whether the feature level gives keys a share of the budget."""
        self.definitions: dict[str, LimitDefinition] = {}
        self.overrides: dict[str, dict[str, Override]] = {}
        """By limit and key. No inner dictionary is empty, here or in `_keys` and `_leased`."""
        self.paused_ms: dict[str, dict[str | None, int]] = {}
        """By limit and key (None: all keys), when a pause began, from `PAUSE_TIMES` on."""
        self.shares: dict[int, LeaseShare] = {}
        """By token, for the leases that use a limit."""
        self.size = 0
        """Of everything, with each key at its full size; see `counted_bytes`."""
        self._key_bytes = self._full_key_bytes = 0
        """Of all states and overrides: as they are stored, and as a part of `size`."""
        self._override_bytes = 0
        self.changed: list[tuple[str, str | None]] = []
        """The keys, or whole limits (None), that may allow more since the entry began."""
        self._keys: dict[str, _Keys] = {}
        self._rules: dict[str, _Rule] = {}
        """By limit, for the keys without an override."""
        self._leased: dict[str, dict[str, int]] = {}
        self._checks: list[tuple[int, str, str]] = []
        """A heap with the `check_ms`, limit and key of each state."""
        self._epoch = 0

    # Reading.

    def allowance(self, limit: str, key: str) -> Allowance | None:
        """Return what a key may use, or None if the limit is not declared."""
        rule = self._rule(limit, key)
        return None if rule is None else rule.allowance

    def rate(self, limit: str, key: str) -> RateLimit | None:
        return (self._rule(limit, key) or _NO_RULE).rate

    def max_cost(self, limit: str, key: str) -> int:
        """Return the highest cost that a key's rate can ever allow; `MAX_COST` without one."""
        return (self._rule(limit, key) or _NO_RULE).max_cost or MAX_COST

    def _rule(self, limit: str, key: str) -> _Rule | None:
        if key == PER_TENANT:  # an acquisition of a job without a tenant
            return _NO_RULE
        rule = self._rules.get(limit)
        override = self.override(limit, key) if self.overrides else None
        if rule is None or override is None:
            return rule
        paused = rule.paused or override.paused
        return _Rule(override.over(rule.allowance), paused, rule.held_until_ms)

    def override(self, limit: str, key: str) -> Override | None:
        """Return what an operator has set for one key, if anything."""
        overrides = self.overrides.get(limit)
        return None if overrides is None else overrides.get(key)

    def state(self, limit: str, key: str) -> KeyState | None:
        """Return a key's state for reading, unless the key is idle."""
        keys = self._keys.get(limit)
        stored = None if keys is None else keys.states.get(key)
        return None if stored is None else from_stored(stored, self._epoch)

    def _is_stored(self, limit: str, key: str) -> bool:
        keys = self._keys.get(limit)
        return keys is not None and key in keys.states

    def leased(self, limit: str, key: str) -> int:
        """Count the leases that have a place of a key."""
        leased = self._leased.get(limit)
        return 0 if leased is None else leased.get(key, 0)

    def has_place(self, execution: Execution, limit: str, key: str) -> bool:
        """Return whether a leased execution is among those that `leased` counts for a key."""
        share = self.shares.get(execution.token)
        return share is not None and (limit, key) in share.places and not execution.is_idle

    def leased_of(self, limit: str) -> int:
        """Count the places that leases have of all keys of a limit."""
        return sum(self._leased.get(limit, {}).values())

    def active_keys(self, limit: str) -> list[str]:
        """Return the keys that are leased or held, or were used recently."""
        stored = self._keys[limit].states if limit in self._keys else {}
        return list(dict.fromkeys([*stored, *self._leased.get(limit, {})]))

    def usage(self, limit: str, key: str, now_ms: int) -> KeyUsage:
        """Describe one key. That of a limit that is not declared has no allowance."""
        rule = self._rule(limit, key) or _NO_RULE
        state = self.state(limit, key)
        meter = None if state is None else state.meter_for(rule.rate)
        held_until_ms = max(rule.held_until_ms, 0 if state is None else state.held_until_ms)
        return KeyUsage(
            rule.allowance,
            rule.paused,
            held_until_ms if held_until_ms > now_ms else 0,
            self.leased(limit, key),
            0 if meter is None else meter.used(now_ms),
        )

    def obstacle(
        self, use: LimitUse, now_ms: int, more_places: int = 0, more_cost: int = 0
    ) -> Obstacle | None:
        """Return why a use does not fit now, if it does not. This is the rule of admission.

        `more_places` and `more_cost` count as if they had been granted.
        """
        limit = use.limit
        key = use.key
        cost = use.cost
        rule = self._rule(limit, key)
        if rule is None:
            # Jobs may arrive before the code that declares their limit, and must not run without
            # it.
            return Obstacle(limit, key, UNDECLARED)
        if 0 < rule.max_cost < cost:
            return Obstacle(limit, key, COST_TOO_HIGH)
        if rule.paused:
            return Obstacle(limit, key, PAUSED)
        state = self.state(limit, key)
        held_until_ms = max(rule.held_until_ms, 0 if state is None else state.held_until_ms)
        if held_until_ms > now_ms:
            return Obstacle(limit, key, HELD, held_until_ms)
        if rule.places and rule.places <= self.leased(limit, key) + more_places:
            return Obstacle(limit, key, MAX_CONCURRENCY)
        # A resumption costs nothing, and needs only a place.
        if rule.rate is None or not cost:
            return None
        meter = None if state is None else state.meter_for(rule.rate)
        if cost + more_cost <= (rule.max_cost if meter is None else meter.capacity(now_ms)):
            return None
        at_ms = None if meter is None else meter.available_at_ms(cost + more_cost)
        return Obstacle(limit, key, RATE_LIMIT, min(at_ms or 0, MAX_TIME_MS))

    def is_bucket(self, use: LimitUse) -> bool:
        """Return whether a key's rate has a burst. A bucket cannot count a start ahead of time."""
        return (self._rule(use.limit, use.key) or _NO_RULE).is_bucket

    # The share of the budget.

    @property
    def counted_bytes(self) -> int:
        """What counts against the budget, which may have shrunk since the keys were stored."""
        # Until the feature level bounds the keys, all nodes must count as the older releases do.
        if not self.is_bounded:
            return self.size
        share = self._memory.limit // _POOL_PART + self._memory.limit // _RESERVE_PART
        return self.size - self._full_key_bytes + min(self._key_bytes, share)

    @property
    def next_check_ms(self) -> int:
        """The time from which an entry may forget a key."""
        return self._checks[0][0] if self._checks else 0

    def free_keys(self, limit: str) -> int:
        """Return how many new keys a limit has memory for. It always has memory for a first one."""
        return max(-(-self._free_bytes(limit, _NEW_KEYS_PCT) // _NEW_KEY_BYTES), 0)

    def lacks_memory(self, use: LimitUse, more_keys: int = 0) -> bool:
        """Return whether a use needs a new key, for which there is no memory after `more_keys`."""
        limit = use.limit
        key = use.key
        if not self.is_bounded or self.free_keys(limit) > more_keys or self._is_stored(limit, key):
            return False
        # Only a cost against a rate stores a key. Places are counted with their leases.
        return use.cost > 0 and self.rate(limit, key) is not None

    def fits(self, limit: str, size: int) -> bool:
        """Return whether the keys of a limit may grow by this much."""
        return not self.is_bounded or size <= self._free_bytes(limit, 100)

    def fits_override(self, override: Override) -> bool:
        """Overrides never run out, so they get half of the pool. Only pauses may use the rest."""
        max_bytes = self._pool_bytes() // (1 if override.paused else 2)
        return not self.is_bounded or self._override_bytes < max_bytes

    def _pool_bytes(self) -> int:
        return max(self._memory.limit // _POOL_PART, _MIN_POOL_BYTES)

    def _free_bytes(self, limit: str, percent: int) -> int:
        keys = self._keys.get(limit)
        own = 0 if keys is None else keys.size
        reserved = self._memory.limit // _RESERVE_PART // max(len(self.definitions), 1)
        allowed = max(self._pool_bytes() - (self._key_bytes - own), reserved, _NEW_KEY_BYTES)
        return allowed // 100 * percent - own

    # Changing.

    def adopt_level(self, level: int) -> None:
        """Follow the cluster's feature level."""
        self.is_bounded = level >= BOUNDED_LIMITS

    def define(self, definition: LimitDefinition) -> None:
        """Add or replace a limit."""
        name = definition.name
        self.size += 0 if name in self.definitions else LIMIT_BYTES
        self.definitions[name] = definition
        paused = definition.override.paused
        held_until_ms = definition.held_until_ms
        self._rules[name] = _Rule(definition.allowance, paused, held_until_ms)
        self.changed.append((name, None))

    def delete(self, limit: str) -> None:
        """Remove a limit with its overrides, and once keys are bounded with what they have used."""
        for key in self.overrides.pop(limit, {}):
            self._count_override(key, -1)
        del self.definitions[limit], self._rules[limit]
        self.paused_ms.pop(limit, None)
        self.size -= LIMIT_BYTES
        if self.is_bounded and (keys := self._keys.pop(limit, None)) is not None:
            # Their checks go too, because `trim` expects a state for each.
            self._count_keys(-keys.size, -keys.full_size)
            self._checks = [check for check in self._checks if check[1] != limit]
            heapify(self._checks)
        self.changed.append((limit, None))

    def set_override(self, limit: str, key: str, override: Override | None) -> None:
        """Replace or remove the override of a key."""
        overrides = self.overrides.setdefault(limit, {})
        if overrides.pop(key, None) is not None:
            self._count_override(key, -1)
        if override is not None:
            overrides[key] = override
            self._count_override(key, 1)
        elif not overrides:
            del self.overrides[limit]
        self.changed.append((limit, key))

    def record_pause(self, limit: str, key: str | None, paused: bool, now_ms: int) -> None:
        """Keep the time of a pause until it ends."""
        times = self.paused_ms.setdefault(limit, {})
        times.setdefault(key, now_ms)
        if not paused:
            del times[key]
        if not times:
            del self.paused_ms[limit]

    def set_hold_end(self, limit: str, key: str, now_ms: int, until_ms: int) -> None:
        state = self._take(limit, key, now_ms)
        state.held_until_ms = until_ms
        self._put(limit, key, state)
        self.changed.append((limit, key))

    def charge(self, use: LimitUse, now_ms: int, claimed_ms: int) -> None:
        """Count the cost of work that may start from `claimed_ms` on, if its key has a rate."""
        limit = use.limit
        key = use.key
        cost = use.cost
        rate = self.rate(limit, key)
        if rate is not None and cost:
            idle_ms = now_ms + (0 if rate.burst else rate.per_ms)
            state = self._take(limit, key, self._check_ms(now_ms, idle_ms))
            slots = state.slots
            meter = state.meter_for(rate) or RateMeter(rate)
            meter.add(now_ms, claimed_ms, cost)
            state.meter = meter
            state.changed_ms = now_ms
            self._bound_growth(limit, key, meter, slots)
            self._put(limit, key, state)

    def correct(self, use: LimitUse, now_ms: int, charged_ms: int, started_ms: int = 0) -> None:
        """Move a cost that was charged at `charged_ms` to its start. Without one, give it back."""
        limit = use.limit
        key = use.key
        cost = use.cost
        if not cost or not self._is_stored(limit, key):
            return
        state = self._take(limit, key, now_ms)
        slots = state.slots
        meter = state.meter
        if meter is not None:
            if started_ms:
                meter.note_start(now_ms, charged_ms, started_ms, cost)
            else:
                meter.give_back(now_ms, charged_ms, cost)
            state.changed_ms = now_ms
            self._bound_growth(limit, key, meter, slots)
            self.changed.append((limit, key))
        self._put(limit, key, state)

    def _bound_growth(self, limit: str, key: str, meter: RateMeter, slots: int) -> None:
        """Take a window back to the `slots` that it had, if its limit has no memory for more."""
        window = meter.window
        has_grown = window is not None and 0 < slots < window.slots
        if has_grown and not self.fits(limit, key_bytes(key, slots + 1)):
            assert window is not None
            window.merge_closest()

    def set_share(self, token: int, share: LeaseShare | None, counts: bool) -> None:
        """Replace or remove the share of a lease. `counts` is False while the lease is idle."""
        if (before := self.shares.pop(token, None)) is not None:
            self._count(before.places, -1, counts)
        if share is not None:
            self.shares[token] = share
            self._count(share.places, 1, counts)

    def count_places(self, token: int, one: int) -> None:
        """Let a lease take (1) or leave (-1) the places of its share, if it has one."""
        if (share := self.shares.get(token)) is not None:
            self._count_places(share.places, one)

    def _count(self, places: tuple[LimitKey, ...], one: int, counts: bool) -> None:
        self.size += one * _PLACE_BYTES * (1 + len(places))
        if counts:
            self._count_places(places, one)

    def _count_places(self, places: tuple[LimitKey, ...], one: int) -> None:
        for place in places:
            limit, key = place
            leased = self._leased.get(limit)
            if leased is None:
                leased = self._leased[limit] = {}
            add_count(leased, key, one)
            if not leased:
                del self._leased[limit]
            if one < 0:
                self.changed.append(place)

    def trim(self, now_ms: int, steps: int) -> None:
        """Forget keys that have become idle, looking at no more than `steps`."""
        checks = self._checks
        while checks and checks[0][0] <= now_ms and steps > 0:
            _, limit, key = heappop(checks)
            state = self._take(limit, key, now_ms)
            steps -= _PACKED_STEPS if self.is_bounded and state.is_packed else 1
            meter = state.meter_for(self.rate(limit, key))
            idle_ms = max(state.held_until_ms, 0 if meter is None else meter.unused_at_ms())
            if idle_ms > now_ms:
                state.check_ms = self._check_ms(now_ms, idle_ms)
                self._put(limit, key, state)
                heappush(checks, (state.check_ms, limit, key))
                continue
            del self._keys[limit].states[key]
            if not self._keys[limit].states:
                del self._keys[limit]

    def _check_ms(self, now_ms: int, idle_ms: int) -> int:
        return min(idle_ms, now_ms + _MAX_CHECK_MS) if self.is_bounded else idle_ms

    def rewind(self, from_ms: int, now_ms: int) -> None:
        """Set log time back from `from_ms`. A hold keeps the time that it had left."""

        def rewound(until_ms: int) -> int:
            return now_ms + until_ms - from_ms if until_ms > from_ms else 0

        for times in self.paused_ms.values():
            times.update({paused: min(at_ms, now_ms) for paused, at_ms in times.items()})
        for definition in list(self.definitions.values()):
            self.define(replace(definition, held_until_ms=rewound(definition.held_until_ms)))
        for limit, keys in self._keys.items():
            for key in keys.states:
                state = self._take(limit, key, now_ms)
                state.changed_ms = min(state.changed_ms, now_ms)
                # Each key is checked again at once, because its old time may now be far ahead.
                state.check_ms = now_ms
                state.held_until_ms = rewound(state.held_until_ms)
                if state.meter is not None:
                    state.meter.rewind(now_ms)
                self._put(limit, key, state)
        self._checks = sorted([(now_ms, limit, key) for _, limit, key in self._checks])

    def _take(self, limit: str, key: str, check_ms: int) -> KeyState:
        """Return a key's state for a change. It is not counted until `_put` has stored it.

        A new one is first checked at `check_ms`.
        """
        keys = self._keys.get(limit)
        if keys is None:
            keys = self._keys[limit] = _Keys(limit)
        stored = keys.states.get(key)
        if stored is None:
            heappush(self._checks, (check_ms, keys.limit, key))
            return KeyState(self._epoch, check_ms)
        state = from_stored(stored, self._epoch)
        self._count_state(keys, key, state.slots, stored is not state, -1)
        # A snapshot in progress may hold a state from an earlier epoch, so that one is copied.
        is_shared = state.epoch != self._epoch
        return from_record(state.record(limit, key), self._epoch) if is_shared else state

    def _put(self, limit: str, key: str, state: KeyState) -> None:
        keys = self._keys[limit]
        stored = keys.states[key] = state.stored()
        self._count_state(keys, key, state.slots, stored is not state, 1)

    def _count_state(self, keys: _Keys, key: str, slots: int, is_packed: bool, one: int) -> None:
        full_size = one * key_bytes(key, slots)
        size = one * compact_key_bytes(key, slots) if is_packed else full_size
        keys.size += size
        keys.full_size += full_size
        self._count_keys(size, full_size)

    def _count_override(self, key: str, one: int) -> None:
        size = one * compact_key_bytes(key)
        self._override_bytes += size
        self._count_keys(size, one * key_bytes(key))

    def _count_keys(self, size: int, full_size: int) -> None:
        self._key_bytes += size
        self._full_key_bytes += full_size
        self.size += full_size

    # Snapshots.

    def records(self) -> Iterator[Any]:
        """Return everything as it is now. Later changes do not affect it, and copy no record."""
        # From now on, `_take` copies each state before it changes.
        self._epoch += 1
        return _records(
            list(self.definitions.values()),
            {limit: overrides.copy() for limit, overrides in self.overrides.items()},
            {limit: keys.states.copy() for limit, keys in self._keys.items()},
            list(self.shares.values()),
            {limit: times.copy() for limit, times in self.paused_ms.items()},
        )

    def load_key(self, record: KeyRecord) -> KeyState:
        """Add the state of a key from a snapshot."""
        # This call only creates the limit's table and the key's check.
        self._take(record.limit, record.key, record.check_ms)
        state = from_record(record, self._epoch)
        self._put(record.limit, record.key, state)
        return state


def _records(
    definitions: list[LimitDefinition],
    overrides: dict[str, dict[str, Override]],
    states: dict[str, dict[str, KeyState | bytes]],
    shares: list[LeaseShare],
    pauses: dict[str, dict[str | None, int]],
) -> Iterator[Any]:
    yield from definitions
    for limit, by_key in overrides.items():
        for key, override in by_key.items():
            yield OverrideRecord(limit, key, override)
    for limit, of_limit in states.items():
        for key, stored in of_limit.items():
            yield from_stored(stored, 0).record(limit, key)
    yield from shares
    for limit, times in pauses.items():
        for paused, at_ms in times.items():
            yield PauseRecord(limit, paused, at_ms)
