"""The named limits that the clients of a run share, and the draws of their keys and costs."""

import random

from timeball.client.messages import DeclaredLimit, LimitUse, RateLimit

TENANT, PARTNER, BUCKET, PLACES = "tenant", "partner", "bucket", "places"
DECLARED = {
    TENANT: DeclaredLimit(TENANT, "app", 2, RateLimit(executions=6, per_ms=1_000)),
    PARTNER: DeclaredLimit(PARTNER, "app", None, RateLimit(executions=12, per_ms=1_000)),
    BUCKET: DeclaredLimit(BUCKET, "app", None, RateLimit(executions=10, per_ms=1_000, burst=6)),
    PLACES: DeclaredLimit(PLACES, "app", 2),
}
KEYS = ("", "a", "b")
MAX_COST = 5
"""No cost is higher, and no allowance is lower."""
SHARE = 0.4
"""The share of the jobs that have limits."""


def draw_uses(rng: random.Random) -> tuple[LimitUse, ...]:
    """Return one to three uses."""
    names = rng.sample([*DECLARED], rng.choice([1, 1, 2, 3]))
    return tuple(
        LimitUse(
            name,
            "" if name == PARTNER else rng.choice(KEYS),
            1 if name == PLACES else rng.choice([1, 1, 2, MAX_COST]),
        )
        for name in names
    )


class LimitUses:
    """Draws the limits of the jobs of a run, without changing any other draw."""

    def __init__(self, seed: int = 0) -> None:
        self.is_on = False
        """Whether the limits are declared."""
        self.rng = random.Random(f"{seed}/limit uses")

    def __call__(self) -> tuple[LimitUse, ...]:
        return draw_uses(self.rng) if self.is_on and self.rng.random() < SHARE else ()
