"""The memory budget counts what the leader keeps for a key, once for all of the key's jobs."""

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
    keys = (len(made) + 1) // 2
    assert counts.key_size == keys * PARTITION_BYTES
    assert driver.machine.memory.jobs == counts.size + counts.key_size
    for job, left in zip(made[:2], (keys, keys - 1), strict=True):
        driver.apply(op.CancelJobs([job]))
        assert counts.key_size == left * PARTITION_BYTES
    driver.apply(op.CancelJobs(made))
    assert (counts.size, counts.key_size, driver.machine.memory.jobs) == (0, 0, 0)


def test_queue_with_a_key_for_each_job_leaves_as_much_to_the_others_as_one_without():
    plain, keyed = (fill(KEY_COSTS, key_of)[0] for key_of in (lambda _: "", str))
    assert keyed.machine.memory.free >= plain.machine.memory.free - 2 * PARTITION_BYTES


def test_keys_of_earlier_jobs_count_once_the_level_is_raised():
    driver, made = fill(KEY_COSTS - 1, lambda number: f"customer-{number % 10}")
    driver.lease(driver.machine.execution(made[0], driver.now_ms))
    before = driver.machine.memory.jobs
    assert driver.apply(op.RaiseLevel(KEY_COSTS - 1, KEY_COSTS))
    assert driver.machine.memory.jobs == before + 10 * PARTITION_BYTES
    check_sizes(driver.machine)
