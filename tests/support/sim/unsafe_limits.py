"""Known bugs of named limits that can be patched into a run; see `unsafe`.

The leader and the state machine share one rule of admission, so a bug in it reaches the log.
"""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from support.sim.unsafe_durable import Patch
from timeball.client.durable.methods.acquisitions import Acquisitions
from timeball.cluster.services.scope import QueueScope
from timeball.cluster.state.indexes.named_limits import PAUSED, NamedLimits, Obstacle
from timeball.cluster.state.schema.named_limits import LimitUse


def _always(owner: type, method: str, result: object) -> Callable[[], list[Patch]]:
    return lambda: [(owner, method, lambda *_: result)]


def _costs_are_not_counted() -> list[Patch]:
    charge = NamedLimits.charge

    def charge_one(self: NamedLimits, use: LimitUse, *times_ms: int) -> None:
        charge(self, replace(use, cost=min(use.cost, 1)), *times_ms)

    return [(NamedLimits, "charge", charge_one)]


def _pauses_are_ignored() -> list[Patch]:
    obstacle = NamedLimits.obstacle

    def unless_paused(*arguments: Any) -> Obstacle | None:
        found = obstacle(*arguments)
        return None if found is None or found.reason == PAUSED else found

    return [(NamedLimits, "obstacle", unless_paused)]


LIMIT_BUGS: dict[str, Callable[[], list[Patch]]] = {
    "costs-are-not-counted": _costs_are_not_counted,
    "places-are-not-counted": _always(NamedLimits, "leased", 0),
    "paused-keys-are-granted": _pauses_are_ignored,
    "holds-of-keys-are-lost": _always(NamedLimits, "set_hold_end", None),
    "nothing-is-given-back": _always(NamedLimits, "correct", None),
    "api-keys-have-every-limit": _always(QueueScope, "allows_limit", True),
    "repeated-steps-are-free": _always(Acquisitions, "renewal_of", None),
    "replays-pay-again": lambda: [(Acquisitions, "renewal_if_last", Acquisitions.renewal_of)],
}
