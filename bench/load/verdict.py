"""States a load benchmark's result in one sentence, with the measured causes of a missed rate."""

import math
import os
from typing import NamedTuple

from timeball.bench.harness.console import Show
from timeball.bench.harness.probes import JOURNAL_SYNC, Buckets
from timeball.bench.load.driver import Observed
from timeball.bench.load.results import Figures, measured, sampled_twice
from timeball.cluster.health.bottlenecks import because, cpu_shortage, find_causes

MIN_ACHIEVED = 0.995
ON_TIME_MS = 100.0
"""A run with this p99 has kept up, even if the edge of a short window cut off some deliveries."""
MAX_BUSY = 0.9
"""From this share of all cores, the machine counts as full."""
MIN_FOREIGN_CORES = 0.25


class Result(NamedTuple):
    """What a load benchmark reports. `--json` writes only the figures."""

    verdict: str
    figures: Figures
    observed: Observed | None = None
    """The run to plot."""
    missed: bool = False
    """Whether a rate that was tried was not held."""


def judge(figures: Figures, observed: Observed) -> Result:
    """Judge one run at a fixed rate."""
    if miss := describe_miss(figures, observed):
        return Result(f"Missed {miss}.", figures, observed, missed=True)
    return Result(f"Held {describe_held(figures)}.", figures, observed)


def show_miss(figures: Figures, observed: Observed, show: Show) -> None:
    """Explain a missed rate on stderr, for a benchmark whose report is JSON."""
    result = judge(figures, observed)
    if result.missed:
        show(result.verdict)


def describe_held(figures: Figures) -> str:
    """Give a run's rate and lag."""
    rate = figures["rate_requested"]
    p99_ms = figures["fire_lag_ms"]["p99"]
    return f"{rate:,.0f} jobs a second with a p99 fire lag of {p99_ms:,.1f} ms"


def describe_miss(figures: Figures, observed: Observed, max_p99_ms: float = math.inf) -> str | None:
    """Like `explain`, but None if the run held its rate."""
    p99_ms = figures["fire_lag_ms"]["p99"]
    is_short = figures["rate_achieved"] < MIN_ACHIEVED * figures["rate_requested"]
    is_late = p99_ms > max_p99_ms or (is_short and p99_ms > ON_TIME_MS)
    # The percentiles cover only what was delivered, so a low p99 alone proves nothing.
    is_partial = figures["executions"] < MIN_ACHIEVED * len(measured(observed))
    if is_late or is_partial or figures["refused"] or figures["unanswered"]:
        return explain(figures, observed)
    return None


def explain(figures: Figures, observed: Observed) -> str:
    """Give the rate that a run missed, by how much, and why."""
    facts = [f"{figures['rate_achieved']:,.0f} a second delivered"]
    facts += [f"{figures[name]:,} {name}" for name in ("refused", "unanswered") if figures[name]]
    if figures["executions"]:
        facts.append(f"p99 {figures['fire_lag_ms']['p99']:,.0f} ms")
    why = _why(figures, observed)
    return f"{figures['rate_requested']:,.0f} jobs a second ({', '.join(facts)}), {why}"


def _why(figures: Figures, observed: Observed) -> str:
    # The driver reads the usage only of nodes that it has started.
    is_external = not observed.began.nodes
    stall = figures["loop_stall_ms"]
    shortage = _full_machine(figures["cores_used"], is_external)
    shortage = shortage or _busiest_loop(observed, figures["seconds"])
    causes = find_causes(figures["versions"]["core"], shortage, *_syncs_ms(observed))
    if is_external and not shortage:
        causes += [f'node {one.node} reports "{one.text}"' for one in observed.overloads[:1]]
    if observed.terms:
        causes.append("the leader was killed" if observed.kills else "the leader changed")
    records = (*observed.workers, *observed.submitters)
    handshakes_ms = [each for record in records for each in record.handshakes_ms]
    if slow := [each for each in handshakes_ms if each >= ON_TIME_MS]:
        causes.append(f"TLS handshakes were slow ({len(slow):,} took up to {max(slow):,.0f} ms)")
    # A stall is usually the symptom of one of the causes above, so it is the last resort.
    if not causes and (stall["max"] or 0) >= ON_TIME_MS:
        causes.append(f"node {stall['node']} stalled for {stall['max']:,.0f} ms")
    if not causes and is_external:
        return "for an unknown reason: the nodes' CPU time is not measured with --urls"
    return because(causes)


def _full_machine(cores: Figures, is_external: bool) -> str | None:
    """Time that the host of a virtual machine has stolen counts as that of other programs."""
    # The busy time is that of the whole machine, so all cores count, whatever the affinity.
    count = os.cpu_count() or math.inf
    if cores["all"] is None or (busy := cores["all"] + cores["stolen"]) < MAX_BUSY * count:
        return None
    # Nodes at `--urls` may run on this machine, and would be mistaken for other programs.
    foreign = 0 if is_external or cores["run"] is None else busy - cores["run"]
    others = f", {foreign:.1f} with other programs" if foreign >= MIN_FOREIGN_CORES else ""
    return f"no CPU was left ({min(busy, count):.1f} of {count} cores were busy{others})"


def _busiest_loop(observed: Observed, seconds: float) -> str | None:
    """Find a process that has filled its core, or that a container's CPU limit has held up."""
    began = observed.began.loops
    ended = observed.ended.loops
    return cpu_shortage({x: ended[x].shares_since(began[x], seconds) for x in began if x in ended})


def _syncs_ms(observed: Observed) -> tuple[float, float]:
    """Return the slowest node's mean journal sync, and a lower bound of the longest sync."""
    nodes = [Buckets(JOURNAL_SYNC, *both) for both in sampled_twice(observed).values()]
    return (
        max((syncs.mean_ms for syncs in nodes), default=0.0),
        max((syncs.exceeded_ms for syncs in nodes), default=0.0),
    )
