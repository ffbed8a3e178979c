"""The status of named limits and their keys, and why an execution waits for one.

An *override* is an operator's change to what code has declared, for a whole limit or for one key.
Its `max_concurrency` is -1 if it leaves that alone, because 0 means "no limit".
"""

import heapq
from collections.abc import Iterable

from timeball.client import messages
from timeball.client.messages import LimitView, LimitWait
from timeball.cluster.services.node import Services
from timeball.cluster.services.queues import rate_view
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.run_facts import limits_of
from timeball.cluster.state.schema.named_limits import (
    NO_OVERRIDE,
    LimitDefinition,
    LimitUse,
    Override,
)
from timeball.cluster.wire.ids import version_of
from timeball.cluster.wire.timestamps import render_optional

_REASONS = {
    "undeclared": "is not declared: start a worker of the app that declares it",
    "paused": "is paused",
    "cost_too_high": "allows less than this job's cost: raise its rate",
    "held": "is held",
    "max_concurrency": "is at its limit of running jobs",
    "rate_limit": "is at its rate limit",
    "too_many_keys": "is new, and the limit has no memory for more keys until others run out",
    "earlier_jobs": "serves earlier jobs first",
}
_NAMED_KEYS = 3
_HIDDEN = LimitWait(
    name="",
    key="",
    reason="",
    until_at=None,
    text="It waits for a limit that the caller was not given",
)
"""Stands for a limit outside the caller's API key, whose name and keys must not be revealed."""


def limit_view(services: Services, name: str, key: str | None, waiting: int | None) -> LimitView:
    """Render a limit, or one of its keys."""
    limits = services.state.limits
    now_ms = services.now_ms()
    # Jobs may name a limit before any code has declared it.
    known = limits.definitions.get(name) or LimitDefinition(name)
    override = known.override
    allowance = known.allowance
    used = None
    # Without a declaration an operator's values are the limit itself, and override nothing.
    has_base = key is not None or known.declared is not None
    paused = override.paused
    held_until_ms = known.held_until_ms
    running = limits.leased_of(name)
    if key is not None:
        usage = limits.usage(name, key, now_ms)
        override = limits.overrides.get(name, {}).get(key, NO_OVERRIDE)
        allowance = usage.allowance or allowance
        paused = usage.paused
        held_until_ms = usage.held_until_ms
        running = usage.leased
        used = None if allowance.rate_limit is None else usage.used
    held_until_at = render_optional(held_until_ms if held_until_ms > now_ms else 0)
    return LimitView(
        name=name,
        key=key,
        exists=name in limits.definitions,
        max_concurrency=allowance.max_concurrency or None,
        rate_limit=rate_view(allowance.rate_limit),
        overridden=overridden_settings(override) if has_base else (),
        declared_by=known.app or None,
        paused=paused,
        held_until_at=held_until_at,
        running=running,
        waiting=waiting,
        used=used,
        version=version_of(allowance, override, paused, held_until_at),
    )


def overridden_settings(override: Override) -> tuple[str, ...]:
    """Return the names of the settings that an override replaces."""
    is_set = {"max_concurrency": override.max_concurrency != -1, "rate_limit": override.rate_limit}
    return tuple(name for name, value in is_set.items() if value)


def unreached_keys(services: Services, name: str, change: Override) -> tuple[str, ...]:
    """Return a warning if keys have their own value for a setting that a whole limit has got."""
    sets_places = change.max_concurrency != -1
    sets_rate = change.rate_limit is not None
    # A key's own value wins, so an operator who lowers the whole limit would miss these keys.
    keys = [
        key
        for key, own in services.state.limits.overrides.get(name, {}).items()
        if (sets_places and own.max_concurrency != -1) or (sets_rate and own.rate_limit)
    ]
    if not keys:
        return ()
    count = "1 key with its" if len(keys) == 1 else f"{len(keys):,} keys with their"
    named = ", ".join(map(repr, heapq.nsmallest(_NAMED_KEYS, keys)))
    more = " and others" if len(keys) > _NAMED_KEYS else ""
    text = (
        f"This change does not apply to {count} own allowance: {named}{more}. Change each key that"
        f" `timeball limits keys {name} --overridden` lists, or pause or hold the whole limit."
    )
    return (text,)


def visible_uses(call: ScopedCall, uses: Iterable[LimitUse]) -> tuple[messages.LimitUse, ...]:
    """Render the uses of the limits that the caller was given."""
    shown = [use for use in uses if call.may_use_limit(use.limit)]
    return tuple(messages.LimitUse(use.limit, use.key, use.cost) for use in shown)


def limit_waits(call: ScopedCall, execution: Execution) -> tuple[LimitWait, ...]:
    """Return the limits that stop a due execution. Only the leader knows whose turn it is."""
    # A durable execution, which has a table, may wait for a limit that it acquires while it runs.
    if not limits_of(execution) and execution.table is None:
        return ()
    services = call.services
    now_ms = services.now_ms()
    if execution.state is not ExecutionState.SCHEDULED or execution.due_ms > now_ms:
        return ()
    if services.serving():
        obstacles = services.dispatcher.limit_waits(execution)
    else:
        # The state shows what each limit allows, but not that earlier jobs are ahead in line.
        obstacles = services.state.limit_obstacles(execution, now_ms)
    waits = []
    for name, key, reason, until_ms in obstacles:
        until = render_optional(until_ms)
        subject = f"Key {key!r} of limit {name!r}" if key else f"Limit {name!r}"
        # Only a whole limit is declared, so the key is of no interest.
        if reason == "undeclared":
            subject = f"Limit {name!r}"
        text = f"{subject} {_REASONS[reason]}" + (f" until {until}" if until else "")
        waits.append(LimitWait(name, key, reason, until, text))
    shown = [one if call.may_use_limit(one.name) else _HIDDEN for one in waits]
    return tuple(dict.fromkeys(shown))  # all hidden ones count as one
