"""Checkers specific to recurring jobs with the catch-up rule `one`.

They compare the workers' recorded history and the cluster's final listings with the nominal times
that `reference` computes.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator

from timeball.bench.timetables.reference import TimetableRecord, timetable_records
from timeball.bench.verify.checkers import Case, Checker, Finding
from timeball.bench.verify.history import Delivered, ReportAnswered, ReportSent
from timeball.bench.verify.run import Run, instant_ms

GRACE_MS = 10_000
"""A run at most this late is not coalesced. Only a longer outage may coalesce nominal times."""
SLACK_MS = 1_000
"""Coalescing starts after the run planned ahead, so up to a second after the outage begins."""


def check_accounted(run: Run) -> Finding:
    """Check that every nominal time ran or was coalesced into a run, and that nothing else ran.

    The cluster's count is compared with the reference times that are missing. If it is too low, a
    time was lost. If it is too high, the job's history lists times that never existed.
    """
    case = Case("accounted")
    for record in timetable_records(run):
        view, creation, counts = record.view, record.creation, record.timetable
        case.examined += len(record.expected)
        created_ms = instant_ms(view.created_at)
        if not creation.sent_us // 1000 <= created_ms <= creation.acked_us // 1000:
            case.violated(
                view.job_id,
                f"reports creation at {created_ms} ms, but was requested at {creation.sent_us} us "
                f"and acknowledged at {creation.acked_us} us",
            )
        for nominal in sorted(set(record.ran) - set(record.expected)):
            case.violated(f"{view.job_id}-{nominal}", "ran at a time that is not in its schedule")
        missing = [nominal for nominal in record.expected if nominal not in record.ran]
        if len(missing) != counts.coalesced:
            case.violated(
                view.job_id,
                f"{len(missing)} nominal times did not run, {counts.coalesced} are counted as"
                f" coalesced; missing: {_sample(missing)}",
            )
        if counts.missed:
            case.violated(view.job_id, f"missed {counts.missed} times despite catch_up=one")
        if view.state != "completed" or view.next_fires:
            case.violated(
                view.job_id,
                f"its schedule has ended, but it is {view.state}, next: {view.next_fires}",
            )
    return case.finding()


def check_once(run: Run) -> Finding:
    """Each nominal time that ran has one execution, and one completion that was accepted.

    Counted by nominal time, whatever ids executions have, and by what workers know themselves. A
    worker may never learn that its completion was accepted; then it must at least have sent it.
    """
    case = Case("once")
    accepted: dict[str, set[int]] = defaultdict(set)
    sent: dict[str, set[int]] = defaultdict(set)
    for answer in run.of(ReportAnswered):
        if answer.kind == "complete" and answer.verdict in ("accepted", "duplicate"):
            accepted[answer.execution_id].add(answer.token)
    for report in run.of(ReportSent):
        if report.kind == "complete":
            sent[report.execution_id].add(report.token)
    for record in timetable_records(run):
        for nominal, views in record.ran.items():
            subject = f"{record.view.job_id}-{nominal}"
            case.examined += 1
            ids = sorted(view.execution_id for view in views)
            if len(ids) > 1:
                case.violated(subject, f"ran as {len(ids)} executions: {ids}")
            tokens = {token for execution in ids for token in accepted[execution]}
            if len(tokens) > 1:
                case.violated(
                    subject, f"completions were accepted for several tokens: {sorted(tokens)}"
                )
            winners = {a.token for v in views for a in v.attempts if a.outcome == "succeeded"}
            known = tokens or {token for execution in ids for token in sent[execution]}
            if not winners or not winners <= known:
                case.violated(
                    subject,
                    f"is {views[0].state} with tokens {sorted(winners)}, but its workers"
                    f" completed it with {sorted(known)}",
                )
    _renamed(run, case)
    return case.finding()


def _renamed(run: Run, case: Case) -> None:
    """Check that the nominal time in each delivery matches the one in the listing."""
    for delivery in run.of(Delivered):
        view = run.executions.get(delivery.execution_id)
        if view is None:
            case.violated(delivery.execution_id, "was delivered, but is not listed")
        elif instant_ms(view.nominal_at) != delivery.nominal_ms:
            case.violated(
                delivery.execution_id,
                f"nominal time delivered: {delivery.nominal_ms} ms, listed: {view.nominal_at}",
            )


def check_folded(run: Run) -> Finding:
    """Check that times are coalesced only after an outage longer than the grace, into the last.

    The outage must affect all jobs. A delivery with a later nominal time proves that a leader was
    serving while the oldest coalesced time could still have run separately.
    """
    case = Case("folded")
    arrivals = sorted((d.at_us, d.nominal_ms) for d in run.of(Delivered))
    instants = [at_us for at_us, _ in arrivals]
    for record in timetable_records(run):
        case.examined += len(record.expected)
        for oldest, following in _folds(record):
            subject = f"{record.view.job_id}-{oldest}"
            if following is None:
                case.violated(subject, "no catch-up run followed, despite catch_up=one")
            until_us = (oldest + GRACE_MS - SLACK_MS) * 1000
            low, high = bisect_right(instants, oldest * 1000), bisect_right(instants, until_us)
            for at_us, nominal in arrivals[low:high]:
                if nominal > oldest:
                    case.violated(
                        subject,
                        f"did not run, though the cluster fired what was due at {nominal} ms at"
                        f" {at_us} us, within the grace of {GRACE_MS} ms",
                    )
                    break
    return case.finding()


def _folds(record: TimetableRecord) -> Iterator[tuple[int, int | None]]:
    """Find the start of each series of missing nominal times, and the next time that ran."""
    oldest: int | None = None
    for nominal in record.expected:
        if nominal not in record.ran:
            oldest = nominal if oldest is None else oldest
        elif oldest is not None:
            yield oldest, nominal
            oldest = None
    if oldest is not None:
        yield oldest, None


def _sample(nominals: list[int]) -> str:
    return ", ".join(str(nominal) for nominal in nominals[:5]) or "none"


RULES: dict[str, Checker] = {
    "accounted": check_accounted,
    "once": check_once,
    "folded": check_folded,
}
"""The checkers, by rule name."""


def check_occurrences(run: Run) -> dict[str, Finding]:
    """Run all timetable checkers, and return the findings by rule."""
    return {rule: checker(run) for rule, checker in RULES.items()}
