"""The report of `timeball bench timetables`: lag by fault, occurrence counts and the verdict."""

import itertools
from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec
from rich.console import Console
from rich.table import Table

from timeball.bench.chaos.plan import KINDS
from timeball.bench.chaos.report import Spread, print_violations, rules_table, spread
from timeball.bench.chaos.round import RoundResult
from timeball.bench.harness.console import figures_table
from timeball.bench.timetables.checkers import QUIET, lags_ms
from timeball.bench.timetables.reference import timetable_records
from timeball.bench.verify.history import Delivered, FaultInjected
from timeball.bench.verify.run import Run


class Lag(msgspec.Struct, frozen=True, kw_only=True):
    """How late the occurrences were that fell due under faults of one kind, or of none."""

    strikes: int
    lag: Spread | None
    """From the nominal time to the first delivery, in milliseconds."""
    silence_ms: float | None
    """The longest time without a delivery until the cluster recovered from such a fault."""


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a run."""

    seed: int
    seconds: float
    violations: int
    timetables: int
    nominal_times: int
    """Total nominal times of all schedules, according to the reference."""
    fired: int
    coalesced: int
    """As the cluster counts them."""
    missed: int
    strikes: int
    strikes_before: int
    """Faults injected just before a full second. The others were exactly on one."""
    longest_silence_ms: float
    """The longest time without any delivery, from the first one to the last."""
    lag: Spread | None
    """Of all occurrences."""
    lags: dict[str, Lag]
    """Lags by the kind of fault that was active at the due time."""
    broken: dict[str, int]
    """Violations by rule."""
    examined: dict[str, int]
    """Number of items that each checker examined."""
    counts: dict[str, int]
    """Recorded events by kind, and executions."""


def summarise(seed: int, done: RoundResult, run: Run) -> Report:
    """Summarise a run."""
    injected = run.of(FaultInjected)
    lags = lags_ms(run)
    records = list(timetable_records(run))
    arrivals = sorted(delivery.at_us for delivery in run.of(Delivered))
    silences = [later - earlier for earlier, later in itertools.pairwise(arrivals)]
    return Report(
        seed=seed,
        seconds=done.seconds,
        violations=len(done.violations),
        timetables=len(records),
        nominal_times=sum(len(record.expected) for record in records),
        fired=sum(len(record.ran) for record in records),
        coalesced=sum(record.timetable.coalesced for record in records),
        missed=sum(record.timetable.missed for record in records),
        strikes=len(injected),
        # A fault comes 100 ms before a full second, or on one and at most slightly late.
        strikes_before=sum(event.at_us // 1000 % 1000 >= 500 for event in injected),
        longest_silence_ms=round(max(silences, default=0) / 1000, 1),
        lag=spread([lag for of_kind in lags.values() for lag in of_kind]),
        lags=_by_kind(done, injected, lags),
        broken={rule: len(finding.violations) for rule, finding in done.findings.items()},
        examined={rule: finding.examined for rule, finding in done.findings.items()},
        counts=dict(done.counts),
    )


def _by_kind(
    done: RoundResult, injected: Sequence[FaultInjected], lags: Mapping[str, list[float]]
) -> dict[str, Lag]:
    counts = Counter(event.kind for event in injected)
    silences: dict[str, float] = {}
    for gap in done.gaps:
        if gap.silence_ms is not None:
            silences[gap.kind] = max(gap.silence_ms, silences.get(gap.kind, 0.0))
    return {
        kind: Lag(
            strikes=counts[kind],
            lag=spread(lags.get(kind, [])),
            silence_ms=silences.get(kind),
        )
        for kind in (QUIET, *KINDS)
        # `QUIET` has lags but no faults, and a short fault may have met no occurrence.
        if kind in counts or kind in lags
    }


def render(report: Report, done: RoundResult, console: Console) -> None:
    """Print the report; the number of violations is its last line."""
    console.print(_lags_table(report))
    console.print(rules_table(report.examined, report.broken))
    console.print(
        f"{report.seconds:g} s, seed {report.seed}: {report.strikes} faults, "
        f"{report.strikes_before} just before a full second and "
        f"{report.strikes - report.strikes_before} exactly on one"
    )
    console.print(
        f"{report.timetables} recurring jobs had {report.nominal_times} nominal times: "
        f"{report.fired} fired, {report.coalesced} coalesced, {report.missed} missed; longest "
        f"silence {report.longest_silence_ms:.0f} ms"
    )
    print_violations([done], console)


def _lags_table(report: Report) -> Table:
    rows = []
    for kind, row in report.lags.items():
        figures = ["0", "–", "–", "–"]
        if row.lag is not None:
            spans = (row.lag.p50_ms, row.lag.p99_ms, row.lag.max_ms)
            figures = [str(row.lag.count), *(f"{ms:.1f}" for ms in spans)]
        silence = "–" if row.silence_ms is None else f"{row.silence_ms:.0f}"
        strikes = str(row.strikes) if kind in KINDS else "–"
        what = KINDS[kind].what if kind in KINDS else "no fault"
        rows.append((kind, strikes, *figures, silence, what))
    title = "Lag from nominal time to delivery in ms, by active fault"
    columns = ("fault", "strikes", "occurrences", "p50", "p99", "max", "longest silence")
    return figures_table(title, columns, rows, note="fault")
