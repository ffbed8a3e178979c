"""Computes the results of a run, which `timeball bench` prints as one JSON object."""

from array import array
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from statistics import median_high
from typing import Any

import msgspec

from timeball.bench.harness.machine import describe
from timeball.bench.harness.probes import (
    COMMIT,
    LONGEST_STALL,
    LOOP_STALL,
    REFUSALS,
    SNAPSHOT_S,
    SNAPSHOTS,
    WHEEL_LAG,
    Buckets,
    Samples,
    Usage,
)
from timeball.bench.load import hdr
from timeball.bench.load.driver import Driver, Kill, Observed
from timeball.bench.load.plan import RAW_WORKER_SETTINGS
from timeball.bench.load.records import NEVER
from timeball.bench.verify.metrics import longest_silence

STALL_GOAL_S = 0.02
"""No event loop should be held up for longer."""

Figures = dict[str, Any]

MUST_BE_ZERO = ("early", "lost", "double_accepted", "duplicates")
"""Counts that must be zero in every run, even under overload."""


class Lags:
    """Counts of microseconds, read in milliseconds. Negative values are left out."""

    def __init__(self, values_us: Iterable[int] = ()) -> None:
        self._counts = sorted(pair for pair in Counter(values_us).items() if pair[0] >= 0)
        self.count = sum(count for _, count in self._counts)

    def at_ms(self, percentile: float) -> float:
        """The value at a percentile (0-100); 0 when nothing was recorded."""
        rank = round(percentile * self.count / 100, 6)  # 99.9 is not exact in binary
        for value_us, count in self._counts:
            rank -= count
            if rank <= 0:
                return value_us / 1000
        return 0.0

    @property
    def max_ms(self) -> float:
        """The highest value recorded."""
        return self.at_ms(100)

    def summary(self, *names: str) -> dict[str, float]:
        """Return figures by name: `max`, and percentiles such as `p50` and `p999` (99.9)."""
        return {
            name: self.max_ms if name == "max" else self.at_ms(_percentile(name)) for name in names
        }

    def encoded(self) -> str:
        """In the common compressed form (base64), which HDR tools of all languages read."""
        return hdr.encode(self._counts)


def _percentile(name: str) -> float:
    digits = name.removeprefix("p")
    return float(digits[:2] + "." + (digits[2:] or "0"))


def measured(observed: Observed) -> range:
    """The executions due in the measured window."""
    plan = observed.plan
    start_ms = observed.start_ms
    first_ms, last_ms = observed.window_ms
    if not plan.rate:
        return range(plan.total)
    first = int((first_ms - start_ms) * plan.rate / 1000)
    return range(first, min(plan.total, int((last_ms - start_ms) * plan.rate / 1000)))


def fire_lags(observed: Observed) -> Lags:
    """The lags of the executions due in the measured window that were delivered."""
    chosen = measured(observed)
    lags_us = observed.merged.lags_us[chosen.start : chosen.stop]
    return Lags(lag_us for lag_us in lags_us if lag_us != NEVER)


def fire_lag_figures(observed: Observed, driver: Driver) -> Figures:
    """Return all figures of an open-loop run."""
    account = observed.merged.account
    lags = fire_lags(observed)
    first_ms, last_ms = observed.window_ms
    seconds = (last_ms - first_ms) / 1000
    # The rate counts what arrived in the window, and the lags what was due in it, however late.
    arrived = observed.merged.arrived_between(first_ms, last_ms)
    cpu_us = cpu_per_execution(observed, arrived)
    figures: Figures = {
        "client": observed.plan.client,
        "rate_requested": observed.plan.rate,
        "rate_achieved": round(arrived / seconds, 1),
        "seconds": seconds,
        "executions": lags.count,
        **correctness(observed),
        "unanswered": account.unanswered,
        "fire_lag_ms": lags.summary("p50", "p90", "p99", "p999", "max"),
        **node_figures(observed),
        "cpu_us_per_execution": cpu_us,
        "rate_on_own_core": rates_on_own_core(cpu_us),
        "cores_used": processor_use(observed),
        "rss_mb": rss_by_role(observed),
        "submitters": submitter_figures(observed),
        "workers": worker_figures(observed),
        "account": msgspec.structs.asdict(account),
        "fire_lag_hdr": lags.encoded(),
    }
    if observed.kills:
        figures["failover"] = failover_figures(observed.kills, observed.merged.arrivals_us)
    return {**figures, **run_context(observed, driver)}


def correctness(observed: Observed) -> Figures:
    """Return the counts of violations, redeliveries and refusals."""
    account = observed.merged.account
    return {name: getattr(account, name) for name in (*MUST_BE_ZERO, "redelivered", "refused")}


def violations(figures: Figures) -> list[str]:
    """Return the names of the counts that should be zero, and are not."""
    # Benchmarks without workers, such as `submit` and `wheel`, have no such counts.
    return [name for name in MUST_BE_ZERO if figures.get(name)]


def node_figures(observed: Observed) -> Figures:
    """Compute figures from the nodes' metrics, read before and after the window.

    The wheel lag is observed in whole milliseconds, rounded down, and reported as the bound of its
    bucket. It is null if the leader changed, or if an overloaded node did not respond in time.
    """
    leader = observed.leader or ""
    before = observed.metrics_before.get(leader, {})
    # Without a first reading, the difference would be all that the node has ever counted.
    after = observed.metrics_after.get(leader, {}) if before else {}
    wheel = Buckets(WHEEL_LAG, before, after)
    commit = Buckets(COMMIT, before, after)
    return {
        "wheel_lag_ms": {
            "p50": wheel.bound_ms(50),
            "p99": wheel.bound_ms(99),
            "max": wheel.bound_ms(100),
        },
        "commit_ms": {"p50": commit.interpolated_ms(50), "p99": commit.interpolated_ms(99)},
        "overload_refusals": sum(
            int(last.get(REFUSALS, 0) - first.get(REFUSALS, 0))
            for first, last in sampled_twice(observed).values()
        ),
        "loop_stall_ms": stall_figures(observed),
        "snapshots": snapshot_figures(observed),
    }


def sampled_twice(observed: Observed) -> dict[str, tuple[Samples, Samples]]:
    """Return the metrics before and after the window, for the nodes that ran throughout."""
    # A restarted node's counters begin at zero, so their differences mean nothing.
    killed = {kill.node for kill in observed.kills}
    before = observed.metrics_before
    after = observed.metrics_after
    return {
        name: (before[name], after[name])
        for name in sorted(before)
        if before[name] and after.get(name) and name not in killed
    }


def longest_stalls(samples: Mapping[str, tuple[Samples, Samples]]) -> dict[str, float]:
    """Return each node's longest event loop stall between two readings, in milliseconds."""
    longest: dict[str, float] = {}
    for name, (before, after) in samples.items():
        hint_ms = after.get(LONGEST_STALL, 0.0) * 1000
        highest_ms = Buckets(LOOP_STALL, before, after).highest_ms(hint_ms)
        if highest_ms is not None:
            longest[name] = highest_ms
    return longest


def stall_figures(observed: Observed) -> Figures:
    """Return the longest event loop stall in the window and its node; null if none reported."""
    samples = sampled_twice(observed)
    longest = longest_stalls(samples)
    over = sum(Buckets(LOOP_STALL, *samples[name]).above(STALL_GOAL_S) for name in longest)
    worst = max(longest, key=longest.__getitem__, default=None)
    role = None
    if worst is not None and observed.leader is not None:
        role = "leader" if worst == observed.leader else "follower"
    return {
        "max": None if worst is None else longest[worst],
        "node": worst,
        "role": role,
        "by_node": longest,
        "over_20_ms": over if longest else None,
    }


def snapshot_figures(observed: Observed) -> Figures:
    """The snapshots that were completed in the window, of all nodes, and how long one took."""
    taken = 0
    seconds = 0.0
    for before, after in sampled_twice(observed).values():
        of_node = int(after.get(SNAPSHOTS, 0) - before.get(SNAPSHOTS, 0))
        taken += of_node
        if of_node:
            seconds = max(seconds, after.get(SNAPSHOT_S, 0.0))
    return {"taken": taken, "seconds_max": round(seconds, 3) if taken else None}


def _cpu_spent_s(before: Mapping[str, Usage], after: Mapping[str, Usage]) -> dict[str, float]:
    """Return the CPU time between two readings, for each process that is in both."""
    return {name: after[name].cpu_s - before[name].cpu_s for name in after if name in before}


def _cluster_cpu_s(observed: Observed) -> float:
    """Return the CPU time of all nodes in the window, with that of the processes killed in it."""
    end_us = observed.window_ms[1] * 1000
    # A restarted node counts from zero, so the time of its predecessor is added.
    killed_s = sum(kill.cpu_s for kill in observed.kills if kill.at_us < end_us)
    before_s = sum(usage.cpu_s for usage in observed.began.nodes.values())
    after_s = sum(usage.cpu_s for usage in observed.ended.nodes.values())
    return after_s + killed_s - before_s


def cpu_per_execution(observed: Observed, executions: int) -> Figures:
    """CPU time in the window over executions in it, microseconds; workers in sum."""
    began = observed.began
    ended = observed.ended
    spent = _cpu_spent_s(began.nodes, ended.nodes)
    followers = [cpu_s for name, cpu_s in spent.items() if name != observed.leader]
    known = observed.leader is not None and bool(spent)
    generators = _cpu_spent_s(began.generators, ended.generators)

    def each(cpu_s: float | None) -> float | None:
        return None if cpu_s is None or not executions else round(cpu_s * 1e6 / executions, 1)

    return {
        "leader": each(spent[observed.leader]) if known and observed.leader else None,
        "follower": each(sum(followers) / len(followers)) if known and followers else None,
        "cluster": each(_cluster_cpu_s(observed)) if spent else None,
        "worker": each(generators.get("worker")),
        "submitter": each(generators.get("submitter")),
    }


def rates_on_own_core(cpu_us: Figures) -> Figures:
    """Return the rate at which each kind of process would fill a core, at this run's cost."""
    roles = ("leader", "follower", "worker", "submitter")
    return {role: round(1e6 / cpu_us[role]) if cpu_us[role] else None for role in roles}


def rss_by_role(observed: Observed) -> Figures:
    """Resident memory at the window's end; of the larger follower."""
    nodes: dict[str, Usage] = observed.ended.nodes
    followers = [usage.rss_mb for name, usage in nodes.items() if name != observed.leader]
    if observed.leader not in nodes:
        return {"leader": None, "follower": None}
    return {"leader": nodes[observed.leader].rss_mb, "follower": max(followers, default=None)}


def submitter_figures(observed: Observed) -> Figures:
    """Return figures that show how much of the lag the generators may have caused."""
    lateness = (max(0, late // 1000) for s in observed.submitters for late in s.lateness_ns)
    latency = (max(0, span // 1000) for s in observed.submitters for span in s.latency_ns)
    return {
        "lateness_ms": Lags(lateness).summary("p50", "p99", "max"),
        "create_ms": Lags(latency).summary("p50", "p99", "max"),
        "sent_after_due": sum(s.sent_after_due for s in observed.submitters),
        "repeats": _total(observed.submitters, "repeats"),
        "internal_errors": _total(observed.submitters, "internal_errors"),
    }


def worker_figures(observed: Observed) -> Figures:
    """Return request counts of all workers. Internal errors are node defects, and are retried."""
    names = ("claims", "reports", "repeats", "internal_errors")
    return {name: _total(observed.workers, name) for name in names}


def _total(records: Sequence[object], counter: str) -> int | None:
    counts = [getattr(record, counter) for record in records]
    # The library's client does not count its retries, and 0 would claim that it made none.
    return None if None in counts else sum(counts)


def failover_figures(kills: list[Kill], arrivals: array[int]) -> Figures:
    """The silences around each leader's death, as workers saw them."""
    silences = filter(None, (longest_silence(arrivals, kill.at_us) for kill in kills))
    gaps = [round((end - start) / 1000, 1) for start, end in silences]
    spread = {"min": min(gaps), "median": median_high(gaps), "max": max(gaps)} if gaps else None
    return {
        "kills": len(kills),
        "gap_ms": spread,
        "gaps_ms": gaps,
        "restart_s": [kill.restart_s for kill in kills],
    }


def run_context(observed: Observed, driver: Driver) -> Figures:
    """Return the settings, versions and machine needed to interpret the figures."""
    plan = msgspec.structs.asdict(observed.plan)
    unused = RAW_WORKER_SETTINGS if observed.plan.client == "library" else ("concurrency",)
    omitted = ("urls", "name", *unused)
    settings = {name: plan[name] for name in plan if name not in omitted}
    if driver.cluster is not None:
        configured = driver.cluster.settings
        settings["nodes"] = {
            "count": len(configured.nodes),
            "fsync": True,
            "commit_spacing_ms": configured.process.commit_spacing_ms,
            "commit_entry_items": configured.process.commit_entry_items,
            **msgspec.structs.asdict(configured.limits),
        }
    described = describe(driver.speed)
    # `describe` reports this process, and the nodes at `--urls` may run another build.
    described["versions"]["core"] = driver.core
    if driver.cluster is None:
        described["versions"]["allocator"] = "unknown"
    return {"settings": settings, **described}


def processor_use(observed: Observed) -> Figures:
    """Processors in use during the window: by all, by this run's processes, stolen by the host."""
    began = observed.began
    ended = observed.ended
    if began.processors is None or ended.processors is None:
        return {"all": None, "run": None, "stolen": None}
    first_ms, last_ms = observed.window_ms
    seconds = (last_ms - first_ms) / 1000
    spent = _cpu_spent_s(began.nodes | began.generators, ended.nodes | ended.generators)
    return {
        "all": round((ended.processors.busy_s - began.processors.busy_s) / seconds, 2),
        # A restarted node counts its CPU time from zero, so the difference would be too low.
        "run": None if observed.kills else round(sum(spent.values()) / seconds, 2),
        "stolen": round((ended.processors.stolen_s - began.processors.stolen_s) / seconds, 2),
    }
