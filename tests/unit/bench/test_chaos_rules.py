"""The chaos checkers detect bad histories, and fault gaps are measured correctly."""

from typing import Any

import msgspec
import pytest

from timeball.bench.chaos.audit import Expected, check_outcomes, compare_scans
from timeball.bench.chaos.checkers import RULES, Gap, gaps
from timeball.bench.verify.history import (
    CreateSent,
    Delivered,
    Event,
    FaultHealed,
    FaultInjected,
    FaultRecovered,
    FinalState,
    JobAcknowledged,
    NodeEnded,
    NodeLoggedError,
    StatusRead,
)
from timeball.bench.verify.run import Run
from timeball.client.messages import ClusterView, FoundExecution

T0 = 1_764_480_000_000
"""Epoch milliseconds. The times below are relative to it."""


class Story:
    """A run, built one event after another; `at` is in milliseconds since T0."""

    def __init__(self) -> None:
        self.events: list[Event] = []

    def add(self, event: Any, at: float, /, **fields: Any) -> None:
        self.events.append(event(at_us=T0 * 1000 + round(at * 1000), source="s", **fields))

    def fault(self, number: int, kind: str, at: float, healed: float, overcome: float) -> None:
        self.add(FaultInjected, at, number=number, kind=kind, targets=["a"], leader="a")
        self.add(FaultHealed, healed, number=number)
        self.add(FaultRecovered, overcome, number=number)

    def delivered(self, at: float, due: int) -> None:
        self.add(
            Delivered,
            at,
            execution_id=f"1-{due}",
            job_id="1",
            token=1,
            attempt=1,
            nominal_ms=T0 + due,
            due_ms=T0 + due,
            claim_sent_us=0,
        )

    def read(self, node: str, index: int, state: str | None, job: str = "1") -> None:
        at = 500 + len(self.events)
        self.add(StatusRead, at, node=node, job_id=job, applied_index=index, state=state)

    def run(self) -> Run:
        view = ClusterView(
            cluster="c",
            node="a",
            version="0",
            role="leader",
            serving=True,
            leader="a",
            term=1,
            commit_index=1,
            applied_index=1,
            log_time_ms=T0,
            nodes=[],
            queues=[],
            totals={},
        )
        final = FinalState(asked_us=0, jobs=[], executions=[], nodes=[view] * 3, expected_nodes=3)
        return Run(sorted(self.events, key=lambda event: event.at_us), final)


@pytest.fixture
def story() -> Story:
    """A leader killed and restarted, and one job followed to its end."""
    story = Story()
    story.add(JobAcknowledged, 1, request_id="r", job_id="1", status="created", sent_us=0)
    story.fault(1, "kill_leader", 1_000, 2_000, 3_000)
    story.add(NodeEnded, 1_001, node="a", code=-9, asked="kill")
    story.add(NodeEnded, 1_500, node="b", code=0, asked="terminate")
    story.read("a", 10, None)
    story.read("b", 20, "scheduled")
    story.read("a", 20, "scheduled")
    story.read("c", 30, "succeeded")
    story.read("a", 5, None)
    return story


def broken(story: Story) -> set[str]:
    findings = RULES.check(story.run())
    return {rule for rule, finding in findings.items() if finding.violations}


def test_good_chaos_run_passes_and_every_checker_examines_something(story: Story) -> None:
    assert broken(story) == set()
    findings = RULES.check(story.run())
    assert findings.keys() == RULES.keys()
    assert all(finding.examined for finding in findings.values())


def test_fault_without_recovery_is_a_violation(story: Story) -> None:
    story.events = [event for event in story.events if not isinstance(event, FaultRecovered)]
    assert broken(story) == {"overcome"}


def test_unexpected_node_exit_is_a_violation(story: Story) -> None:
    story.add(NodeEnded, 2_500, node="c", code=4, asked=None)
    assert broken(story) == {"ended"}


def test_nonzero_exit_after_terminate_is_a_violation(story: Story) -> None:
    story.add(NodeEnded, 2_500, node="c", code=1, asked="terminate")
    assert broken(story) == {"ended"}


def test_exit_just_before_a_kill_is_a_violation(story: Story) -> None:
    story.add(NodeEnded, 2_500, node="c", code=-11, asked="kill")
    assert broken(story) == {"ended"}


def test_error_in_a_node_log_is_a_violation(story: Story) -> None:
    story.add(NodeLoggedError, 0, node="c", line="ERROR apply raised")
    assert broken(story) == {"complaints"}


@pytest.mark.parametrize(
    ("node", "index", "state"),
    [
        ("b", 30, "running"),  # different states at the same log index
        ("a", 40, "scheduled"),  # finished, and unfinished later
        ("b", 31, None),  # found, and missing later
        ("b", 15, "succeeded"),  # finished at a lower index than one at which it was unfinished
    ],
)
def test_contradictory_status_reads_are_a_violation(
    story: Story, node: str, index: int, state: str | None
) -> None:
    story.read(node, index, state)
    assert broken(story) == {"reads"}


def test_unfinished_job_that_disappears_from_reads_is_a_violation(story: Story) -> None:
    story.read("b", 21, None)
    assert broken(story) == {"reads"}


def test_fault_gap_ends_at_the_first_delivery_that_came_due_after_the_fault(
    story: Story,
) -> None:
    story.delivered(999, due=990)
    story.delivered(1_010, due=995)  # in flight
    story.delivered(1_020, due=1_020)  # granted ahead of its time
    story.delivered(1_600, due=1_015)  # the backlog comes first
    story.delivered(1_601, due=1_400)
    story.delivered(2_900, due=2_899)
    story.delivered(3_500, due=3_400)
    assert gaps(story.run()) == [Gap("kill_leader", 1, 601.0, 1_299.0)]


def test_gap_after_a_lost_majority_is_measured_from_the_healing(story: Story) -> None:
    story.events = []
    story.fault(1, "power_off", 1_000, 2_000, 3_000)
    story.delivered(1_500, due=1_400)
    story.delivered(2_700, due=2_100)
    (gap,) = gaps(story.run())
    assert (gap.first_fire_ms, gap.silence_ms) == (700.0, 1_200.0)


def test_fault_with_no_later_fire_has_a_silence_but_no_gap(story: Story) -> None:
    story.delivered(900, due=890)
    story.delivered(3_100, due=890)
    assert gaps(story.run()) == [Gap("kill_leader", 1, None, 2_100.0)]


def test_retried_create_is_dated_from_its_first_send() -> None:
    """The first attempt, whose response was lost, may have created the job."""
    story = Story()
    for at in (100, 700):
        story.add(CreateSent, at, request_id="r")
    sent_us = T0 * 1000 + 700_000
    story.add(JobAcknowledged, 710, request_id="r", job_id="1", status="created", sent_us=sent_us)
    assert story.run().creations["1"].sent_us == T0 * 1000 + 100_000


def found(name: str, queue: str, state: str, **payload: Any) -> FoundExecution:
    blank = {one.name: None for one in msgspec.structs.fields(FoundExecution) if one.required}
    own = {"execution_id": name, "queue": queue, "state": state, "payload": payload}
    return FoundExecution(**blank | own)


SCAN = [
    found("1", "items", "succeeded", item="step"),
    found("2", "history", "dead", number=50),
    found("3", "notifications", "succeeded", notification={"count": 1}),
]


def audited(first: list[FoundExecution], second: list[FoundExecution]) -> set[str]:
    """Return the rules that these histories of two nodes break."""
    expected = Expected()
    expected.items = {"step": ("workflows", "succeeded"), "rolled back": ("outbox", None)}
    compare_scans({"a": first, "b": second}, expected)
    check_outcomes(first, [], 0, expected)
    return {rule for rule, finding in expected.findings.items() if finding.violations}


@pytest.mark.parametrize(
    ("scan", "rules"),
    [
        (SCAN, set()),
        (SCAN[1:], {"workflows"}),
        ([*SCAN, found("4", "items", "succeeded", item="step")], {"workflows"}),
        ([*SCAN, found("4", "relayed", "succeeded", args={"item": "rolled back"})], {"outbox"}),
        (SCAN[:2], {"notifications"}),
        ([*SCAN, msgspec.structs.replace(SCAN[2], execution_id="4")], {"notifications"}),
    ],
)
def test_audit_names_the_feature_that_lost_or_repeated_work(
    scan: list[FoundExecution], rules: set[str]
) -> None:
    assert audited(scan, scan) == rules


@pytest.mark.parametrize(
    "other", [SCAN[1:], [*SCAN, SCAN[0]], [found("1", "items", "dead", item="step"), *SCAN[1:]]]
)
def test_history_that_differs_between_nodes_is_a_violation(other: list[FoundExecution]) -> None:
    assert audited(SCAN, other) == {"readable"}
