"""Checkers specific to recurring jobs with the catch-up rule `one`, and the lags of their runs.

They compare the workers' recorded history and the cluster's final listings with the nominal times
that `reference` computes.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator

from timeball.bench.chaos.checkers import RULES as NODE_RULES
from timeball.bench.timetables.fault_plan import BEFORE_MS
from timeball.bench.timetables.reference import TimetableRecord, timetable_records
from timeball.bench.verify.checkers import Finding, Rules, check
from timeball.bench.verify.history import (
    Delivered,
    FaultInjected,
    FaultRecovered,
    ReportAnswered,
    ReportSent,
)
from timeball.bench.verify.run import Run, instant_ms

# This must equal the default of the nodes' `catch_up_grace_ms`.
GRACE_MS = 10_000
"""A run at most this late is not coalesced. Only a longer outage may coalesce nominal times."""
SLACK_MS = 1_000
"""Coalescing starts after the run planned ahead, so up to a second after the outage begins."""
QUIET = "none"
"""The label for periods without a fault."""

RULES = Rules()


@RULES.rule("accounted")
def check_accounted(run: Run, finding: Finding) -> None:
    """Check that every nominal time ran or was coalesced into a run, and that nothing else ran.

    The cluster's count is compared with the reference times that are missing. If it is too low, a
    time was lost. If it is too high, the job's history lists times that never existed.
    """
    for record in timetable_records(run):
        view = record.view
        creation = record.creation
        counts = record.timetable
        finding.examined += len(record.expected)
        created_ms = instant_ms(view.created_at)
        if not creation.sent_us // 1000 <= created_ms <= creation.at_us // 1000:
            finding.violated(
                view.job_id,
                f"reports creation at {created_ms} ms, but was requested at {creation.sent_us} us "
                f"and acknowledged at {creation.at_us} us",
            )
        for nominal in sorted(set(record.ran) - set(record.expected)):
            finding.violated(
                f"{view.job_id}-{nominal}", "ran at a time that is not in its schedule"
            )
        missing = [nominal for nominal in record.expected if nominal not in record.ran]
        if len(missing) != counts.coalesced:
            finding.violated(
                view.job_id,
                f"{len(missing)} nominal times did not run, {counts.coalesced} are counted as"
                f" coalesced; missing: {_sample(missing)}",
            )
        # With `catch_up="one"`, a time that does not run is coalesced, and never missed.
        if counts.missed:
            finding.violated(view.job_id, f"missed {counts.missed} times despite catch_up=one")
        if view.state != "completed" or view.next_fires:
            finding.violated(
                view.job_id,
                f"its schedule has ended, but it is {view.state}, next: {view.next_fires}",
            )


@RULES.rule("once")
def check_once(run: Run, finding: Finding) -> None:
    """Each nominal time that ran has one execution, and one completion that was accepted.

    Counted by nominal time, whatever ids executions have, and by what workers know themselves. A
    worker may never learn that its completion was accepted; then it must at least have sent it.
    """
    accepted: dict[str, set[int]] = defaultdict(set)
    sent: dict[str, set[int]] = defaultdict(set)
    for answer in run.of(ReportAnswered):
        # "duplicate" answers a repeat of an accepted report whose response was lost.
        if answer.kind == "complete" and answer.verdict in ("accepted", "duplicate"):
            accepted[answer.execution_id].add(answer.token)
    for report in run.of(ReportSent):
        if report.kind == "complete":
            sent[report.execution_id].add(report.token)
    for record in timetable_records(run):
        for nominal, views in record.ran.items():
            subject = f"{record.view.job_id}-{nominal}"
            finding.examined += 1
            ids = sorted(view.execution_id for view in views)
            if len(ids) > 1:
                finding.violated(subject, f"ran as {len(ids)} executions: {ids}")
            tokens = {token for execution in ids for token in accepted[execution]}
            if len(tokens) > 1:
                finding.violated(
                    subject, f"completions were accepted for several tokens: {sorted(tokens)}"
                )
            winners = {a.token for v in views for a in v.attempts if a.outcome == "succeeded"}
            known = tokens or {token for execution in ids for token in sent[execution]}
            if not winners or not winners <= known:
                finding.violated(
                    subject,
                    f"is {views[0].state} with tokens {sorted(winners)}, but its workers"
                    f" completed it with {sorted(known)}",
                )
    _renamed(run, finding)


def _renamed(run: Run, finding: Finding) -> None:
    """Check that the nominal time in each delivery matches the one in the listing."""
    for delivery in run.of(Delivered):
        view = run.executions.get(delivery.execution_id)
        if view is None:
            finding.violated(delivery.execution_id, "was delivered, but is not listed")
        elif instant_ms(view.nominal_at) != delivery.nominal_ms:
            finding.violated(
                delivery.execution_id,
                f"nominal time delivered: {delivery.nominal_ms} ms, listed: {view.nominal_at}",
            )


@RULES.rule("folded")
def check_folded(run: Run, finding: Finding) -> None:
    """Check that times are coalesced only after an outage longer than the grace, into the last.

    The outage must affect all jobs. A delivery with a later nominal time proves that a leader was
    serving while the oldest coalesced time could still have run separately.
    """
    arrivals = sorted((d.at_us, d.nominal_ms) for d in run.of(Delivered))
    instants = [at_us for at_us, _ in arrivals]
    for record in timetable_records(run):
        finding.examined += len(record.expected)
        for oldest, following in _folds(record):
            subject = f"{record.view.job_id}-{oldest}"
            if following is None:
                finding.violated(subject, "no catch-up run followed, despite catch_up=one")
            until_us = (oldest + GRACE_MS - SLACK_MS) * 1000
            low = bisect_right(instants, oldest * 1000)
            high = bisect_right(instants, until_us)
            for at_us, nominal in arrivals[low:high]:
                if nominal > oldest:
                    finding.violated(
                        subject,
                        f"did not run, though the cluster fired what was due at {nominal} ms at"
                        f" {at_us} us, within the grace of {GRACE_MS} ms",
                    )
                    break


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


def judge(run: Run) -> dict[str, Finding]:
    """Check the general invariants, those for nodes under faults, and those for schedules."""
    # The rule `reads` is left out, because this trial has no status readers.
    return check(run) | NODE_RULES.check(run, "overcome", "ended", "complaints") | RULES.check(run)


def lags_ms(run: Run) -> dict[str, list[float]]:
    """Return the lag from each nominal time to its first delivery, by kind of fault.

    If two faults overlap, the later one counts. An occurrence due just before a fault counts
    towards that fault, because its grant was in flight.
    """
    injected = run.of(FaultInjected)
    starts = [event.at_us - BEFORE_MS * 1000 for event in injected]
    ends = {event.number: event.at_us for event in run.of(FaultRecovered)}
    found: dict[str, list[float]] = defaultdict(list)
    # Only the first delivery counts. A redelivery would measure the lease, not the firing.
    for delivery, *_ in run.deliveries.values():
        nominal_us = delivery.nominal_ms * 1000
        place = bisect_right(starts, nominal_us) - 1
        kind = QUIET
        if place >= 0 and nominal_us <= ends.get(injected[place].number, nominal_us):
            kind = injected[place].kind
        found[kind].append((delivery.at_us - nominal_us) / 1000)
    return dict(found)
