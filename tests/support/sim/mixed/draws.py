"""Draws the options and the program of a job, each option independently of the others.

Each run has a `Mix`, which makes some options, steps and actions common and leaves others out. A
bug that needs five of them together is then likely in a few runs, instead of unlikely in all.
"""

import random
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import msgspec

from support.sim.clients.base import MIXED_QUEUES, REACTIONS
from support.sim.node import EPOCH_MS
from timeball.client.messages import (
    After,
    Batch,
    Debounce,
    DeclaredLimit,
    Idempotency,
    LimitUse,
    RateLimit,
    Reaction,
    Retry,
)

APP, TAG = "mixed", "gpu"
VERSIONS = ("1", "2")
KEYS = ("a", "b")
ENTITIES = ("ann", "bob")
"""The idempotency keys that are held until their job ends, and that `send_or_start` uses."""
METERED, SEATS = "metered", "seats"
RATE = RateLimit(executions=4, per_ms=1_000)
"""The rate of `METERED` and of the second queue. The operator only lowers and restores it."""
LIMITS = (DeclaredLimit(METERED, APP, None, RATE), DeclaredLimit(SEATS, APP, 2))
BATCH_SIZE = 6
DAY_MS = 86_400_000
MAX_DEPTH = 2
_PATIENT = Retry(max_attempts=100, initial_ms=50, max_ms=500)


class Program(msgspec.Struct):
    """The argument of a job."""

    number: int
    """The job's result."""
    key: str
    steps: list[tuple[str, int]]
    """The kind of each step, and the seed of all that it draws."""
    depth: int
    is_idle: bool
    """It waits behind an event, where its worker cannot see that, so it keeps its lease."""


def draw_uses(rng: random.Random) -> list[LimitUse]:
    metered = LimitUse(METERED, rng.choice(KEYS), rng.choice([1, 1, 2]))
    return rng.sample([metered, LimitUse(SEATS, rng.choice(KEYS))], rng.randint(1, 2))


def _one_of(*values: Any) -> Callable[[random.Random], Any]:
    return lambda rng: rng.choice(values)


OPTIONS: dict[str, Callable[[random.Random], Any]] = {
    "queue": _one_of(MIXED_QUEUES[1]),
    "schedule": _one_of(After(delay_ms=200), After(delay_ms=1_500), After(delay_ms=DAY_MS)),
    "priority": _one_of(0, 9),
    "partition_key": _one_of(*KEYS),
    "tenant": _one_of(*KEYS, 7, None),
    "retry": _one_of(Retry(max_attempts=1), Retry(max_attempts=2, backoff="fixed", initial_ms=900)),
    "timeout_ms": _one_of(900, 5_000),
    "idempotency_key": _one_of(*ENTITIES, *ENTITIES, "once"),
    "idempotency": _one_of(Idempotency(scope="queue"), Idempotency(on_duplicate="reject")),
    "expires_at": lambda rng: EPOCH_MS + rng.choice([10_000, 25_000, 2 * DAY_MS]),
    "expires_after_ms": _one_of(1_000, 4_000),
    "debounce": _one_of(
        Debounce("mixed", delay_ms=300),
        Debounce("mixed", delay_ms=300, max_wait_ms=800, per=("program.key",)),
    ),
    "concurrency_key": _one_of(*KEYS),
    "hold_key": _one_of(True, "until_dead", False),
    "requires": _one_of([TAG]),
    "tags": _one_of(["red"], ["red", "blue"]),
    "cleanup_timeout_ms": _one_of(1_000, 8_000),
    "deadline_ms": _one_of(250, 1_000, 3_000, DAY_MS),
    "limits": draw_uses,
    "pin": _one_of(APP),
    "batch": _one_of(Batch(BATCH_SIZE, wait_ms=300)),
    "on_end": _one_of(Reaction("ended", REACTIONS, APP, retry=_PATIENT)),
}
"""A draw for each field of `NewJob`, except the payload, its task and what the client derives."""
_RARER = {"batch", "schedule", "expires_at", "expires_after_ms", "debounce"}
"""Jobs with these options often make no durable call, so most jobs must not have them."""
_COMMON = {"call": 10, "many": 3, "workflow": 1, "replacement": 1, "replay": 3}
"""More weight for the steps, submits and actions that bring jobs together."""


class Mix(NamedTuple):
    """How often one run draws each option, step, way to submit and action."""

    options: Mapping[str, float]
    options_of_children: Mapping[str, float]
    """The share of the jobs that have each option. Follow-ups count as children."""
    steps: list[str]
    submits: list[str]
    actions: list[str]
    """In these lists, a name is repeated to give it more weight."""
    max_bytes: int | None = None
    max_pending: int | None = None
    """The quotas of the first queue."""
    idle_share: float = 0.0
    pause_s: float = 0.8
    """The mean time between two submits, and between two actions."""

    def program(self, rng: random.Random, depth: int) -> Program:
        kinds = rng.choices(self.steps, k=rng.randint(1, 3 - min(depth, MAX_DEPTH)))
        # Work that has begun has something to lose, so many programs first store a value.
        first = rng.choice([["work"], ["work"], [], *[["charge"]] * 5])
        steps = [(kind, rng.getrandbits(30)) for kind in [*first, *kinds]]
        return Program(
            rng.getrandbits(30), rng.choice(KEYS), steps, depth, rng.random() < self.idle_share
        )

    def job_options(
        self, rng: random.Random, without: Iterable[str] = (), depth: int = 0
    ) -> dict[str, Any]:
        """Return options in any combination that the manual allows."""
        shares = self.options_of_children if depth else self.options
        names = [name for name, share in shares.items() if rng.random() < share]
        drawn = {name: OPTIONS[name](rng) for name in names if name not in without}
        if drawn.get("idempotency_key") in ENTITIES:
            drawn["idempotency"] = Idempotency(until="job_ends")
            drawn.pop("debounce", None)
        elif "idempotency_key" in drawn:
            drawn["idempotency_key"] = f"once-{rng.getrandbits(30)}"
        else:
            drawn.pop("idempotency", None)
        for name in ("schedule", "expires_at", "expires_after_ms") if "debounce" in drawn else ():
            drawn.pop(name, None)
        return {"queue": MIXED_QUEUES[0], "retry": _PATIENT, **drawn}


def draw_mix(rng: random.Random, *tables: Iterable[str]) -> Mix:
    """Return the mix of a run, given the names of all steps, ways to submit and actions."""
    shares = [
        {x: rng.choice([0, 0.1, 0.2, 0.4, 0.8]) / (3 if x in _RARER else 1) for x in OPTIONS}
        for _ in range(2)
    ]
    shares[1]["deadline_ms"] += 0.15  # a child that misses it must also have a parent that does not
    weighted = [
        [x for x in names for _ in range(rng.choice([0, 0, 1, 1, 1, 8]) + _COMMON.get(x, 0))]
        for names in tables
    ]
    quotas = rng.choice([None] * 3 + [8_000, 20_000, 40_000]), rng.choice([None] * 5 + [6])
    return Mix(*shares, *weighted, *quotas, rng.choice([0.0, 0.2, 0.9]))
