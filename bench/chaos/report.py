"""The report of a chaos run: gaps by fault kind, the rules checked, and the verdict."""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

import msgspec
from rich.console import Console
from rich.table import Table
from rich.text import Text

from timeball.bench.chaos.checkers import Gap
from timeball.bench.chaos.plan import KINDS
from timeball.bench.chaos.pressure import MemoryReport
from timeball.bench.chaos.round import RoundResult
from timeball.bench.harness.console import figures_table
from timeball.bench.verify.metrics import rank
from timeball.bench.verify.run import grouped

GOAL_MS = 1_500
"""How long the first fire after the loss of a leader may take, at p99."""
SHOWN = 20


class Spread(msgspec.Struct, frozen=True):
    """Percentiles (nearest rank) of gaps, in milliseconds."""

    count: int
    p50_ms: float
    p99_ms: float
    max_ms: float


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a run."""

    seed: int
    rounds: int
    seconds: float
    violations: int
    failover: Spread | None
    """The first fires after leader failures."""
    failover_goal_ms: int
    faults: dict[str, Spread]
    broken: dict[str, int]
    """Violations by rule."""
    examined: dict[str, int]
    """Number of items that each checker examined."""
    counts: dict[str, int]
    """Recorded events by kind, and executions."""
    drain_s: float | None
    """The longest time from the end of a load to the end of its work; None if one did not end."""
    memory: MemoryReport | None


def spread(values: Sequence[float]) -> Spread | None:
    """Summarise gaps. Return None if there are none."""
    ordered = sorted(values)
    if not ordered:
        return None
    return Spread(len(ordered), rank(ordered, 50), rank(ordered, 99), ordered[-1])


def summarise(seed: int, rounds: Sequence[RoundResult]) -> Report:
    """Summarise the rounds of a run."""
    all_gaps = [gap for each in rounds for gap in each.gaps]
    broken: Counter[str] = Counter()
    examined: Counter[str] = Counter()
    counts: Counter[str] = Counter()
    for each in rounds:
        counts.update(each.counts)
        for rule, finding in each.findings.items():
            broken[rule] += len(finding.violations)
            examined[rule] += finding.examined
    drains = [each.drain_s for each in rounds if each.drain_s is not None]
    return Report(
        seed=seed,
        rounds=len(rounds),
        seconds=round(sum(each.seconds for each in rounds), 1),
        # The failover goal is only reported. Missing it does not fail the run.
        violations=sum(broken.values()),
        # Only faults that force a new leader count. The others would flatter the percentiles.
        failover=spread(_first_fires(gap for gap in all_gaps if KINDS[gap.kind].deposes)),
        failover_goal_ms=GOAL_MS,
        faults={
            kind: seen
            for kind, found in _by_kind(all_gaps).items()
            if (seen := spread(_first_fires(found))) is not None
        },
        broken=dict(broken),
        examined=dict(examined),
        counts=dict(counts),
        drain_s=max(drains) if len(drains) == len(rounds) else None,
        # A run under memory pressure has only one round.
        memory=rounds[-1].memory,
    )


def _first_fires(found: Iterable[Gap]) -> list[float]:
    return [gap.first_fire_ms for gap in found if gap.first_fire_ms is not None]


def _by_kind(found: Sequence[Gap]) -> dict[str, list[Gap]]:
    by_kind = grouped(found, lambda gap: gap.kind)
    # The order of `KINDS` keeps the rows of different runs comparable.
    return {kind: by_kind[kind] for kind in KINDS if kind in by_kind}


def render(report: Report, rounds: Sequence[RoundResult], console: Console) -> None:
    """Print the report; the number of violations is its last line."""
    console.print(_faults_table([gap for each in rounds for gap in each.gaps]))
    console.print(rules_table(report.examined, report.broken))
    counts = report.counts
    console.print(
        f"{report.seconds:g} s in {report.rounds} rounds, seed {report.seed}:"
        f" {counts.get('JobAcknowledged', 0)} jobs acknowledged,"
        f" {counts.get('executions', 0)} executions, {counts.get('Delivered', 0)} deliveries,"
        f" {counts.get('StatusRead', 0)} status reads"
    )
    if report.failover is not None:
        over = report.failover
        met = "met" if over.p99_ms <= report.failover_goal_ms else "MISSED"
        console.print(
            f"first fire after {over.count} leader failures: p50 {over.p50_ms:.0f} ms,"
            f" p99 {over.p99_ms:.0f} ms, max {over.max_ms:.0f} ms"
            f" (goal: p99 ≤ {report.failover_goal_ms} ms, {met})"
        )
    if report.memory is not None:
        console.print(_memory_lines(report.memory), soft_wrap=True)
    if report.drain_s is not None:
        console.print(f"all work ended within {report.drain_s:g} s after the load")
    print_violations(rounds, console)


def _memory_lines(memory: MemoryReport) -> str:
    peaks = ", ".join(f"{name} {mib:.0f} MiB" for name, mib in memory.peak_node_mib.items())
    return (
        f"state: at most {memory.peak_state_mib:g} MiB of a budget of {memory.budget_mib:g} MiB\n"
        f"peak resident memory: {peaks}\n"
        f"filling queue: {memory.accepted} jobs accepted, {memory.refused} refused for memory\n"
        f"slow readers: {memory.pages_requested} requests, {memory.pages_begun} pages begun,"
        f" {memory.pages_refused} refused\n"
        f"other queue: {memory.other_accepted} jobs accepted, {memory.other_refused} not;"
        f" slowest create {memory.other_create_max_ms:.0f} ms;"
        f" fire lag p50 {memory.other_lag_p50_ms:.0f} ms, p99 {memory.other_lag_p99_ms:.0f} ms,"
        f" max {memory.other_lag_max_ms:.0f} ms"
    )


def print_violations(rounds: Sequence[RoundResult], console: Console) -> None:
    """Print each round's first violations and where its files are kept, then the total."""
    for each in rounds:
        for violation in each.violations[:SHOWN]:
            # A violation may quote lists or log lines, whose brackets Rich would read as markup.
            console.print(str(violation), markup=False, soft_wrap=True)
        if each.violations:
            console.print(f"kept: {each.directory}", markup=False, soft_wrap=True)
    console.print(f"violations: {sum(len(each.violations) for each in rounds)}")


def _faults_table(found: Sequence[Gap]) -> Table:
    rows = []
    for kind, of_kind in _by_kind(found).items():
        fires = spread(_first_fires(of_kind))
        silences = spread([gap.silence_ms for gap in of_kind if gap.silence_ms is not None])
        figures = ["–"] * 5
        if fires is not None:
            figures[:3] = [f"{ms:.0f}" for ms in (fires.p50_ms, fires.p99_ms, fires.max_ms)]
        if silences is not None:
            figures[3:] = [f"{ms:.0f}" for ms in (silences.p50_ms, silences.max_ms)]
        healing = KINDS[kind].gap_from == "healing"
        what = KINDS[kind].what + (" (first fire counted from the repair)" if healing else "")
        rows.append((kind, str(len(of_kind)), *figures, what))
    columns = ("fault", "n", "p50", "p99", "max", "silence p50", "max")
    return figures_table("First fire and longest silence, ms", columns, rows, note="fault")


def rules_table(examined: Mapping[str, int], broken: Mapping[str, int]) -> Table:
    """Tabulate the items examined and the violations found by each checker."""
    rows = [
        (Text(rule, "bold red" if broken[rule] else ""), str(seen), str(broken[rule]))
        for rule, seen in examined.items()
    ]
    return figures_table("Rules checked", ("rule", "examined", "violations"), rows)
