"""The named limits, what is used of each key, and whether a use fits (decision 0047).

A key is stored only while it has an override, a lease, a hold, or a cost that still counts.
"""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Iterator
from heapq import heappop, heappush
from typing import Any, Final, NamedTuple

from msgspec.structs import replace
from mypy_extensions import mypyc_attr

from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.rate_meter import RateMeter
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.sizes import string_bytes
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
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


class _Rule:
    """What the settings allow one key. Compiled code reads it faster than a struct."""

    def __init__(self, allowance: Allowance, paused: bool, held_until_ms: int) -> None:
        self.allowance = allowance
        self.places = allowance.max_concurrency
        self.rate = allowance.rate_limit
        self.max_cost = 0 if self.rate is None else allowance.max_cost
        self.paused = paused
        self.held_until_ms = held_until_ms


_NO_RULE: Final = _Rule(Allowance(), False, 0)


@mypyc_attr(acyclic=True)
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
        is_current = meter.rate is rate or meter.rate == rate
        return meter if is_current else meter.carried_over(rate, self.changed_ms)


class NamedLimits:
    """Everything that the state has of named limits. The rules are in `features.named_limits`."""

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

    def _rule(self, limit: str, key: str) -> _Rule | None:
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
        rule, state = self._rule(limit, key) or _NO_RULE, self.state(limit, key)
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
        limit, key, cost = use.limit, use.key, use.cost
        rule = self._rule(limit, key)
        if rule is None:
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
        if rule.rate is None or not cost:
            return None
        meter = None if state is None else state.meter_for(rule.rate)
        if cost + more_cost <= (rule.max_cost if meter is None else meter.capacity(now_ms)):
            return None
        at_ms = None if meter is None else meter.available_at_ms(cost + more_cost)
        return Obstacle(limit, key, RATE_LIMIT, min(at_ms or 0, MAX_TIME_MS))

    def is_bucket(self, use: LimitUse) -> bool:
        """Return whether a key's rate has a burst. A bucket cannot count a start ahead of time."""
        rate = (self._rule(use.limit, use.key) or _NO_RULE).rate
        return rate is not None and rate.burst > 0

    # Changing.

    def define(self, definition: LimitDefinition) -> None:
        """Add or replace a limit."""
        name = definition.name
        self.size += 0 if name in self.definitions else LIMIT_BYTES
        self.definitions[name] = definition
        paused, held_until_ms = definition.override.paused, definition.held_until_ms
        self._rules[name] = _Rule(definition.allowance, paused, held_until_ms)
        self.changed.append((name, None))

    def delete(self, limit: str) -> None:
        """Remove a limit with its overrides. What its keys have used runs out by itself."""
        del self.definitions[limit], self._rules[limit]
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

    def charge(self, use: LimitUse, now_ms: int, claimed_ms: int) -> None:
        """Count the cost of work that may start from `claimed_ms` on, if its key has a rate."""
        limit, key, cost = use.limit, use.key, use.cost
        rate = (self._rule(limit, key) or _NO_RULE).rate
        if rate is not None and cost:
            state = self._to_change(limit, key, now_ms + (0 if rate.burst else rate.per_ms))
            meter = state.meter_for(rate) or RateMeter(rate)
            meter.add(now_ms, claimed_ms, cost)
            state.meter, state.changed_ms = meter, now_ms
            self._measure(key, state)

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
            leased = self._leased.setdefault(limit, {})
            add_count(leased, key, one)
            if not leased:
                del self._leased[limit]
            if one < 0:
                self.changed.append(place)

    def trim(self, now_ms: int, steps: int) -> None:
        """Forget keys that have become idle, looking at no more than `steps`."""
        checks = self._checks
        while checks and checks[0][0] <= now_ms and steps:
            steps -= 1
            _, limit, key = heappop(checks)
            states = self._states[limit]
            state = states[key]
            meter = state.meter_for((self._rule(limit, key) or _NO_RULE).rate)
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

    def _to_change(self, limit: str, key: str, check_ms: int) -> KeyState:
        """Return a key's state for a change. A new one is first checked at `check_ms`."""
        states = self._states.get(limit)
        if states is None:
            states = self._states[limit] = {}
        state = states.get(key)
        if state is None:
            state = states[key] = KeyState(self._epoch, check_ms)
            heappush(self._checks, (check_ms, limit, key))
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
