"""The violations that `timeball bench members` finds in a node's history, and its lateness."""

import msgspec
import pytest

from timeball.bench.members import STEPS, history_faults, lateness_ms
from timeball.bench.verify.history import (
    Delivered,
    FinalState,
    HandlerStarted,
    JobAcknowledged,
    ReportAnswered,
)
from timeball.bench.verify.run import Run
from timeball.client.messages import AttemptView, FoundExecution


def blank(kind, /, **values):
    """Return a record whose other required fields are None."""
    required = {one.name: None for one in msgspec.structs.fields(kind) if one.required}
    return kind(**required | values)


def found(name, second=0, token=1, **values):
    return blank(
        FoundExecution,
        **{"execution_id": name, "job_id": name, "state": "succeeded"} | values,
        nominal_at=f"2026-01-01T00:00:0{second}Z",
        attempts=[blank(AttemptView, token=token)],
    )


def delivered(token, at_us):
    return blank(Delivered, execution_id="job", job_id="job", token=token, at_us=at_us)


RUN = Run(
    [
        blank(JobAcknowledged, job_id="job", sent_us=1_000_000),
        delivered(0, at_us=1_100_000),  # given back without a start
        delivered(1, at_us=3_000_000),
        blank(HandlerStarted, token=1, at_us=3_500_000),
        blank(ReportAnswered, execution_id="job", kind="complete", token=1, verdict="accepted"),
    ],
    blank(FinalState),
)
GOOD = {
    "job": found("job"),
    **{step: found(step, workflow_id="w", step=step) for step in STEPS},
    **{f"s{n}": found(f"s{n}", n, task="second") for n in range(3)},
    "q": found("q", task="quarter_second"),
}


def test_complete_history_has_no_faults():
    assert history_faults(RUN, {"w"}, list(GOOD.values())) == []


@pytest.mark.parametrize(
    ("changes", "fault"),
    [
        ({"job": None}, "jobs did not succeed exactly once"),
        ({"again": found("again", job_id="job")}, "jobs did not succeed exactly once"),
        ({"job": found("job", token=2)}, "accepted completions are missing"),
        ({"job": found("job", result=7)}, "results are wrong"),
        ({"copy": found("copy")}, "belong to no acknowledged create"),
        ({"merge": None}, "workflow steps did not succeed"),
        ({"s1": None}, "periodic runs"),
        ({"again": found("again", 1, task="second")}, "periodic runs"),
        ({"q": None}, "periodic runs"),
    ],
)
def test_each_difference_in_a_history_is_reported(changes, fault):
    history = [one for one in (GOOD | changes).values() if one]
    assert fault in history_faults(RUN, {"w"}, history)[0]


def test_lateness_runs_from_sending_the_create_to_the_first_start():
    assert lateness_ms(RUN) == [(2_500, 3_500)]
