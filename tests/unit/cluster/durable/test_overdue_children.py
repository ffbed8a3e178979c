"""A child or a workflow step that has missed its deadline resumes like a dead one."""

import asyncio

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from support.workflows.durable_driver import identity
from timeball.client import Cron, NewJob, Retry
from timeball.client.messages import NewStep
from timeball.cluster.archive.queries import Filter
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.durable import CheckpointStatus


def miss_deadline(driver, run):
    driver.write(run, "paid")
    driver.sleep(run, "nap", 60_000)
    driver.suspend(run, "nap")
    driver.now_ms += 5_000
    assert driver.apply(op.CancelOverdue([identity(run)])) == [1]


@pytest.mark.parametrize("expires_after_ms", [0, 1_000])
def test_replay_resumes_an_overdue_child_while_a_snapshot_is_written(driver, expires_after_ms):
    parent, options = driver.submit(), Options(deadline_ms=5_000, expires_after_ms=expires_after_ms)
    child = driver.call(parent, "child", options=options)
    grandchild, unwanted = driver.call(child, "grandchild"), driver.call(child, "unwanted")
    driver.write(grandchild, "paid")
    driver.suspend(grandchild)
    driver.suspend(unwanted)
    driver.apply(op.CancelJobs([unwanted.job.id]))
    driver.write(child, "paid")
    driver.now_ms += 5_000
    driver.apply(op.CancelOverdue([identity(child)]))
    driver.fail(child)
    driver.fail(parent)
    before, snapshot, twin = driver.machine.digest(), driver.machine.dump(), StateMachine()
    driver.replay(parent)
    twin.load(snapshot)
    assert twin.digest() == before
    assert parent.table.children == {"child": child.job.id}
    assert child.table.children == {"grandchild": grandchild.job.id}
    assert driver.machine.deadlines.times[child] == driver.now_ms + 5_000
    assert unwanted.state is ExecutionState.CANCELLED
    driver.check()
    driver.complete(grandchild)
    driver.complete(child, b"\x01")
    assert parent.table.checkpoints["child"].value == b"\x01"


def test_replay_resumes_a_dead_child_that_missed_its_deadline_in_its_own_retry(driver):
    parent = driver.submit()
    child = driver.call(parent, "child", options=Options(deadline_ms=5_000))
    driver.fail(child)
    driver.fail(parent)
    driver.replay(child)
    miss_deadline(driver, child)
    driver.replay(parent)
    assert parent.table.children == {"child": child.job.id}
    assert "paid" in child.table.checkpoints
    driver.check()


@pytest.mark.parametrize("has_undone", [False, True])
def test_overdue_step_resumes_unless_its_cleanup_has_stored_a_step(driver, has_undone):
    driver.create("a", a={"options": Options(deadline_ms=5_000, cleanup_timeout_ms=9_000)})
    miss_deadline(driver, step := driver.execution("a"))
    driver.write(step, "$cleanup")
    if has_undone:
        driver.write(step, "refund")
    driver.suspend(step, cleaned_up=True)
    driver.retry()
    assert (driver.execution("a") is step) is not has_undone
    if not has_undone:
        statuses = {name: one.status for name, one in step.table.checkpoints.items()}
        assert statuses == {"paid": CheckpointStatus.DONE, "nap": CheckpointStatus.PENDING}
    driver.reload()
    driver.succeed("a")
    assert driver.state == "succeeded"


async def pay(client, queue):
    run = await Run.claim(client, queue)
    await run.write("paid", value=queue)
    return run


@pytest.mark.parametrize("is_archived", [False, True])
@pytest.mark.parametrize("owner", ["parent", "workflow", "schedule"])
@virtual
async def test_overdue_job_and_its_child_resume_with_their_ids(history_nodes, owner, is_archived):
    nodes = history_nodes(keep=1 if is_archived else 100)
    client = await nodes.ready()
    if owner == "parent":
        parent = await Run.start(client, retry=Retry(1))
        await parent.wait_for("child", "call", job=NewJob(queue="ships", deadline_ms=2_000))
    elif owner == "workflow":
        await client.create_workflow({"a": NewStep(queue="ships", deadline_ms=2_000)})
    else:
        steps, yearly = {"a": NewStep(queue="ships")}, Cron("0 3 1 1 *")
        job = await client.put_job("m", queue="q", schedule=yearly, steps=steps, deadline_ms=2_000)
        await nodes.admin("POST", f"/v1/jobs/{job.job_id}/trigger")
    overdue = await pay(client, "ships")
    await overdue.wait_for("child", "call", job=NewJob(queue="trucks"))
    child = await pay(client, "trucks")
    await child.wait_for("never", "receive")
    await asyncio.sleep(3)
    await nodes.run(2, queue="other")
    assert nodes.in_memory(overdue.id) is not is_archived
    state = nodes.nodes["a"].group.state
    if owner == "parent":
        await (await Run.claim(client)).fail()
        await client.replay([parent.id])
    else:
        (workflow,) = [one async for one in client.workflows()]
        await client.retry_workflow(workflow.workflow_id)
    StateMachine().load(state.dump())  # which checks the invariants
    resumed = await Run.claim(client, "ships")
    assert (resumed.id, resumed.stored["child"].status) == (overdue.id, "pending")
    again = await Run.claim(client, "trucks")
    assert (again.id, again.stored["paid"].value) == (child.id, "trucks")
    await again.complete("driven")
    await resumed.complete("shipped")
    await nodes.run(2, queue="other")
    archived = await nodes.nodes["a"].group.services.archive.search(Filter(queue="ships"), None, 9)
    assert [one.execution.state for one in archived.items] == [ExecutionState.SUCCEEDED]


@pytest.mark.parametrize("is_step", [False, True])
@pytest.mark.parametrize("dies", [False, True])
@pytest.mark.parametrize("is_absolute", [False, True])
def test_begun_job_resumes_after_its_expiry_unless_that_is_absolute(
    driver, is_step, dies, is_absolute
):
    options = Options(expires_after_ms=1_000, expires_ms=is_absolute * (driver.now_ms + 1_000))
    parent = driver.submit()
    driver.create("a", a={"options": options})
    run = driver.execution("a") if is_step else driver.call(parent, "child", options=options)
    driver.write(run, "paid")
    driver.now_ms += 5_000
    driver.fail(run, final=dies)
    ended = run.state
    driver.fail(parent)
    driver.replay(parent)
    driver.retry()
    assert run.state is (ended if is_absolute else ExecutionState.SCHEDULED)
    assert driver.can_claim(run) is not is_absolute


def overdue_family(driver, **options):
    """Return a dead parent, its overdue child, and a grandchild that was asked to stop."""
    parent = driver.submit()
    child = driver.call(parent, "child", options=Options(deadline_ms=5_000))
    grandchild = driver.call(child, "grandchild", options=Options(**options))
    driver.write(grandchild, "paid")
    miss_deadline(driver, child)
    driver.fail(parent)
    assert grandchild.cancel_requested
    return parent, child, grandchild


@pytest.mark.parametrize("ends_first", [False, True])
def test_grandchild_that_succeeds_before_it_can_be_stopped_does_not_run_again(driver, ends_first):
    parent, child, grandchild = overdue_family(driver)
    actions = [lambda: driver.replay(parent), lambda: driver.complete(grandchild, b"\x01")]
    for action in reversed(actions) if ends_first else actions:
        action()
    assert child.table.checkpoints["grandchild"].value == b"\x01"


@pytest.mark.parametrize("cleanup", [(), ("$cleanup",), ("$cleanup", "refund")])
def test_grandchild_that_is_stopping_at_the_replay_resumes_when_it_has_stopped(driver, cleanup):
    parent, child, grandchild = overdue_family(driver, cleanup_timeout_ms=9_000 * len(cleanup))
    driver.replay(parent)
    driver.reload()
    child, grandchild = (driver.machine.execution(*identity(x)) for x in (child, grandchild))
    driver.suspend(grandchild)
    for name in cleanup:
        driver.write(grandchild, name)
    if cleanup:
        driver.suspend(grandchild, cleaned_up=True)
    assert child.table.children == {"grandchild": grandchild.job.id}
    kept = list(grandchild.table.checkpoints), grandchild.table.generation
    assert kept == (([], 1) if "refund" in cleanup else (["paid"], 0))
    driver.check()
    driver.complete(grandchild, b"\x01")
    assert child.table.checkpoints["grandchild"].value == b"\x01"


@pytest.mark.parametrize("is_leased", [False, True])
def test_stopping_grandchild_stays_cancelled_if_the_replay_is_cancelled(driver, is_leased):
    parent, child, grandchild = overdue_family(driver)
    driver.replay(parent)
    if is_leased:
        driver.lease(child)
    driver.apply(op.CancelJobs([parent.job.id]))
    driver.suspend(grandchild)
    assert grandchild.state is ExecutionState.CANCELLED
    assert not (is_leased and child.table.children)


@pytest.mark.parametrize("keep", [1, 10])
@virtual
async def test_resumed_child_hides_no_archived_dead_letter(history_nodes, keep):
    nodes = history_nodes(keep=keep)
    client = await nodes.ready()
    parent = await Run.start(client, retry=Retry(1))
    await parent.wait_for("child", "call", job=NewJob(queue="ships", deadline_ms=2_000))
    await (await pay(client, "ships")).wait_for("never", "receive")
    await (await Run.claim(client)).fail()
    await nodes.run(2, queue="other")
    await client.replay([parent.id])
    count = nodes.nodes["a"].group.state.settings.keep_dead + 1
    for _ in range(count):
        await (await Run.start(client, "letters", retry=Retry(1))).fail()
    assert len([one async for one in client.dead()]) == count


@pytest.mark.parametrize("keep", [1, 10])
@pytest.mark.parametrize("late", ["parent", "child"])
@virtual
async def test_continued_parent_resumes_what_a_deadline_has_stopped(history_nodes, keep, late):
    nodes = history_nodes(keep=keep)
    client, deadlines = await nodes.ready(), {late: 2_000}
    parent = await Run.start(client, retry=Retry(1), deadline_ms=deadlines.get("parent"))
    job = NewJob(queue="ships", deadline_ms=deadlines.get("child"))
    await parent.wait_for("child", "call", job=job)
    child = await pay(client, "ships")
    await child.wait_for("never", "receive")
    await asyncio.sleep(3)
    if late == "child":
        await (await Run.claim(client)).fail()
    await nodes.run(2, queue="other")
    assert not (await client.continue_execution(parent.id)).warnings
    StateMachine().load(nodes.nodes["a"].group.state.dump())
    resumed = await Run.claim(client, "ships", wait_ms=500)
    assert (resumed.id, resumed.stored["paid"].value) == (child.id, "ships")
    await resumed.complete("shipped")
    assert (await Run.claim(client)).stored["child"].value == "shipped"


@pytest.mark.parametrize("is_archived", [False, True])
@virtual
async def test_overdue_step_is_no_dead_letter_once_its_replayed_run_is_cancelled(
    history_nodes, is_archived
):
    nodes = history_nodes(keep=8)
    client = await nodes.ready()
    steps = {"a": NewStep(queue="ships", deadline_ms=2_000)}
    yearly = Cron("0 3 1 1 *", overlap="buffer_one")
    job = await client.put_job("m", queue="runs", schedule=yearly, steps=steps)
    await nodes.admin("POST", f"/v1/jobs/{job.job_id}/trigger")
    step = await pay(client, "ships")
    await step.wait_for("never", "receive")
    await asyncio.sleep(3)
    (workflow,) = [one async for one in client.workflows()]
    (run,) = await nodes.listed(client.dead(queue="runs"))
    await nodes.run(9 if is_archived else 1, queue="other")
    assert nodes.in_memory(step.id) is not is_archived

    # The replayed run waits behind a later one, and never starts.
    await nodes.admin("POST", f"/v1/jobs/{job.job_id}/trigger")
    later = await Run.claim(client, "ships")
    await client.replay([run])
    await client.cancel_execution(run)
    assert (await client.execution(step.id)).state == "cancelled"
    assert await nodes.listed(client.dead(queue="ships")) == []
    StateMachine().load(nodes.nodes["a"].group.state.dump())  # which checks the invariants

    await later.complete()
    await client.retry_workflow(workflow.workflow_id)
    resumed = await Run.claim(client, "ships")
    assert (resumed.id, resumed.stored["paid"].value) == (step.id, "ships")
