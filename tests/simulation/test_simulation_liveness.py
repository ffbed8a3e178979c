"""Jobs finish while faults last, and the liveness mode notices when they do not."""

from unittest import mock

import pytest

from support.sim import liveness
from support.sim.faults import Fault
from support.sim.mutants import without_rule
from support.sim.plans import Plan, liveness_plan
from support.sim.run import simulate


@pytest.mark.parametrize("seed", range(4))
def test_jobs_finish_under_lasting_faults(seed: int):
    outcome = simulate(liveness_plan(seed))
    assert outcome.violations == []
    assert outcome.history["jobs under lasting faults"] > 0


def slow_disks(_rng, majority: list[str], others: list[str]) -> list[Fault]:
    slow = [Fault(0, "throttled_disk", name, amount=max(liveness.SYNCS_S)) for name in majority]
    return [*slow, Fault(1_000, "kill", others[0])]


def longest_log_on_a_low_disk(_rng, majority: list[str], others: list[str]) -> list[Fault]:
    low, behind = majority
    cut = Fault(0, "cut", others[0], behind)
    return [Fault(0, "low_disk", low), cut, Fault(8_000, "kill", others[0])]


@pytest.mark.parametrize(
    ("faults", "bug"),
    [(slow_disks, "late-votes-are-dropped"), (longest_log_on_a_low_disk, "low-node-never-stands")],
)
def test_liveness_mode_finds_a_stall_only_with_its_bug(faults, bug: str, monkeypatch):
    def violations() -> list[str]:
        plans = [Plan(seed, 3, 0, 0, 3_000, 800, [0, 0, 0], [], liveness=True) for seed in range(4)]
        with mock.patch.object(liveness, "draw_lasting_faults", faults):
            return [violation for plan in plans for violation in simulate(plan).violations]

    assert violations() == []
    for patch in without_rule(bug):
        monkeypatch.setattr(*patch)
    assert any(violation.startswith("liveness:") for violation in violations())
