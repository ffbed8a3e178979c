"""Schedules leader faults at the exact times when recurring jobs fire.

A fault is injected at each wall-clock multiple of the spacing, alternately 100 ms before it and
exactly on it. Over several minutes both variants meet the full minute: at :59.9 the next occurrence
is about to be due, and at :00.0 it is being granted while its schedule advances.

The leader is:

- killed, and restarted after 0.5 to 3 s;
- paused for 20 s. That is longer than the spacing, so the next leader fails while this one is still
  paused, and there is no majority until it resumes;
- partitioned for 4 to 8 s, from its peers or also from clients.

A fault is skipped if the cluster has not yet recovered from a healed one. A pause together with a
partition silences the cluster for about 6 s, so nothing is coalesced unless the machine is very
slow.
"""

import random
from collections.abc import Iterator

from timeball.bench.chaos.plan import Fault

BEFORE_MS = 100
SPACING_S = 15
PAUSE_S = 20.0
"""Longer than the interval between faults. The next leader fails while this one is stopped, which
leaves no majority for the rest of the pause.
"""
KILLED_S = (0.5, 3.0)
CUT_S = (4.0, 8.0)
CUTS = ("isolate_leader", "vanish_leader")
"""Partitions from the peers in both directions, with and without access for clients."""


def plan_faults(
    seed: int, from_ms: int, until_ms: int, *, spacing_s: int, pause_s: float
) -> Iterator[tuple[int, Fault]]:
    """Yield faults with their times (epoch ms), from the first mark after `from_ms`.

    The three kinds alternate. The seed determines the first kind and each fault's duration.
    """
    rng = random.Random(seed)
    rotation = ["kill_leader", "freeze_leader", "cut"]
    rng.shuffle(rotation)
    spacing_ms = spacing_s * 1000
    # The first mark leaves room for a fault that comes `BEFORE_MS` ahead of it.
    first_ms = (from_ms + BEFORE_MS) // spacing_ms * spacing_ms + spacing_ms
    for place, mark_ms in enumerate(range(first_ms, until_ms, spacing_ms)):
        kind = rotation[place % len(rotation)]
        if kind == "cut":
            kind = CUTS[place // len(rotation) % len(CUTS)]
        # Each minute swaps the sides, so one may come twice in a row. Minutes count from the first
        # mark: however short a run is, and whenever it begins, it meets both.
        minute, into_ms = divmod(mark_ms - first_ms, 60_000)
        before = (minute + into_ms // spacing_ms) % 2 == 0
        yield (
            mark_ms - BEFORE_MS if before else mark_ms,
            Fault(
                number=place + 1,
                kind=kind,
                hold_s=_hold_s(kind, rng, spacing_s, pause_s),
                # `Nemesis.inject_at` follows the given times, and takes no rest.
                rest_s=0.0,
                pick=rng.randrange(60),
            ),
        )


def _hold_s(kind: str, rng: random.Random, spacing_s: int, pause_s: float) -> float:
    if kind == "freeze_leader":
        return pause_s
    shortest_s, longest_s = KILLED_S if kind == "kill_leader" else CUT_S
    # Only a pause may last until the next fault, also with a short spacing.
    return round(min(rng.uniform(shortest_s, longest_s), spacing_s / 2), 2)
