"""The named limits, what is used of each key, and whether a use fits (decision 0047).

A key is stored only while it has an override, a lease, a hold, or a cost that still counts.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.rate_meter import RateMeter
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.sizes import string_bytes
from timeball.cluster.state.schema.named_limits import (
    Allowance,
    KeyRecord,
    LeaseShare,
    LimitDefinition,
    LimitKey,
    LimitUse,
    Override,
    OverrideRecord,
)
from timeball.cluster.state.schema.settings import RateLimit

UNDECLARED: Final = "undeclared"
COST_TOO_HIGH: Final = "cost_too_high"
PAUSED: Final = "paused"
HELD: Final = "held"
MAX_CONCURRENCY: Final = "max_concurrency"
RATE_LIMIT: Final = "rate_limit"
OBSTACLES: Final = (UNDECLARED, COST_TOO_HIGH, PAUSED, HELD, MAX_CONCURRENCY, RATE_LIMIT)
"""Why a use does not fit. If several apply, the first is given."""

LIMIT_BYTES: Final = 4_000
KEY_BYTES: Final = 700
"""An override, or a key's state without its window."""
_SLOT_BYTES: Final = 64
_PLACE_BYTES: Final = 300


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


class KeyState:
    """The recent costs of one key, and its hold."""

    __slots__ = ("changed_ms", "check_ms", "epoch", "held_until_ms", "meter", "size")

    def __init__(self, epoch: int, check_ms: int) -> None:
        self.meter: RateMeter | None = None
        self.changed_ms = 0
        """When the meter last changed. If the rate has changed since, it is carried over then."""
        self.held_until_ms = 0
        self.check_ms = check_ms
        """When `trim` next looks whether it can be forgotten."""
        self.epoch = epoch
        """Unless this is the index's, a snapshot may be reading it, so it must not change."""
        self.size = 0

    def meter_for(self, rate: RateLimit | None) -> RateMeter | None:
        """Return the meter as it is under this rate limit."""
        meter = self.meter
        if meter is None or rate is None:
            return None
        return meter if meter.rate == rate else meter.carried_over(rate, self.changed_ms)


class NamedLimits:
    """Everything that the state has of named limits. The rules are in `apply.named_limits`."""

    def __init__(self) -> None:
        self.definitions: dict[str, LimitDefinition] = {}
        self.overrides: dict[str, dict[str, Override]] = {}
        """By limit and key. No inner dictionary is empty, here or in `_states` and `_leased`."""
        self.shares: dict[int, LeaseShare] = {}
        """By token, for the leases that use a limit."""
        self.size = 0
        self.changed: list[tuple[str, str | None]] = []
        """The keys, or whole limits (None), that may allow more since the entry began."""
        self._states: dict[str, dict[str, KeyState]] = {}
        self._allowances: dict[str, Allowance] = {}
        self._leased: dict[str, dict[str, int]] = {}
        self._checks: list[tuple[int, str, str]] = []
        """A heap with the `check_ms`, limit and key of each state."""
        self._epoch = 0

    # Reading.

    def allowance(self, limit: str, key: str) -> Allowance | None:
        """Return what a key may use, or None if the limit is not declared."""
        allowance, override = self._allowances.get(limit), self.override(limit, key)
        return allowance if allowance is None or override is None else override.over(allowance)

    def override(self, limit: str, key: str) -> Override | None:
        """Return what an operator has set for one key, if anything."""
        overrides = self.overrides.get(limit)
        return None if overrides is None else overrides.get(key)

    def state(self, limit: str, key: str) -> KeyState | None:
        """Return a key's state for reading, unless the key is idle."""
        states = self._states.get(limit)
        return None if states is None else states.get(key)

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
        return list(dict.fromkeys([*self._states.get(limit, {}), *self._leased.get(limit, {})]))

    def usage(self, limit: str, key: str, now_ms: int) -> KeyUsage:
        """Describe one key. That of a limit that is not declared has no allowance."""
        definition = self.definitions.get(limit) or LimitDefinition(limit)
        allowance, state = self.allowance(limit, key) or Allowance(), self.state(limit, key)
        meter = None if state is None else state.meter_for(allowance.rate_limit)
        held_until_ms = max(definition.held_until_ms, 0 if state is None else state.held_until_ms)
        return KeyUsage(
            allowance,
            self._is_paused(definition, key),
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
        limit, key, cost = use.limit, use.key, use.cost
        allowance = self.allowance(limit, key)
        if allowance is None:
            return Obstacle(limit, key, UNDECLARED)
        rate = allowance.rate_limit
        highest = 0 if rate is None else rate.burst or rate.executions
        if 0 < highest < cost:
            return Obstacle(limit, key, COST_TOO_HIGH)
        definition, state = self.definitions[limit], self.state(limit, key)
        if self._is_paused(definition, key):
            return Obstacle(limit, key, PAUSED)
        held_until_ms = max(definition.held_until_ms, 0 if state is None else state.held_until_ms)
        if held_until_ms > now_ms:
            return Obstacle(limit, key, HELD, held_until_ms)
        if 0 < allowance.max_concurrency <= self.leased(limit, key) + more_places:
            return Obstacle(limit, key, MAX_CONCURRENCY)
        if rate is None or not cost:
            return None
        meter = None if state is None else state.meter_for(rate)
        if cost + more_cost <= (highest if meter is None else meter.capacity(now_ms)):
            return None
        at_ms = None if meter is None else meter.available_at_ms(cost + more_cost)
        return Obstacle(limit, key, RATE_LIMIT, at_ms or 0)

    def _is_paused(self, definition: LimitDefinition, key: str) -> bool:
        override = self.override(definition.name, key)
        return definition.override.paused or (override is not None and override.paused)

    # Changing.

    def define(self, definition: LimitDefinition) -> None:
        """Add or replace a limit."""
        name = definition.name
        self.size += 0 if name in self.definitions else LIMIT_BYTES
        self.definitions[name] = definition
        self._allowances[name] = definition.allowance
        self.changed.append((name, None))

    def delete(self, limit: str) -> None:
        """Remove a limit with its overrides. What its keys have used runs out by itself."""
        del self.definitions[limit], self._allowances[limit]
        self.size -= LIMIT_BYTES + sum([key_bytes(key) for key in self.overrides.pop(limit, {})])
        self.changed.append((limit, None))

    def set_override(self, limit: str, key: str, override: Override | None) -> None:
        """Replace or remove the override of a key."""
        overrides = self.overrides.setdefault(limit, {})
        if overrides.pop(key, None) is not None:
            self.size -= key_bytes(key)
        if override is not None:
            overrides[key] = override
            self.size += key_bytes(key)
        elif not overrides:
            del self.overrides[limit]
        self.changed.append((limit, key))

    def hold(self, limit: str, key: str, now_ms: int, until_ms: int) -> None:
        """Set the end of a key's hold."""
        state = self._to_change(limit, key, now_ms)
        state.held_until_ms = until_ms
        self._measure(key, state)
        self.changed.append((limit, key))

    def charge(self, use: LimitUse, now_ms: int) -> None:
        """Count a cost against its key's rate, if it has one."""
        allowance = self.allowance(use.limit, use.key)
        rate = None if allowance is None else allowance.rate_limit
        if rate is not None and use.cost:
            state = self._to_change(use.limit, use.key, now_ms)
            meter = state.meter_for(rate) or RateMeter(rate)
            meter.add(now_ms, now_ms, use.cost)
            state.meter, state.changed_ms = meter, now_ms
            self._measure(use.key, state)

    def correct(self, use: LimitUse, now_ms: int, charged_ms: int, started_ms: int = 0) -> None:
        """Move a cost that was charged at `charged_ms` to its start. Without one, give it back."""
        if not use.cost or self.state(use.limit, use.key) is None:
            return
        state = self._to_change(use.limit, use.key, now_ms)
        if state.meter is None:
            return
        if started_ms:
            state.meter.note_start(now_ms, charged_ms, started_ms, use.cost)
        else:
            state.meter.give_back(now_ms, charged_ms, use.cost)
        state.changed_ms = now_ms
        self._measure(use.key, state)
        self.changed.append((use.limit, use.key))

    def set_share(self, token: int, share: LeaseShare | None, counts: bool) -> None:
        """Replace or remove the share of a lease. `counts` is False while the lease is idle."""
        if counts:
            self.count_places(token, -1)
        if (before := self.shares.pop(token, None)) is not None:
            self.size -= _PLACE_BYTES * (1 + len(before.places))
        if share is not None:
            self.shares[token] = share
            self.size += _PLACE_BYTES * (1 + len(share.places))
            if counts:
                self.count_places(token, 1)

    def count_places(self, token: int, one: int) -> None:
        """Let a lease take (1) or leave (-1) the places of its share, if it has one."""
        share = self.shares.get(token)
        places: tuple[LimitKey, ...] = () if share is None else share.places
        for limit, key in places:
            leased = self._leased.setdefault(limit, {})
            add_count(leased, key, one)
            if not leased:
                del self._leased[limit]
            if one < 0:
                self.changed.append((limit, key))

    def trim(self, now_ms: int, steps: int) -> None:
        """Forget keys that have become idle, looking at no more than `steps`."""
        checks = self._checks
        while checks and checks[0][0] <= now_ms and steps:
            steps -= 1
            _, limit, key = heappop(checks)
            states, allowance = self._states[limit], self.allowance(limit, key)
            state = states[key]
            meter = state.meter_for(None if allowance is None else allowance.rate_limit)
            idle_ms = max(state.held_until_ms, 0 if meter is None else meter.unused_at_ms())
            if idle_ms > now_ms:
                self._to_change(limit, key, now_ms).check_ms = idle_ms
                heappush(checks, (idle_ms, limit, key))
                continue
            self.size -= states.pop(key).size
            if not states:
                del self._states[limit]

    def rewind(self, from_ms: int, now_ms: int) -> None:
        """Set log time back from `from_ms`. A hold keeps the time that it had left."""

        def rewound(until_ms: int) -> int:
            return now_ms + until_ms - from_ms if until_ms > from_ms else 0

        for definition in list(self.definitions.values()):
            self.define(replace(definition, held_until_ms=rewound(definition.held_until_ms)))
        for limit, states in self._states.items():
            for key in states:
                state = self._to_change(limit, key, now_ms)
                state.changed_ms, state.check_ms = min(state.changed_ms, now_ms), now_ms
                state.held_until_ms = rewound(state.held_until_ms)
                if state.meter is not None:
                    state.meter.rewind(now_ms)
                self._measure(key, state)
        self._checks = sorted([(now_ms, limit, key) for _, limit, key in self._checks])

    def _to_change(self, limit: str, key: str, now_ms: int) -> KeyState:
        states = self._states.setdefault(limit, {})
        state = states.get(key)
        if state is None:
            state = states[key] = KeyState(self._epoch, now_ms)
            heappush(self._checks, (now_ms, limit, key))
        elif state.epoch != self._epoch:
            shared, meter = state, state.meter
            state = states[key] = KeyState(self._epoch, shared.check_ms)
            state.changed_ms, state.held_until_ms = shared.changed_ms, shared.held_until_ms
            state.size = shared.size
            if meter is not None:
                charged, charged_ms, starts = meter.stored()
                state.meter = RateMeter(meter.rate, charged, charged_ms, starts)
        return state

    def _measure(self, key: str, state: KeyState) -> None:
        window = None if state.meter is None else state.meter.window
        size = key_bytes(key) + (0 if window is None else _SLOT_BYTES * window.slots)
        self.size += size - state.size
        state.size = size

    # Snapshots.

    def records(self) -> Iterator[Any]:
        """Return everything as it is now. Later changes do not affect it, and copy no record."""
        self._epoch += 1
        return _records(
            list(self.definitions.values()),
            {limit: overrides.copy() for limit, overrides in self.overrides.items()},
            {limit: states.copy() for limit, states in self._states.items()},
            list(self.shares.values()),
        )

    def load_key(self, record: KeyRecord) -> KeyState:
        """Add the state of a key from a snapshot."""
        state = self._to_change(record.limit, record.key, record.check_ms)
        state.changed_ms, state.held_until_ms = record.changed_ms, record.held_until_ms
        if record.rate is not None:
            state.meter = RateMeter(record.rate, record.charged, record.charged_ms, record.starts)
        self._measure(record.key, state)
        return state


def key_bytes(key: str) -> int:
    """Return what a key's override or state is charged for, without a window."""
    return KEY_BYTES + string_bytes(key)


def _records(
    definitions: list[LimitDefinition],
    overrides: dict[str, dict[str, Override]],
    states: dict[str, dict[str, KeyState]],
    shares: list[LeaseShare],
) -> Iterator[Any]:
    yield from definitions
    for limit, by_key in overrides.items():
        for key, override in by_key.items():
            yield OverrideRecord(limit, key, override)
    for limit, of_limit in states.items():
        for key, state in of_limit.items():
            head, meter = (limit, key, state.check_ms, state.held_until_ms), state.meter
            if meter is None:
                yield KeyRecord(*head)
            else:
                yield KeyRecord(*head, state.changed_ms, meter.rate, *meter.stored())
    yield from shares
