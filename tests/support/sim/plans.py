"""Draws the plan of a seed: its features, its limits and its faults.

Each feature is drawn by itself, at a rate that differs from seed to seed, so some runs have one
feature and some have all. A run with more features is shorter.
"""

import random
from collections.abc import Collection

import msgspec

from support.sim.faults import BYTES_PER_S, LEADER, LEAP, MACHINES, QUIET_MS, Fault, draw_faults
from support.sim.limits import DEFAULTS, Limits, draw_limits

FEATURES = {
    "jobs": 3,
    "tasks": 0,
    "queue_limits": 1,
    "named_limits": 2,
    "recurring": 4,
    "administrator": 1,
    "workflows": 3,
    "scheduled_workflow": 1,
    "durable": 3,
    "real_worker": 3,
    "mixed": 10,
    "debounce": 2,
    "bulk": 2,
    "outbox": 2,
    "members": 2,
    "archive": 2,
    "searches": 1,
    "notifications": 1,
    "shared_enqueues": 1,
    "store": 1,
    "deploys": 2,
    "audit": 0,
    "erase": 1,
    "cluster_pause": 0,
}
"""Each feature, and roughly the CPU time that a second of it takes, relative to the others."""
EARLY_PAUSES = "early_pauses"
"""A feature that a run has only on request."""
_WORK = 350_000
"""The most that a run's length in ms, multiplied by the cost of its features, may be."""
_MIXED_ONLY = 0.4
"""The share of the runs that spend all their time on the mixed workload, unless they have all."""
_NEEDED_BY_LEAP = {"durable"}
_BROKEN_BY_LEAP = {"jobs", "recurring", "administrator", "workflows", "scheduled_workflow"}
_BROKEN_BY_LEAP |= {"named_limits", "real_worker", "store", "debounce", "bulk", EARLY_PAUSES}
_BROKEN_BY_LEAP |= {"audit", "erase", "deploys", "mixed"}
"""Their checkers need the true time, which a leap of all clocks takes from the cluster."""


class Plan(msgspec.Struct, frozen=True):
    """All inputs of a run. It is generated from the seed, and can be saved to a file."""

    seed: int
    nodes: int
    """The number of first members."""
    workers: int
    submitters: int
    length_ms: int
    snapshot_entries: int
    skews_ms: list[int]
    """One for each machine, including those that are not members at first."""
    faults: list[Fault]
    limits: Limits = DEFAULTS
    bytes_per_s: int = BYTES_PER_S[0]
    tasks: bool = False
    """Whether jobs have tasks, and claims name some of them."""
    queue_limits: bool = False
    """Whether a client pauses and limits queues."""
    cluster_pause: bool = False
    """Whether a client pauses the whole cluster."""
    named_limits: bool = False
    """Whether jobs and steps of all kinds share named limits, and the nodes need API keys."""
    timekeepers: int = 0
    """How many recurring jobs exist throughout the run."""
    early_pauses: bool = False
    """Whether one more timekeeper pauses each of its jobs before the first run."""
    administrator: bool = False
    composers: int = 0
    """How many clients run workflows."""
    scheduled_workflow: bool = False
    directors: int = 0
    """How many clients run durable executions."""
    huge_values: bool = False
    """Whether real tasks store values of hundreds of kilobytes. They need faster links."""
    real_worker: bool = False
    """Whether the client library's `Worker` runs durable tasks."""
    mixed: bool = False
    """Whether real workers run jobs with any options, on which an operator takes any action."""
    debouncer: bool = False
    bulk: bool = False
    outbox: bool = False
    shared_enqueues: bool = False
    store: bool = False
    """Whether real workers use an object store, and clean it up."""
    deploys: bool = False
    """Whether real workers of several versions decline jobs, and run pinned ones."""
    audit: bool = False
    """Whether an operator acts on jobs, and checks the audit log."""
    erases: bool = False
    """Whether an admin erases the jobs of customers, and compacts."""
    archive: bool = False
    searches: bool = False
    notifications: bool = False
    proxy_resets: bool = False
    proxy_hides_closes: bool = False
    """What a proxy between the clients and the nodes does; see `Web`."""
    election_timeouts_ms: tuple[int, ...] = ()
    """Each start of a node draws its setting from these, as in a rolling change."""
    crowded: bool = False
    """Whether the leader is crowded at a few leases a second, and overrun by a few enqueues."""
    packs: bool = False
    """Whether the leader packs every job and key that it can, and a client adds a backlog."""
    liveness: bool = False
    """Whether lasting faults follow the random ones; see `liveness.py`."""

    def has(self, kind: str) -> bool:
        return any(fault.kind == kind for fault in self.faults)


def draw_features(seed: int) -> set[str]:
    """Return the features of a seed. At least one of them submits work."""
    rng = random.Random(f"{seed}/features")
    share = rng.choice([0.2, 0.35, 0.35, 0.5, 0.5, 0.75, 1.0])
    common = ("members", "archive", "searches", "cluster_pause")
    is_mixed_only = random.Random(f"{seed}/mixed only").random() < _MIXED_ONLY
    drawn = {name for name in FEATURES if rng.random() < max(share, 0.6 * (name in common))}
    if is_mixed_only and share < 1:
        return {"mixed", *drawn.intersection(common)}
    work = ["jobs", "recurring", "workflows", "durable", "real_worker", "mixed"]
    return drawn if drawn.intersection(work) else {*drawn, rng.choice(work)}


def plan(
    seed: int,
    only: Collection[str] = (),
    features: Collection[str] = (),
    limits: Limits | None = None,
) -> Plan:
    """Return the run of a seed. `only` restricts the kinds of fault; the rest replace the draws."""
    rng = random.Random(f"{seed}/clients")
    on = {*features} or draw_features(seed)
    leaps = LEAP in only if only else rng.random() < (0.35 if features else 0.06)
    if leaps and not features:
        on = on - _BROKEN_BY_LEAP | _NEEDED_BY_LEAP
    leaps = leaps and on >= _NEEDED_BY_LEAP and not on & _BROKEN_BY_LEAP
    if limits is None:
        limits = draw_limits(seed)
    if limits.max_state_bytes == 1:  # it remembers no request id, which this client relies on
        on.discard("administrator")
    cost = max(1, sum(FEATURES.get(name, 1) for name in on))
    length_ms = min(rng.choice([20_000, 40_000, 60_000]), _WORK // cost // 1_000 * 1_000)
    nodes, skews_ms, faults = draw_faults(
        seed, length_ms, only, changes="members" in on, leaps=leaps
    )
    if not only and on - {"archive", "searches", "cluster_pause"} == {"mixed"}:
        # Outages take much of a run. One node that only restarts gets through far more jobs.
        nodes, skews_ms = 1, [0]
        faults = [Fault(rng.randrange(QUIET_MS, length_ms), "kill", LEADER, "", 200)]
    most = 3 if cost < 12 else 2
    huge_values = "real_worker" in on and random.Random(f"{seed}/huge").random() < 0.1
    is_patient = not (only or features) and random.Random(f"{seed}/elections").random() < 0.1
    proxy = random.Random(f"{seed}/proxy")
    return Plan(
        seed=seed,
        nodes=nodes,
        workers=rng.randint(1, most) * ("jobs" in on),
        submitters=rng.randint(1, most) * ("jobs" in on),
        length_ms=length_ms,
        snapshot_entries=rng.choice([60, 200, 800]),
        skews_ms=skews_ms,
        faults=faults,
        limits=limits,
        bytes_per_s=max(rng.choice(BYTES_PER_S), 12_500_000 * huge_values),
        huge_values=huge_values,
        tasks="tasks" in on,
        queue_limits="queue_limits" in on,
        cluster_pause="cluster_pause" in on,
        named_limits="named_limits" in on,
        timekeepers=rng.choice([2, 4]) * ("recurring" in on),
        early_pauses=EARLY_PAUSES in on,
        administrator="administrator" in on,
        composers=(most - 1) * ("workflows" in on),
        scheduled_workflow="scheduled_workflow" in on,
        directors=(most - 1) * ("durable" in on),
        real_worker="real_worker" in on,
        mixed="mixed" in on,
        debouncer="debounce" in on,
        bulk="bulk" in on,
        outbox="outbox" in on,
        shared_enqueues="shared_enqueues" in on,
        store="store" in on,
        deploys="deploys" in on,
        audit="audit" in on,
        erases="erase" in on,
        archive="archive" in on,
        searches="searches" in on,
        notifications="notifications" in on,
        proxy_resets=proxy.random() < 0.4,
        proxy_hides_closes=proxy.random() < 0.3,
        election_timeouts_ms=(400, 800, 1_500) if is_patient else (),
        crowded=random.Random(f"{seed}/crowded").random() < 0.5,
        packs=not (only or features) and _packs(seed),
    )


def _packs(seed: int) -> bool:
    return random.Random(f"{seed}/packs").random() < 0.3


def liveness_plan(seed: int, only: Collection[str] = ()) -> Plan:
    """Return a seed's run in the liveness mode. No limit or pause may hold its jobs back."""
    rng = random.Random(f"{seed}/liveness plan")
    length_ms = rng.randrange(7_000, 12_000)
    changes = rng.random() < 0.2
    nodes, skews_ms, faults = draw_faults(seed, length_ms, only, changes=changes, leaps=False)
    if not changes and rng.random() < 0.3:  # five nodes allow far more kinds of partition
        nodes = MACHINES
        skews_ms = (skews_ms * 2)[:MACHINES]
    return Plan(
        seed=seed,
        nodes=nodes,
        workers=1,
        submitters=2,
        length_ms=length_ms,
        snapshot_entries=rng.choice([60, 200, 800]),
        skews_ms=skews_ms,
        faults=faults,
        bytes_per_s=rng.choice(BYTES_PER_S),
        archive=rng.random() < 0.3,
        packs=_packs(seed),
        liveness=True,
    )
