"""The memory budget counts what the leader keeps for a key, once for all of the key's jobs."""

from __future__ import annotations

import itertools

import pytest

from support.sim.checks.sizes import check_sizes
from support.workflows.state_driver import Driver
from timeball.cluster.state.indexes.key_costs import PARTITION_BYTES
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.feature_levels import KEY_COSTS
from timeball.cluster.state.schema.settings import Budget

BUDGET = 400_000


def fill(level, key_of):
    """Create jobs until one is refused. Return the driver and their ids."""
    driver, made = Driver(level), []
    assert driver.apply(op.SetBudget(Budget(BUDGET)))
    for number in itertools.count():
        new = op.NewJob("q", b"", partition_key=key_of(number))
        (created,) = driver.apply(op.CreateJobs("", [new])).jobs
        if created.status is not CreateStatus.CREATED:
            break
        made.append(created.job)
    check_sizes(driver.machine)
    return driver, made


@pytest.mark.parametrize(("key", "fewer"), [("", 0), ("flood", 1)])
def test_jobs_without_a_key_or_with_the_same_one_fit_as_before(key, fewer):
    before, now = (len(fill(level, lambda _: key)[1]) for level in (KEY_COSTS - 1, KEY_COSTS))
    assert now == before - fewer


def test_each_key_counts_until_its_last_job_has_ended():
    driver, made = fill(KEY_COSTS, lambda number: f"customer-{number // 2}")
    counts = driver.machine.queues["q"]
    assert counts.size > len(made) * (700 + PARTITION_BYTES // 2)
    sizes = [counts.size]
    for job in made[:2]:
        driver.apply(op.CancelJobs([job]))
        sizes.append(counts.size)
    assert (sizes[1] - sizes[2]) - (sizes[0] - sizes[1]) == PARTITION_BYTES
    driver.apply(op.CancelJobs(made))
    assert (counts.size, driver.machine.memory.jobs) == (0, 0)


def test_keys_of_earlier_jobs_count_once_the_level_is_raised():
    driver, made = fill(KEY_COSTS - 1, lambda number: f"customer-{number % 10}")
    driver.lease(driver.machine.execution(made[0], driver.now_ms))
    before = driver.machine.memory.jobs
    assert driver.apply(op.RaiseLevel(KEY_COSTS - 1, KEY_COSTS))
    assert driver.machine.memory.jobs == before + 10 * PARTITION_BYTES
    check_sizes(driver.machine)
