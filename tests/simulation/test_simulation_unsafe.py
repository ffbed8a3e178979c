"""The simulator's checkers detect known bugs that are patched into the production code."""

import multiprocessing
from collections.abc import Iterator
from multiprocessing.pool import Pool
from pathlib import Path

import pytest
from simulation.scenarios import BUGS, is_found

from support.sim import interpreted
from support.sim.unsafe import UNSAFE

RAFT_TESTS = Path(__file__).parents[1] / "raft"
MAX_SEEDS = 25
STUCK = {"stuck", "task_stuck", "blocked_key", "deadlock_below_quota"}

BEYOND_RANDOM_SEEDS = {
    "any-log-may-lead": "test_candidate_with_a_shorter_log_gets_no_vote",
    "no-barrier": "test_leadership_is_announced_only_after_its_barrier_entry_is_applied",
    "start-without-sync": "test_entries_read_at_startup_survive_a_later_power_loss",
    "terms-ignored-on-acks": "test_acknowledgement_from_an_older_term_is_ignored",
    "votes-not-durable": "test_vote_survives_a_power_loss",
}
"""Bugs that random seeds rarely find, each with its directed test in `tests/raft`."""


@pytest.fixture(scope="module")
def patchable() -> Iterator[Pool]:
    """A process whose core is interpreted."""
    with multiprocessing.get_context("spawn").Pool(1, interpreted.install) as pool:
        yield pool


@pytest.mark.timeout(300)
@pytest.mark.parametrize("name", BUGS)
def test_simulation_checkers_detect_each_injected_bug(name: str, patchable: Pool):
    assert any(patchable.apply(is_found, (name, seed)) for seed in range(MAX_SEEDS))


@pytest.mark.parametrize("name", [name for name, (_, rules) in BUGS.items() if STUCK & rules])
def test_scenario_is_not_stuck_without_its_bug(name: str):
    scenario, _ = BUGS[name]
    assert scenario.violations(0) == []


def test_every_injected_bug_is_covered_by_seeds_or_a_directed_test():
    beyond = BEYOND_RANDOM_SEEDS.keys()
    assert BUGS.keys() | beyond == set(UNSAFE)
    assert not BUGS.keys() & beyond
    directed = "".join(path.read_text("utf-8") for path in RAFT_TESTS.rglob("test_*.py"))
    for name in BEYOND_RANDOM_SEEDS.values():
        assert f"def {name}(" in directed
