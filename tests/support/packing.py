"""Makes leaders pack whatever they can, however small the cluster: `pytest --force-packing`."""

from collections.abc import Iterator

import pytest
from msgspec.structs import asdict, force_setattr

from timeball.cluster.dispatch.config import PACKING, PackingSettings
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.operations import (
    NUMBERED_PER_ENTRY,
    Operation,
    PackJobs,
    PackKeys,
)

FORCED = PackingSettings(
    budget_part=10**15,
    min_bytes=0,
    min_line=1,
    far_ms=600,
    ahead_ms=500,
    key_step=1,
    pause_ms=0,
)


NOT_FORCED = {
    # These count the leader's timers.
    "test_idle_leader_wakes_at_most_once_per_wheel_level_for_a_distant_job",
    "test_new_leader_takes_over_many_leases_in_bounded_steps",
    # The leader's notes of jobs to pack have a bound of their own, and are not counted.
    "test_due_jobs_with_a_key_each_take_no_more_memory_than_the_budget_counts",
    # These stall the log for longer than `FORCED.ahead_ms`, so their job cannot be unpacked.
    "test_entry_leases_a_bounded_number_ahead_and_never_splits_one_due_time",
    "test_early_lease_committed_after_losing_leadership_is_not_delivered",
}


def forced_operations(state: StateMachine) -> list[Operation]:
    """Return what packs everything at the end of the next entry, for a test without a leader."""
    if PACKING != FORCED or state.level < feature_levels.PACKING:
        return []
    first = (state.applied_index + 1) * NUMBERED_PER_ENTRY
    ids = [job.id for job in state.job_objects(0, 10**6)]
    return [PackJobs([*ids, *range(first, first + 100)]), PackKeys(10**6)]


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--force-packing", action="store_true", help=__doc__)


def _set(settings: PackingSettings) -> None:
    for name, value in asdict(settings).items():
        force_setattr(PACKING, name, value)  # the default of every `DispatchSettings`


@pytest.fixture
def forced_packing() -> Iterator[None]:
    _set(FORCED)
    yield
    _set(PackingSettings())


@pytest.fixture(autouse=True)
def _force_packing_on_request(request: pytest.FixtureRequest) -> None:
    if request.config.getoption("--force-packing") and request.node.originalname not in NOT_FORCED:
        request.getfixturevalue("forced_packing")
