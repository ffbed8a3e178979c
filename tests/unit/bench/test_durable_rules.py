"""The violations that `timeball bench durable --mode faults` derives from its observations."""

import pytest

from timeball.bench.durable.faults import Fault, judge
from timeball.bench.durable.shop import SLEEP_MS, Event

RESULTS = {0: "parcel 0, paid by b, approved by 0"}
FAULTS = [Fault("kill_worker", 1)]


def event(action, name="", value="", token=3, at_ms=SLEEP_MS, release=2):
    return Event(action, 0, name, value, token, at_ms, "worker", release)


GOOD = [
    event("ran", "charge", "a", token=1, at_ms=0, release=1),
    event("ran", "charge", "b", token=2, at_ms=0, release=1),
    event("stored", "charge", "b", token=2, at_ms=0, release=1),
    event("stored", "charge", "b"),
    event("woke"),
    event("shipped", value="child"),
]


def test_a_function_may_run_again_until_its_value_is_stored():
    report = judge(RESULTS, GOOD, FAULTS)
    assert (report.violations, report.repeated_before_stored) == ([], 1)


@pytest.mark.parametrize(
    ("added", "violation"),
    [
        (event("ran", "charge", "c"), "charge ran again after it was stored"),
        (event("stored", "charge", "a"), "the value of charge changed"),
        (event("woke", at_ms=SLEEP_MS - 1), "its sleep ended early"),
        (event("shipped", value="other"), "it has 2 children"),
    ],
)
def test_a_broken_guarantee_is_a_violation(added, violation):
    assert judge(RESULTS, [*GOOD, added], FAULTS).violations == [f"order 0: {violation}"]


def test_a_wrong_result_is_a_violation():
    assert judge({0: "dead"}, GOOD, FAULTS).violations == ["order 0: wrong result: dead"]


def test_faults_that_hit_nothing_fail_the_trial():
    assert judge(RESULTS, [GOOD[2], *GOOD[4:]], [Fault("redeploy", 0)]).violations == [
        "redeploy hit no run",
        "no fault interrupted a checkpoint",
        "the new code resumed no run of the old code",
    ]
