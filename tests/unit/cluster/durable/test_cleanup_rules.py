"""The cluster's side of clean-ups and held keys."""

import asyncio
from datetime import timedelta

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from timeball.client import Cron
from timeball.client.messages import NewStep
from timeball.cluster.state.model.records import ExecutionState
from timeball.cluster.state.schema import operations as op
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.durable import CheckpointStatus
from timeball.cluster.state.schema.results import CancelStatus
from timeball.cluster.state.schema.settings import Budget, QueueChange

CLEANS = Options(cleanup_timeout_ms=60_000)
HOLDS = Options("k", hold_key=True)
SCHEDULED, CANCELLED = ExecutionState.SCHEDULED, ExecutionState.CANCELLED
MINUTE = timedelta(minutes=1)


def waiting(driver, run):
    driver.receive(run, "approval")
    driver.suspend(run, "approval")
    return run


def cancel(driver, run, force=False):
    return driver.apply(op.CancelJobs([run.job.id], force))[0]


def test_no_message_moves_the_point_of_cancellation(driver):
    run = waiting(driver, driver.submit(options=CLEANS))
    assert cancel(driver, run) is CancelStatus.REQUESTED
    driver.send(run, "late")
    driver.check()
    assert run.table.checkpoints["approval"].status is CheckpointStatus.FAILED
    driver.suspend(run, cleaned_up=True)
    assert run.state is CANCELLED


def test_a_second_cancel_does_not_extend_the_deadline(driver):
    run = waiting(driver, driver.submit(options=CLEANS))
    cancel(driver, run)
    driver.now_ms += 60_000
    assert cancel(driver, run) is CancelStatus.REQUESTED
    assert not driver.can_claim(run)


def test_an_execution_without_checkpoints_does_not_resume(driver):
    unstarted, running = driver.submit(options=CLEANS), driver.submit(options=CLEANS)
    hold = driver.lease(running)
    assert cancel(driver, unstarted) is CancelStatus.CANCELLED
    assert cancel(driver, running) is CancelStatus.REQUESTED
    driver.apply(op.Release([hold]))
    assert running.state is CANCELLED


def test_a_lost_worker_does_not_prevent_the_cleanup_of_a_last_attempt(driver):
    run = driver.submit(options=CLEANS, retry=op.RetryPolicy(1))
    driver.write(run, "create")
    hold = driver.lease(run)
    cancel(driver, run)
    driver.apply(op.Expire([(*hold, False)]))
    driver.apply(op.Fail([op.Failure(*hold, "Late", non_retryable=True)]))
    assert driver.can_claim(run)
    assert run.cleans_up


@pytest.mark.parametrize("parent_cleans", [True, False])
def test_force_ends_the_cleanups_of_all_descendants(driver, parent_cleans):
    parent = driver.submit(options=CLEANS if parent_cleans else None)
    child = driver.call(parent, "child")
    driver.suspend(parent, "child")
    grandchild = waiting(driver, driver.call(child, "child", options=CLEANS))
    driver.suspend(child, "child")
    cancel(driver, parent)
    assert (child.state, grandchild.state) == (CANCELLED, SCHEDULED)
    driver.check()
    assert cancel(driver, parent, force=True) is CancelStatus.CANCELLED
    assert (parent.state, grandchild.state) == (CANCELLED, CANCELLED)


def test_force_warns_of_the_skipped_cleanup_when_the_first_checkpoint_follows_it(driver):
    run = driver.submit(options=CLEANS)
    hold = driver.lease(run)
    cancel(driver, run, force=True)
    driver.write(run, "create")
    driver.apply(op.Release([hold]))
    driver.check()
    assert (run.state, list(run.table.checkpoints)) == (CANCELLED, ["create"])
    assert "skipped its clean-up" in run.table.warnings[0]


def test_a_cleanup_runs_in_a_full_cluster(driver):
    run = waiting(driver, driver.submit(options=CLEANS))
    driver.apply(op.SetBudget(Budget(1_000, 90, "a")))
    cancel(driver, run)
    assert driver.write(run, "destroy").checkpoint is not None


def test_a_time_repair_gives_a_waiting_cleanup_its_whole_time(driver):
    run = waiting(driver, driver.submit(options=CLEANS))
    present_ms = driver.now_ms
    driver.now_ms += 10**9
    cancel(driver, run)
    driver.receive(run, "done")
    driver.suspend(run, "done")
    driver.now_ms = present_ms
    driver.apply(op.RewindLogTime(present_ms))
    assert run.due_ms == run.table.cleanup.deadline_ms == present_ms + 60_000


def test_a_holder_keeps_its_key_from_others_until_it_ends(driver):
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    holder, other = driver.submit(options=HOLDS), driver.submit(options=Options("k"))
    child = driver.call(holder, "child", options=Options("k"))
    assert not driver.can_claim(child)
    driver.suspend(holder, "child")
    driver.check()
    assert not driver.can_claim(other)
    driver.complete(child)
    driver.fail(holder, final=False)
    assert not driver.can_claim(other)
    driver.fail(holder)
    driver.check()
    assert not driver.can_claim(other)
    driver.replay(holder)
    assert not driver.can_claim(other)
    driver.complete(holder)
    assert driver.can_claim(other)


def test_a_purge_for_another_queue_leaves_a_dead_holder_its_key(driver):
    holder, other = driver.submit(options=HOLDS), driver.submit(options=Options("k"))
    driver.fail(holder)
    purge = op.PurgeDead([(holder.job.id, holder.nominal_ms, 0)])
    driver.apply(op.Scoped(("elsewhere",), purge))
    assert not driver.can_claim(other)
    driver.apply(op.Scoped(("q",), purge))
    assert driver.can_claim(other)


@pytest.mark.parametrize("middle_key", ["k", ""])
def test_a_replayed_holder_lends_its_key_to_a_grandchild_created_while_it_was_dead(
    driver, middle_key
):
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=1)))
    holder = driver.submit(options=HOLDS)
    middle = driver.call(holder, "middle", options=Options(middle_key))
    driver.fail(holder)
    grandchild = driver.call(middle, "grandchild", options=Options("k"))
    driver.suspend(middle, "grandchild")
    driver.replay(holder)
    driver.suspend(holder, "middle")
    driver.check()
    assert holder.suspended
    assert driver.can_claim(grandchild)


def test_a_running_child_uses_the_place_of_its_holder(driver):
    driver.apply(op.ConfigureQueue("q", -1, QueueChange(max_concurrency_per_key=2)))
    holder = driver.submit(options=HOLDS)
    others = [driver.submit(options=Options("k")) for _ in range(2)]
    child = driver.call(holder, "child", options=Options("k"))
    driver.suspend(holder, "child")
    assert driver.can_claim(child)
    driver.check()
    assert [driver.can_claim(other) for other in others] == [True, False]
    driver.complete(child)
    assert not driver.can_claim(others[1])


async def suspended(client, **job):
    run = await (Run.start(client, cleanup_timeout_ms=MINUTE, **job) if job else Run.claim(client))
    await run.wait_for("approval", "receive")
    return run


@virtual
async def test_a_cleanup_without_a_worker_ends_at_its_deadline_under_a_new_leader(history_nodes):
    nodes = history_nodes("abc", keep=100)
    client = await nodes.ready()
    run = await suspended(client, queue="mail")
    await client.cancel(run.delivery.job_id)
    leader = (await client.cluster()).leader
    await client.transfer_leadership(min({"a", "b", "c"} - {leader}))
    assert (await client.execution(run.id, consistency="strong")).cleanup_until_at
    await asyncio.sleep(61)
    view = await client.execution(run.id, consistency="strong")
    assert (view.state, view.reason, len(view.warnings)) == ("cancelled", "cleanup_timed_out", 1)


@pytest.mark.parametrize("way", ["bulk", "workflow", "schedule"])
@virtual
async def test_every_cancellation_allows_a_cleanup_that_force_ends(history_nodes, way):
    nodes = history_nodes(keep=100)
    client = await nodes.ready()
    if way == "workflow":
        step = NewStep(queue="mail", cleanup_timeout_ms=MINUTE)
        workflow_id = (await client.create_workflow({"a": step})).workflow_id
    else:
        yearly = Cron("0 3 1 1 *", overlap="cancel_running")
        job = await client.put_job("m", queue="mail", schedule=yearly, cleanup_timeout_ms=MINUTE)
        await nodes.admin("POST", f"/v1/jobs/{job.job_id}/trigger")
    run = await suspended(client)
    for force, state in ((False, "scheduled"), (True, "cancelled")):
        await asyncio.sleep(1)
        if way == "workflow":
            await client.cancel_workflow(workflow_id, force=force)
        elif way == "schedule" and not force:
            await nodes.admin("POST", f"/v1/jobs/{job.job_id}/trigger")
        else:
            await client.start_bulk("cancel", queue="mail", force=force)
        await asyncio.sleep(1)
        view = await client.execution(run.id)
        assert (view.state, view.cancel_requested) == (state, True)
