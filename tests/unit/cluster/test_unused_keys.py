"""Work that is cancelled before it starts frees its idempotency key. Any other end keeps it."""

from datetime import timedelta

import pytest

from support.workflows.state_driver import Driver
from timeball.client import App, NonRetryable, TaskFailed, Workflow
from timeball.client.testing import VirtualCluster
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.feature_levels import KEYS_OF_APPS, UNUSED_KEYS

HOUR = timedelta(hours=1)
app = App("shop")


@app.task
async def welcome(user: int) -> int:
    if user < 0:
        raise NonRetryable("no such user")
    return user


keyed = welcome.with_options(idempotency_key="welcome")


@pytest.fixture
async def cluster():
    async with VirtualCluster(tasks=app) as started:
        yield started


def create(driver, key="key"):
    job = op.NewJob("q", b"\xc0", idempotency_key=key, fingerprint=b"f")
    return driver.apply(op.CreateJobs("", [job])).jobs[0]


def lease(driver, created):
    return driver.lease(driver.machine.job(created.job).executions)


async def test_job_that_was_cancelled_before_its_start_can_be_enqueued_again(cluster):
    await (await keyed.with_options(delay=HOUR).aenqueue(7)).cancel()
    again = await keyed.aenqueue(8)
    assert (again.status, await again.result()) == ("created", 8)
    assert await keyed.aenqueue(8) == again


@pytest.mark.parametrize(
    ("user", "options"), [(-1, {}), (7, {"queue": "unserved", "deadline": timedelta(seconds=1)})]
)
async def test_job_that_has_failed_keeps_its_key(cluster, user, options):
    job = await keyed.with_options(**options).aenqueue(user)
    with pytest.raises(TaskFailed):
        await job.result()
    await job.cancel()
    assert await keyed.with_options(**options).aenqueue(user) == job


@pytest.mark.parametrize(("delay", "is_freed"), [(HOUR, True), (None, False)])
async def test_workflow_frees_its_key_unless_a_step_has_started(cluster, delay, is_freed):
    first = welcome.with_options(delay=delay).step(7)
    workflow = Workflow(welcome.with_options(delay=HOUR).step(first.output))
    run = await workflow.aenqueue(idempotency_key="welcome")
    await cluster.advance(seconds=1)
    await run.cancel()
    assert ((await workflow.aenqueue(idempotency_key="welcome")).id != run.id) == is_freed


@pytest.mark.parametrize(
    ("end", "status"),
    [
        (lambda hold: op.Release([hold], unstarted=[hold[2]]), CreateStatus.CREATED),
        (lambda hold: op.Release([hold]), CreateStatus.DUPLICATE),
        (lambda hold: op.Fail([op.Failure(*hold, "Boom", "no")]), CreateStatus.DUPLICATE),
    ],
)
def test_leased_job_frees_its_key_only_if_its_worker_has_not_started_it(end, status):
    driver = Driver()
    hold = lease(driver, create(driver))
    driver.apply(op.CancelJobs([hold[0]]))
    assert create(driver).status is CreateStatus.DUPLICATE
    driver.apply(end(hold))
    assert create(driver).status is status


def test_job_that_is_cancelled_between_its_attempts_keeps_its_key():
    driver = Driver()
    hold = lease(driver, create(driver))
    driver.apply(op.Fail([op.Failure(*hold, "Boom", "no")]))
    driver.apply(op.CancelJobs([hold[0]]))
    assert create(driver).status is CreateStatus.DUPLICATE


@pytest.mark.parametrize("level", [UNUSED_KEYS - 1, UNUSED_KEYS])
def test_only_the_cancelled_jobs_keys_are_free_after_a_snapshot(level):
    driver = Driver(level)
    jobs = [create(driver, f"key-{number}").job for number in range(50)]
    driver.apply(op.CancelJobs(jobs[::3]))
    driver.reload()
    freed = [n for n in range(50) if create(driver, f"key-{n}").status is CreateStatus.CREATED]
    assert freed == (list(range(0, 50, 3)) if level == UNUSED_KEYS else [])
    driver.reload()


def test_snapshot_that_began_before_the_cancellation_has_the_key():
    driver = Driver()
    job = create(driver).job
    digest = driver.machine.digest()
    dump = driver.machine.dump()
    driver.apply(op.CancelJobs([job]))
    twin = StateMachine()
    twin.load(dump)
    assert twin.digest() == digest


@pytest.mark.parametrize("level", [KEYS_OF_APPS - 1, KEYS_OF_APPS])
def test_key_keeps_the_app_of_its_job_through_a_snapshot(level):
    driver = Driver(level)
    statuses = []
    for app in ("shop", "shop", "", "blog"):
        options = Options(task="send", app=app)
        job = op.NewJob("q", b"\xc0", idempotency_key="key", fingerprint=b"f", options=options)
        statuses.append(driver.apply(op.CreateJobs("", [job])).jobs[0].status.name)
        driver.reload()
    of_blog = "KEY_REUSED" if level == KEYS_OF_APPS else "DUPLICATE"
    assert statuses == ["CREATED", "DUPLICATE", "DUPLICATE", of_blog]
    assert [key.app() for key in driver.machine.keys] == ["shop" if level == KEYS_OF_APPS else ""]


def test_key_keeps_the_tenant_of_a_job_that_has_left_memory():
    driver = Driver(KEYS_OF_APPS, keep_finished=0)

    def create(tenant):
        job = op.NewJob("q", b"\xc0", idempotency_key="key", fingerprint=b"f", tenant=tenant)
        return driver.apply(op.CreateJobs("", [job])).jobs[0]

    first = create("acme")
    driver.apply(op.Succeed([op.Success(*lease(driver, first), b"\xc0")]))
    driver.reload()
    assert driver.machine.job(first.job) is None
    statuses = [create(tenant).status.name for tenant in ("acme", "", "globex")]
    assert statuses == ["DUPLICATE", "DUPLICATE", "KEY_REUSED"]
