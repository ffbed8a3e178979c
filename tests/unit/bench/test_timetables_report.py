"""The recurring-jobs report: its summary, and the verdict on its last line."""

import io
from collections import Counter
from pathlib import Path

from rich.console import Console

from timeball.bench.chaos.checkers import Gap
from timeball.bench.chaos.round import RoundResult
from timeball.bench.timetables.report import Report, render, summarise
from timeball.bench.verify.checkers import Finding, Violation
from timeball.bench.verify.history import Delivered, FaultInjected, FaultRecovered, FinalState
from timeball.bench.verify.run import Run

T0 = 1_764_480_000_000


def delivered(nominal: int, at: int) -> Delivered:
    return Delivered(
        at_us=(T0 + at) * 1000,
        source="w",
        execution_id=f"1-{nominal}",
        job_id="1",
        token=nominal,
        attempt=1,
        nominal_ms=T0 + nominal,
        due_ms=T0 + nominal,
        claim_sent_us=0,
    )


def summed_up(*violations: Violation) -> tuple[Report, RoundResult]:
    stamp = {"source": "client", "number": 1}
    run = Run(
        [
            delivered(1_000, 1_003),
            FaultInjected(
                at_us=(T0 + 1_900) * 1000, kind="kill_leader", targets=["a"], leader="a", **stamp
            ),
            delivered(2_000, 2_700),
            FaultRecovered(at_us=(T0 + 2_900) * 1000, **stamp),
            delivered(3_000, 3_002),
        ],
        FinalState(asked_us=0, jobs=[], executions=[], nodes=[], expected_nodes=3),
    )
    done = RoundResult(
        directory=Path("/kept"),
        seconds=4.0,
        findings={"once": Finding("once", 3, list(violations))},
        gaps=[Gap("kill_leader", 1, 800.0, 1_697.0)],
        counts=Counter({"Delivered": 3}),
    )
    return summarise(9, done, run), done


def printed(report: Report, done: RoundResult) -> list[str]:
    text = io.StringIO()
    render(report, done, Console(file=text, width=200))
    return text.getvalue().rstrip().splitlines()


def test_timetable_report_groups_lags_by_the_active_fault() -> None:
    report, done = summed_up()
    assert report.lags.keys() == {"none", "kill_leader"}
    killed = report.lags["kill_leader"]
    assert killed.lag is not None
    assert (killed.strikes, killed.lag.count, killed.lag.max_ms) == (1, 1, 700.0)
    assert killed.silence_ms == 1_697.0
    assert (report.strikes, report.strikes_before) == (1, 1)
    assert report.longest_silence_ms == 1_697.0
    lines = printed(report, done)
    assert lines[-1] == "violations: 0"
    assert not any("kept" in line for line in lines)


def test_timetable_report_shows_a_violation_with_its_evidence_and_location() -> None:
    report, done = summed_up(Violation("once", "1-2000", "ran as 2 executions"))
    lines = printed(report, done)
    assert lines[-1] == "violations: 1"
    assert "once: 1-2000: ran as 2 executions" in lines
    assert "kept: /kept" in lines
