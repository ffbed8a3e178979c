"""The violations that `timeball bench hangups` derives from its observations."""

from typing import Any

import msgspec
import pytest

from timeball.bench.hangups import Memory, Report

GOOD = Report(
    pollers=1_000,
    waves=60,
    hung_up={"reset": 20_000, "close": 20_000, "half": 20_000},
    refused=0,
    created=12_000,
    completed=12_000,
    given_back=15_000,
    left_by_wave={},
    attempts_burnt=0,
    expired=0,
    waiting_claims=0,
    leased=0,
    rss_mb={"a": Memory(60.0, 70.0), "b": Memory(60.0, 60.0)},
)


def test_good_hangup_trial_has_no_violations() -> None:
    assert GOOD.violations == []


@pytest.mark.parametrize(
    ("bad", "said"),
    [
        ({"left_by_wave": {"ghost-7": 2, "ghost-9": 1}}, "3 leases were still held"),
        ({"attempts_burnt": 4}, "4 attempts were consumed"),
        ({"expired": 1}, "1 leases expired"),
        ({"waiting_claims": 5}, "5 claims were still waiting"),
        ({"leased": 1}, "1 executions were still leased"),
        ({"completed": 11_999}, "11999 of 12000 jobs completed"),
        ({"refused": 1}, "1 pollers could not connect"),
        ({"given_back": 0}, "ever granted a lease"),
        ({"rss_mb": {"c": Memory(60.0, 90.0)}}, "node c grew from 60.0 to 90.0 MiB"),
    ],
)
def test_each_bad_hangup_observation_is_reported_as_a_violation(
    bad: dict[str, Any], said: str
) -> None:
    (reason,) = msgspec.structs.replace(GOOD, **bad).violations
    assert said in reason
