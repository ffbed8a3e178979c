"""The faults of a run, generated from the seed before the run begins.

They are plain data. Each fault includes its own repair, so any fault can be removed, which is how
a failing run is shrunk. The kinds of fault and their frequencies differ from seed to seed ("swarm
testing"): a run with only slow disks finds bugs that a run with everything hides.
"""

import random
from collections.abc import Collection

import msgspec
from msgspec.structs import replace

LEADER = "leader"
"""Placeholder for the node that is leader when the fault starts."""
ANY = "any"
"""Placeholder for a node that is in use when the fault starts."""

NODE_FAULTS = {
    "kill": 3,  # the process; its host keeps running
    "power": 3,  # the host, with its unsynced data
    "terminate": 1,  # graceful shutdown
    "stop": 2,  # SIGSTOP, then SIGCONT
    "slow_disk": 2,
    "full_disk": 1,
    "failing_disk": 1,
    "clock": 2,  # the wall clock steps
    "isolate": 3,  # from all other nodes
    "deafen": 2,  # can send, but not receive
    "snapshot": 1,
}
PAIR_FAULTS = {"cut": 2, "break": 1, "slow": 1, "flap": 1}
WIDE_FAULTS = {
    "blackout": 1,  # power loss on all hosts
    "kill_all": 1,
    "partition": 2,
    "lossy": 2,
    "unordered": 2,
    "repeating": 1,
    "crash_worker": 2,
    "cut_client": 1,
    "archive_fails": 1,  # on one host or, if `amount` is 1, on all
    "archive_hangs": 1,
}
VICTIM_FAULTS = {"rot": 2, "wipe": 1}
"""Faults that destroy acknowledged data. They hit only one node, so a majority survives."""

MAX_SKEW_MS = 8_000
"""No clock is further from the true time, except during a `clock_jump`."""

CLOCK_JUMP = "clock_jump"
"""One node's wall clock is wrong by years, and is then corrected. One node at a time."""
YEAR_MS = 365 * 86_400_000

THROTTLE, LOSE_RESPONSES = LINK_FAULTS = ("throttle", "lose_responses")
"""One node's links get little bandwidth; writes lose their responses after they were served."""
STALL = "stall_follower"
"""A follower that is forwarding claims is stopped, at most until a repeated claim has got work."""
BYTES_PER_S = (125_000_000, 1_250_000, 125_000)
"""The bandwidth of the links between nodes while they are not throttled."""

LEAP, UPGRADE = "leap", "upgrade"
"""All clocks are ahead for a while; a node of the previous release restarts on this one."""
LEAP_MS = 200_000
"""Less than the time for which request ids are remembered."""

CHANGES = ("add", "remove", "remove_dead", "move", "transfer")
"""An operator's requests. They are in the plan like faults, so that shrinking can drop them."""
INTERRUPT = "interrupt"
"""The fault `other` hits the next leader that appends a change, `amount` seconds later."""
MACHINES = 5

QUIET_MS = 2_000
"""No fault starts before this time."""


class Fault(msgspec.Struct, frozen=True, omit_defaults=True):
    """One fault, with its start time and duration."""

    at_ms: int
    kind: str
    who: str = ""
    other: str = ""
    for_ms: int = 0
    amount: float = 0.0


EVERYTHING = NODE_FAULTS | PAIR_FAULTS | WIDE_FAULTS | VICTIM_FAULTS
KINDS = (*EVERYTHING, CLOCK_JUMP, *LINK_FAULTS, STALL, LEAP, UPGRADE, *CHANGES, INTERRUPT)


def draw_faults(
    seed: int, length_ms: int, only: Collection[str], *, changes: bool, leaps: bool
) -> tuple[int, list[int], list[Fault]]:
    """Return the number of first members, the skew of each machine, and the faults in order."""
    rng = random.Random(f"{seed}/faults")
    names = node_names(5 if rng.random() < 0.15 else 3)
    kinds = _kinds(rng)
    if only:
        kinds = {kind: weight for kind, weight in EVERYTHING.items() if kind in only}
    if leaps:  # without other clock faults, the true time can judge the waits after the leap
        kinds.pop("clock", None)
    faults = _random_faults(rng, kinds, names, length_ms)
    faults += _link_faults(seed, names, length_ms, only)
    faults += _stalls(seed, length_ms, only)
    if not leaps:
        faults += _clock_jumps(seed, names, length_ms, only)
    skews_ms = [rng.choice([0, 0, -20, 35, -1_200, 2_500]) * ("clock" in kinds) for _ in names]
    nodes = len(names)
    if changes and (not only or {*CHANGES} & {*only}):
        nodes = rng.choice([1, 1, 2, nodes, nodes, nodes])
        faults = _with_changes(rng, faults, nodes, length_ms, only)
        skews_ms = (skews_ms * 2)[:MACHINES]
    if UPGRADE in only if only else rng.random() < 0.1:
        for name in node_names(nodes):
            faults.append(Fault(rng.randint(QUIET_MS, length_ms // 3), UPGRADE, name, "", 300))
    if leaps:
        at_ms, for_ms = rng.randint(length_ms // 3, length_ms * 2 // 3), rng.randint(2_000, 6_000)
        faults.append(Fault(at_ms, LEAP, "n1", "", for_ms, LEAP_MS))
    return nodes, skews_ms, sorted(faults, key=lambda fault: fault.at_ms)


def _with_changes(
    rng: random.Random, others: list[Fault], nodes: int, length_ms: int, only: Collection[str]
) -> list[Fault]:
    """Add changes of the members, and aim the other faults at whichever nodes are in use."""
    faults = _changes(rng, nodes, length_ms)
    for change in [fault for fault in faults if fault.kind in CHANGES and rng.random() < 0.3]:
        at_ms = min(change.at_ms + rng.choice([1, 5, 300, 1_000]), length_ms - 1)
        faults.append(Fault(at_ms, "wipe", ANY, "", rng.choice([20, 600, 3_000])))
    faults = [fault for fault in faults if not only or fault.kind in only]
    for fault in others:
        who = LEADER if fault.who == LEADER else ANY
        faults.append(replace(fault, who=who, other=fault.other and ANY))
    return faults


def _changes(rng: random.Random, size: int, length_ms: int) -> list[Fault]:
    """A random walk of the size that tends toward three, with moves and transfers between."""
    changes: list[Fault] = []
    gap_ms, interrupted = rng.choice([1_000, 2_500, 5_000]), rng.choice([0.0, 0.2, 0.5])
    at_ms = QUIET_MS + rng.randrange(gap_ms)
    while at_ms < length_ms:
        grow, shrink = (MACHINES - size) * 1.5, size - 0.8
        kind = rng.choices(CHANGES, [grow, shrink, shrink / 2, 1, 1])[0]
        size = max(1, size + (kind == "add") - kind.startswith("remove"))
        who = LEADER if kind != "transfer" and rng.random() < 0.3 else ANY
        for_ms = int(rng.choice([300, 1_500, 6_000]) * rng.uniform(0.5, 1.5))
        if rng.random() < interrupted:
            fault = rng.choice(["isolate", "isolate", "deafen", "kill", "power", "stop"])
            delay_s = rng.choice([0.0, 0.0, 0.0005, 0.002])
            changes.append(Fault(at_ms, INTERRUPT, ANY, fault, rng.randint(100, 3_000), delay_s))
        changes.append(Fault(at_ms, kind, who, "", for_ms))
        at_ms += rng.choice([0, 2, 600]) if rng.random() < 0.25 else rng.randrange(2 * gap_ms)
    return changes


def _random_faults(
    rng: random.Random, kinds: dict[str, int], names: list[str], length_ms: int
) -> list[Fault]:
    gap_ms = rng.choice([300, 700, 1_500, 4_000])
    victim = rng.choice(names)
    faults: list[Fault] = []
    at_ms = float(QUIET_MS)
    while kinds:
        at_ms += rng.expovariate(1 / gap_ms)
        if at_ms >= length_ms:
            break
        kind = rng.choices(list(kinds), list(kinds.values()))[0]
        faults.append(_fault(rng, int(at_ms), kind, names, victim))
    return faults


def _clock_jumps(seed: int, names: list[str], length_ms: int, only: Collection[str]) -> list[Fault]:
    """In every second run. They have their own random stream, so other faults stay as they are."""
    rng = random.Random(f"{seed}/clock jumps")
    if not (CLOCK_JUMP in only if only else rng.random() < 0.5):
        return []
    jumps: list[Fault] = []
    at_ms = QUIET_MS
    while (at_ms := at_ms + 1 + int(rng.expovariate(1 / 4_000))) < length_ms:
        who = LEADER if rng.random() < 0.6 else rng.choice(names)
        for_ms = int(rng.choice([5, 300, 3_000, 15_000]) * rng.uniform(0.5, 1.5))
        by_ms = int(rng.choice([1, 1, -1]) * rng.uniform(1, 30) * YEAR_MS)
        jumps.append(Fault(at_ms, CLOCK_JUMP, who, "", for_ms, by_ms))
        at_ms += for_ms
    return jumps


def _link_faults(seed: int, names: list[str], length_ms: int, only: Collection[str]) -> list[Fault]:
    """Each kind in every second run, from a random stream of its own."""
    faults: list[Fault] = []
    for kind, amounts in ((THROTTLE, (4_000, 12_000, 40_000)), (LOSE_RESPONSES, (0.1, 0.3, 0.6))):
        rng = random.Random(f"{seed}/{kind}")
        if not (kind in only if only else rng.random() < 0.5):
            continue
        at_ms = QUIET_MS
        while (at_ms := at_ms + 1 + int(rng.expovariate(1 / 4_000))) < length_ms:
            who = LEADER if rng.random() < 0.3 else rng.choice(names)
            for_ms = int(rng.choice([1_000, 4_000, 12_000]) * rng.uniform(0.5, 1.5))
            faults.append(Fault(at_ms, kind, who, "", for_ms, rng.choice(amounts)))
            at_ms += for_ms
    return faults


def _stalls(seed: int, length_ms: int, only: Collection[str]) -> list[Fault]:
    """In every second run, from a random stream of their own."""
    rng = random.Random(f"{seed}/{STALL}")
    if not (STALL in only if only else rng.random() < 0.5):
        return []
    stalls: list[Fault] = []
    at_ms = QUIET_MS
    while (at_ms := at_ms + 1 + int(rng.expovariate(1 / 1_000))) < length_ms:
        stalls.append(Fault(at_ms, STALL, LEADER, "", rng.randint(500, 3_000)))
        at_ms += stalls[-1].for_ms
    return stalls


def node_names(count: int) -> list[str]:
    return [f"n{number + 1}" for number in range(count)]


def _kinds(rng: random.Random) -> dict[str, int]:
    share = rng.choice([0.0, 0.15, 0.3, 0.6, 1.0])
    return {kind: weight for kind, weight in EVERYTHING.items() if rng.random() < share}


def _fault(rng: random.Random, at_ms: int, kind: str, names: list[str], victim: str) -> Fault:
    who, other = rng.sample(names, 2)
    if kind in VICTIM_FAULTS:
        who = victim
    elif rng.random() < 0.5:
        who = LEADER
    if kind not in PAIR_FAULTS:
        other = ""
    for_ms = int(rng.choice([50, 300, 1_000, 2_500, 6_000]) * rng.uniform(0.5, 1.5))
    amount = 0.0
    match kind:
        case "slow_disk":
            amount = rng.choice([0.005, 0.05, 0.4])
        case "clock":
            amount = rng.choice([-6_000, -1_500, -300, -40, 40, 300, 1_500, 6_000])
        case "slow":
            amount = rng.choice([0.01, 0.1, 0.5])
        case "flap":
            amount = rng.choice([0.1, 0.4, 1.0])
        case "lossy" | "unordered" | "repeating":
            amount = rng.choice([0.02, 0.1, 0.3])
        case "archive_fails" | "archive_hangs":
            amount = rng.choice([0, 1])
        case "partition":
            amount = rng.randint(1, len(names) - 1)
        case "power" | "blackout" | "kill" | "kill_all":
            for_ms = rng.choice([1, 20, 150, 600, for_ms])
    return Fault(at_ms, kind, who, other, for_ms, amount)
