"""The memory budget and queue quotas bound everything that users store, and work still finishes."""

import pytest

from support.sim.checks.sizes import check_sizes
from support.workflows.state_driver import Driver, steps
from timeball.cluster.state.apply.budget import DETAILS_DROPPED
from timeball.cluster.state.model.batches import batch_size
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Batch, Every, Options, RetryPolicy, Timetable
from timeball.cluster.state.schema.operations import SetBudget
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult, TriggerStatus
from timeball.cluster.state.schema.settings import Budget, QueueChange
from timeball.cluster.state.schema.workflows import GraphPart

BUDGET = 400_000
LARGE = bytes(10_000)
EVERY_SECOND = Timetable((Every(1_000, 0),))


@pytest.fixture
def driver():
    driver = Driver()
    assert driver.apply(SetBudget(Budget(BUDGET)))
    yield driver
    check_sizes(driver.machine)


def create(driver, queue="q", payload=b"", **fields):
    return driver.apply(op.CreateJobs("", [op.NewJob(queue, payload, **fields)])).jobs[0]


def fill(driver, queue="q", payload=LARGE, **fields):
    """Create jobs until one is refused. Return their executions, and the refusal."""
    made = []
    while (created := create(driver, queue, payload, **fields)).status is CreateStatus.CREATED:
        made.append(driver.machine.execution(created.job, created.nominal_ms))
        assert len(made) < 1_000, "nothing is refused"
    return made, created.status


def test_full_queue_leaves_memory_for_other_queues_until_the_budget_is_used(driver):
    first, refusal = fill(driver, "a")
    assert (len(first), refusal) == (26, CreateStatus.OVER_MEMORY_SHARE)
    assert len(fill(driver, "b")[0]) == 3
    assert fill(driver, "c") == ([], CreateStatus.NO_MEMORY)
    assert driver.machine.memory.used <= 0.8 * BUDGET


def test_cluster_at_its_memory_budget_finishes_its_work_and_accepts_as_much_again(driver):
    first, _ = fill(driver)
    for execution in first:
        success = op.Success(*driver.lease(execution), LARGE)
        assert driver.apply(op.Succeed([success])) == [ItemResult.ACCEPTED]
        assert driver.machine.memory.used <= BUDGET
    assert len(fill(driver)[0]) >= len(first) - 2


@pytest.mark.parametrize(
    "fields",
    [
        {"options": Options(tags=tuple(f"{n:064}" for n in range(16)))},
        {"partition_key": "é" * 256},
        {"retry": RetryPolicy(non_retryable_errors=("E" * 200,) * 16)},
        {"timetable": EVERY_SECOND},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_every_job_field_counts_toward_the_memory_budget(driver, fields):
    assert len(fill(driver, payload=b"", **fields)[0]) < 0.72 * BUDGET / 1_500


def test_dead_letters_are_evicted_for_new_work(driver):
    for _ in range(300):
        created = create(driver, payload=bytes(2_000))
        assert created.status is CreateStatus.CREATED
        hold = driver.lease(driver.machine.execution(created.job, created.nominal_ms))
        driver.apply(op.Fail([op.Failure(*hold, "E", non_retryable=True)]))
    assert 0.45 * BUDGET < driver.machine.memory.used <= 0.5 * BUDGET
    assert len(fill(driver)[0]) >= 18
    assert driver.machine.dead


def test_errors_of_retried_jobs_are_shortened_when_memory_is_short(driver):
    executions = [driver.machine.job(create(driver).job).executions for _ in range(60)]

    def fail(execution):
        failure = op.Failure(*driver.lease(execution), "E", "m" * 2_000, 0, backtrace="b" * 8_000)
        assert driver.apply(op.Fail([failure])) == [ItemResult.ACCEPTED]

    for execution in executions * 4:
        fail(execution)
    assert driver.machine.memory.used <= 0.8 * BUDGET
    fill(driver, payload=b"")
    last = driver.machine.job(executions[-1].job.id).executions
    assert last.latest.number == 4
    assert last.latest.error.message.endswith(DETAILS_DROPPED)
    fail(last)
    assert (last.state, last.latest.error.backtrace) == (ExecutionState.DEAD, "b" * 8_000)


def test_batches_shrink_to_one_job_although_memory_is_short(driver):
    created = create(driver, retry=RetryPolicy(2), options=Options(batch=Batch(100)))
    execution, sizes = driver.machine.job(created.job).executions, []
    fill(driver)
    driver.apply(SetBudget(Budget(BUDGET // 2)))
    for _ in range(4):
        driver.now_ms += 10_000
        sizes.append(batch_size(execution))
        assert driver.apply(op.Expire([(*driver.lease(execution), False)])) == [ItemResult.ACCEPTED]
    assert (sizes, execution.state) == ([100, 10, 1, 1], ExecutionState.DEAD)


def test_step_result_beyond_the_memory_budget_fails_its_attempt(driver):
    names = [f"s{number}" for number in range(50)]
    driver.create(*names)
    for name in names:
        success = op.Succeed([op.Success(*driver.claim(name), LARGE)])
        (verdict,) = driver.apply(success)
        if verdict is not ItemResult.ACCEPTED:
            break
    assert verdict is ItemResult.RESULT_REFUSED
    assert driver.apply(success) == [ItemResult.RESULT_REFUSED]
    assert driver.execution(name).latest.error.error_type == "ResultRefused"
    assert 0.9 * BUDGET < driver.machine.memory.used <= BUDGET
    driver.now_ms += 5_000
    driver.succeed(name)
    driver.cancel()
    driver.drain()
    driver.apply()
    driver.drain()
    assert create(driver).status is CreateStatus.CREATED, "the ended workflow has made room"


def test_workflow_is_accepted_only_if_memory_suffices_for_its_step_jobs(driver):
    names = [f"s{number}" for number in range(20)]
    large = steps(*names, **{name: {"payload": LARGE} for name in names})
    assert driver.apply(op.CreateWorkflow(GraphPart(large))).status is ChangeStatus.NO_MEMORY
    assert driver.apply(op.UploadGraph(GraphPart(large))).status is ChangeStatus.NO_MEMORY
    assert driver.apply(op.CreateWorkflow(GraphPart(large[:10]))).status is ChangeStatus.CREATED


def test_full_queue_rejects_growing_edits_and_follow_ups_but_continues_a_chain(driver):
    (first, second, *_), _ = fill(driver)

    def edit(payload):
        return driver.apply(op.UpdateJob(second.job.id, 0, op.Change(payload))).status

    assert edit(LARGE * 2) is ChangeStatus.OVER_MEMORY_SHARE
    assert edit(LARGE[1:]) is ChangeStatus.CHANGED
    success, new = op.Success(*driver.lease(first)), op.NewJob("q", LARGE)
    refused = driver.apply(op.SucceedWithFollowUps(success, [new] * 5))
    assert refused.status is ChangeStatus.OVER_MEMORY_SHARE
    assert driver.apply(op.SucceedWithFollowUps(success, [new])) is ItemResult.ACCEPTED


@pytest.mark.parametrize("quota", [{"max_pending": 3}, {"max_bytes": 35_000}])
def test_memory_quota_limits_only_its_own_queue(driver, quota):
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(**quota)))
    made, refusal = fill(driver)
    assert (len(made), refusal) == (3, CreateStatus.OVER_QUOTA)
    workflow = op.CreateWorkflow(GraphPart(steps("a", a={"payload": LARGE})))
    assert driver.apply(workflow).status is ChangeStatus.OVER_QUOTA
    assert create(driver, "other", LARGE).status is CreateStatus.CREATED
    driver.reload()
    driver.apply(op.CancelJobs([made[0].job.id]))
    assert len(fill(driver)[0]) == 1


def test_a_schedule_without_workers_stops_adding_to_a_full_queue(driver):
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(max_pending=5)))
    job = driver.machine.job(create(driver, timetable=EVERY_SECOND).job)
    for _ in range(120):
        planned_ms = driver.now_ms = job.planned_ms
        step = op.Advance(job.id, job.version, planned_ms, [planned_ms + 1_000], planned_ms + 1_000)
        driver.apply(op.AdvanceTimetables([step]))
    assert len(job.recurrence.live) == 100
    assert job.executions[planned_ms].reason == "skipped:queue_full"
    assert driver.apply(op.TriggerJob(job.id)).status is TriggerStatus.OVER_QUOTA
    assert driver.apply(op.BackfillJob(job.id, 1, [1_000])).status is ChangeStatus.OVER_QUOTA
