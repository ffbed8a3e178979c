"""The rule `repeats` accepts a further start only after one of its causes."""

import pytest

from timeball.bench.verify.history import (
    Event,
    HandlerReturned,
    HandlerStarted,
    LeasePromised,
    ProcessSignalled,
    ReportAnswered,
    ReportSent,
    WorkerRetired,
)
from timeball.bench.verify.repeats import check_repeats

SECOND = 1_000_000


def violations(again_s: int, *others: Event) -> list[str]:
    """The first holder starts at 1 s with a lease until 10 s, and another starts at `again_s`."""
    finding = check_repeats(
        [
            LeasePromised(token=1, until_us=10 * SECOND),
            HandlerStarted(at_us=SECOND, source="first", execution_id="e", token=1),
            HandlerStarted(at_us=again_s * SECOND, source="second", execution_id="e", token=2),
            *others,
        ]
    )
    assert finding.examined == 1
    return [str(violation) for violation in finding.violations]


def report(kind, at_s: int, token: int = 1) -> ReportSent:
    return ReportSent(at_us=at_s * SECOND, kind=kind, execution_id="e", token=token)


def signal(what, at_s: int, process: str = "first") -> ProcessSignalled:
    return ProcessSignalled(at_us=at_s * SECOND, process=process, signal=what)


@pytest.mark.parametrize(
    "cause", [report("fail", 4), report("release", 4), report("suspend", 4), signal("kill", 4)]
)
def test_start_is_allowed_after_the_earlier_holder_has_left_but_not_before(cause: Event):
    assert violations(5, cause) == []
    (violation,) = violations(3, cause)
    assert violation.startswith("repeats: e: second started it with token 2")


@pytest.mark.parametrize(
    "other",
    [report("complete", 4), report("fail", 4, token=2), signal("stop", 4), signal("kill", 4, "x")],
)
def test_other_events_are_no_cause_for_a_start(other: Event):
    assert violations(5, other)


def test_start_is_allowed_once_the_lease_with_its_extensions_has_run_out():
    assert violations(9)
    assert violations(10) == []
    assert violations(10, LeasePromised(token=1, until_us=12 * SECOND))


def returned(at_s: int, token: int = 1) -> HandlerReturned:
    return HandlerReturned(at_us=at_s * SECOND, source="first", token=token)


def answered(token: int) -> ReportAnswered:
    return ReportAnswered(
        kind="complete", execution_id="e", token=token, verdict="stale", sent_us=0
    )


TRIED = ReportSent(source="first", kind="complete", execution_id="e", token=1)


@pytest.mark.parametrize(
    "then",
    [
        [],
        [TRIED, WorkerRetired(source="first"), signal("kill", 20)],
        [TRIED, returned(14, token=7), answered(7), signal("kill", 20)],
    ],
)
def test_expired_lease_does_not_excuse_a_worker_that_dropped_its_outcome(then):
    (violation,) = violations(60, returned(12), *then)
    assert "dropped the outcome" in violation


@pytest.mark.parametrize("then", [TRIED, answered(1), signal("kill", 13)])
def test_finished_work_may_be_repeated_if_its_worker_is_cut_off_refused_or_killed(then):
    assert violations(60, returned(12), then) == []
