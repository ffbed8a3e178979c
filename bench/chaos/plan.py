"""Draws the sequence of faults from a seed, so that a run can be repeated.

Fault kinds are dealt from shuffled decks that hold each kind according to its weight. A long run
therefore meets every kind, and a short one repeats few. The seed fixes the order, the durations and
the choice among candidate nodes, but not which node is the leader at the time.
"""

import itertools
import random
from collections.abc import Collection, Iterator
from typing import Literal

import msgspec

From = Literal["fault", "healing"]


class Kind(msgspec.Struct, frozen=True):
    """One kind of fault."""

    what: str
    """Description of the fault, for the report."""
    shortest_s: float
    longest_s: float
    """Upper bound of the fault's random duration."""
    weight: int = 1
    """Relative frequency of this kind."""
    gap_from: From = "fault"
    """Where the gap starts. A cluster without a majority can fire only once healed."""
    deposes: bool = False
    """Whether the leader is lost permanently, so another must take over in time."""


REST_S = (0.8, 2.0)
"""The pause between a recovery and the next fault."""

KINDS: dict[str, Kind] = {
    "kill_leader": Kind("SIGKILL to the leader", 0.5, 3.0, weight=2, deposes=True),
    "kill_follower": Kind("SIGKILL to a follower", 0.5, 3.0),
    "kill_two": Kind("SIGKILL to two nodes at once", 0.5, 2.5, gap_from="healing"),
    "power_off": Kind("SIGKILL to all nodes at once", 0.2, 1.0, gap_from="healing"),
    "kill_in_snapshot": Kind("SIGKILL to a node that writes a snapshot", 0.5, 2.0),
    # A pause must stay below the shortest election timeout. A freeze must outlast the longest, and
    # also `load.LEASE_MS`.
    "pause_leader": Kind("SIGSTOP to the leader, shorter than an election", 0.1, 0.35),
    "freeze_leader": Kind(
        "SIGSTOP to the leader, past lease and step-down timeouts", 3.0, 5.0, deposes=True
    ),
    "pause_follower": Kind("SIGSTOP to a follower, shorter than an election", 0.1, 0.35),
    "freeze_follower": Kind("SIGSTOP to a follower, longer than leases", 3.0, 5.0),
    "isolate_leader": Kind(
        "leader partitioned from its peers; clients still reach it", 2.0, 5.0, deposes=True
    ),
    "refuse_leader": Kind("leader's peer connections reset and refused", 2.0, 4.0, deposes=True),
    "vanish_leader": Kind("leader partitioned from peers and clients", 2.0, 5.0, deposes=True),
    "isolate_follower": Kind("follower partitioned from its peers", 2.0, 5.0),
    "mute_leader": Kind("leader's outgoing peer traffic dropped", 2.0, 4.0, deposes=True),
    "deaf_leader": Kind("leader's incoming peer traffic dropped", 2.0, 4.0),
    "one_way_link": Kind("traffic between two nodes dropped in one direction", 2.0, 4.0),
    "cut_link": Kind("leader partitioned from one follower", 2.0, 4.0),
    "cut_clients": Kind("leader partitioned from clients, but not from peers", 2.0, 4.0),
    "slow_links": Kind("20 to 60 ms of delay between all nodes", 2.0, 4.0),
    "lossy_links": Kind("packet loss and connection resets between nodes", 2.0, 4.0),
    "stop_leader": Kind("SIGTERM to the leader", 0.5, 2.0),
    "rolling_restart": Kind("SIGTERM and restart, one node after another", 0.0, 0.0),
}


class Fault(msgspec.Struct, frozen=True):
    """A planned fault. `pick` selects among the candidate nodes, and `hold_s` is its duration."""

    number: int
    """Counts the faults of a run from 1."""
    kind: str
    hold_s: float
    rest_s: float
    pick: int


def schedule(seed: int, kinds: Collection[str] = KINDS.keys()) -> Iterator[Fault]:
    """Yield faults without end; raises KeyError for a kind that does not exist."""
    rng = random.Random(seed)
    weights = {name: KINDS[name].weight for name in kinds}
    # The deck has the order of `KINDS`, so a seed gives the same faults however `kinds` is sorted.
    deck = [name for name in KINDS for _ in range(weights.get(name, 0))]
    numbers = itertools.count(1)
    # The deck is empty with `--faults none`, and nothing is yielded then.
    while deck:
        rng.shuffle(deck)
        for name in deck:
            kind = KINDS[name]
            yield Fault(
                number=next(numbers),
                kind=name,
                hold_s=round(rng.uniform(kind.shortest_s, kind.longest_s), 2),
                rest_s=round(rng.uniform(*REST_S), 2),
                # The nemesis takes this modulo 2, 3 or 6 candidates, which all divide 60.
                pick=rng.randrange(60),
            )
