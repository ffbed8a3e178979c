"""Named limits and their uses, as the log and snapshots store them (decision 0047).

All structs are positional. Add a field only at the end, with a default.
"""

from typing import Final

import msgspec

from timeball.cluster.state.schema.settings import RateLimit

MAX_LIMITS: Final = 10_000
MAX_USES: Final = 8
"""Of one job, or of one acquisition."""
MAX_COST: Final = 10**9
"""A cost, and the rate and burst of a named limit."""
MAX_HOLD_MS: Final = 31 * 86_400_000
PER_TENANT: Final = "timeball:tenant"
"""The key that stands for a job's tenant. The jobs of all tenants can then share their options."""

type LimitKey = tuple[str, str]
"""The name of a limit, and one of its keys."""


class LimitUse(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A share of one key of a limit: `cost` of its rate, and one place of its concurrency.

    The uses that name no key share the key "". No two uses of a tuple have the same limit and key.
    """

    limit: str
    key: str = ""
    cost: int = 1


type Uses = tuple[LimitUse, ...]


def for_tenant(uses: Uses, tenant: str) -> Uses:
    """Put a tenant in place of `PER_TENANT`. Without one, leave those uses out."""
    return tuple(
        LimitUse(use.limit, tenant, use.cost) if use.key == PER_TENANT else use
        for use in uses
        if tenant or use.key != PER_TENANT
    )


class Allowance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What each key of a limit may use. 0 or None means no limit."""

    max_concurrency: int = 0
    rate_limit: RateLimit | None = None
    sensitive: bool = False
    """Only in a declaration: its code sends each key as a digest."""

    @property
    def max_cost(self) -> int:
        """The highest cost that can ever fit."""
        rate = self.rate_limit
        # A burst of 0 means a window, which never holds more than one period's executions.
        return MAX_COST if rate is None else rate.burst or rate.executions


class Override(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What an operator has set for a limit or for one key. -1 or None leaves a value as it is.

    A `rate_limit` with zero executions removes the rate limit.
    """

    max_concurrency: int = -1
    rate_limit: RateLimit | None = None
    paused: bool = False

    def over(self, allowance: Allowance) -> Allowance:
        """Return an allowance with these values in place of its own."""
        places = self.max_concurrency
        rate = self.rate_limit or allowance.rate_limit
        return Allowance(
            allowance.max_concurrency if places == -1 else places,
            rate if rate is not None and rate.executions else None,
        )


NO_OVERRIDE: Final = Override()


class LimitRecord(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=True):
    """Base class of what snapshots store of named limits."""


class LimitDefinition(LimitRecord, frozen=True, tag=1):
    """A limit, without what is stored for single keys."""

    name: str
    app: str = ""
    declared: Allowance | None = None
    """What the code of `app` says; None if an operator created the limit."""
    # These identify a worker with older code, whose declaration must not undo a newer one.
    superseded: tuple[Allowance, ...] = ()
    """What was declared before, newest first."""
    # It is kept apart from `declared`, so that a deploy does not undo what an operator has set.
    override: Override = NO_OVERRIDE
    held_until_ms: int = 0

    @property
    def allowance(self) -> Allowance:
        """That of each key without an override."""
        return self.override.over(self.declared or Allowance())


class OverrideRecord(LimitRecord, frozen=True, tag=2):
    """The override of one key."""

    limit: str
    key: str
    override: Override


class KeyRecord(LimitRecord, frozen=True, tag=3):
    """The fields of a `KeyState`, and from `rate` on those of its `RateMeter`."""

    limit: str
    key: str
    check_ms: int
    held_until_ms: int
    changed_ms: int = 0
    # A key keeps the rate that it was last charged under, and is converted at its next use.
    rate: RateLimit | None = None
    charged: int = 0
    charged_ms: int = 0
    starts: list[tuple[int, int]] | None = None


# The end of a lease must give back what it took, and not what its job or the limit says by then.
class LeaseShare(LimitRecord, frozen=True, tag=4):
    """What one lease has of named limits. Its job may be changed meanwhile."""

    token: int
    places: tuple[LimitKey, ...]
    paid: Uses = ()
    """The job's own uses, unless the lease is a resumption."""
    acquired: str = ""
    """The `ACQUIRE` checkpoint that was granted together with the lease."""


# This is no field of `Override`, whose bytes must stay as older releases write them.
class PauseRecord(LimitRecord, frozen=True, tag=5):
    """When a key, or a whole limit (None), was paused. It needs feature level 16."""

    limit: str
    key: str | None
    paused_ms: int


type AnyLimitRecord = LimitDefinition | OverrideRecord | KeyRecord | LeaseShare | PauseRecord


class Acquisition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What an `ACQUIRE` checkpoint asks for, and what became of that."""

    uses: Uses
    """With the real costs, once it is `settled`."""
    places: tuple[LimitKey, ...] = ()
    """The keys that limited concurrency at the grant. Each later lease takes a place of them too,
    until it is settled.
    """
    settled: bool = False
    token: int = 0
    """The lease to which it was granted."""
