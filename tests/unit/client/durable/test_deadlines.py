"""A job's deadline cancels it, whatever it is doing, and counts as a failure."""

import asyncio
from datetime import timedelta

import pytest

from timeball.client import (
    ChildFailed,
    Every,
    Retry,
    TaskFailed,
    Worker,
    Workflow,
    WorkflowFailed,
    current_execution,
    task,
)
from timeball.client.messages import NewStep
from timeball.client.testing import ImmediateCluster, VirtualCluster

MINUTE, MONTH = timedelta(minutes=1), timedelta(days=30)


@pytest.fixture
async def cluster():
    async with VirtualCluster(patience_s=60) as cluster:
        yield cluster


@task(deadline=MINUTE, retry=Retry(max_attempts=100, initial_ms=7_000))
async def endless(how: str) -> None:
    run = current_execution()
    if how == "retries":
        raise ConnectionError
    if how == "restarts":
        await run.sleep("nap", timedelta(seconds=7))
        run.restart(1)
    await (asyncio.sleep(3_600) if how == "runs" else run.receive("never"))


@task(deadline=MONTH)
def approval() -> None:
    current_execution().sync.receive("never")


@pytest.mark.parametrize("how", ["runs", "retries", "waits", "restarts", "paused", "held"])
async def test_job_is_cancelled_at_its_deadline(cluster, how):
    client = cluster.client()
    if how == "held":
        await client.pause_queue("default")
    async with Worker(client, tasks=[endless]):
        job = await endless.submit(client, how)
        if how == "paused":
            await job.pause()
        await cluster.advance(seconds=59)
        view = await client.execution(job.id)
        assert (view.cancel_requested, view.finished_at) == (False, None)
        assert view.deadline_at
        await cluster.advance(seconds=2)
        with pytest.raises(TaskFailed, match=r"is cancelled \(deadline_exceeded\)"):
            await job.result(wait=timedelta(0))


async def test_deadline_cancels_the_children_and_all_clean_up(cluster):
    undone = []

    @task(cleanup_timeout=MINUTE)
    async def level(depth: int) -> None:
        run = current_execution()
        try:
            await (run.call("child", level.step(depth - 1)) if depth else run.receive("never"))
        finally:
            await run.checkpoint("undo", undone.append, depth)

    client = cluster.client()
    async with Worker(client, tasks=[level]):
        job = await level.with_options(deadline=MONTH).submit(client, 2)
        with pytest.raises(TaskFailed, match="deadline_exceeded"):
            await job.result()
        await cluster.run_until_idle()
    assert sorted(undone) == [0, 1, 2]


async def test_parent_and_workflow_learn_that_the_deadline_was_the_reason(cluster):
    @task
    async def parent() -> tuple[str, str]:
        with pytest.raises(ChildFailed) as raised:
            await current_execution().call("child", endless.step("waits"))
        return raised.value.state, raised.value.error_type

    client = cluster.client()
    async with Worker(client, tasks=[parent, endless]):
        flow = await Workflow(endless.step("waits")).submit(client)
        assert await (await parent.submit(client)).result() == ("cancelled", "DeadlineExceeded")
        with pytest.raises(WorkflowFailed, match="deadline_exceeded"):
            await flow.result()
        assert (await client.workflow(flow.id)).state == "failed"


async def test_each_run_of_a_schedule_has_a_deadline_and_the_schedule_fails(cluster):
    client = cluster.client()
    call = {"task": endless.name, "args": {"how": "waits"}}
    job = await client.put_job("report", schedule=Every(interval_ms=5 * 60_000), payload=call)
    await client.trigger_job(job.job_id)
    await client.update_job(job.job_id, deadline_ms=MINUTE)
    async with Worker(client, tasks=[endless]):
        await cluster.advance(minutes=7)
        (listed,) = [one async for one in client.schedules()]
    runs = [run async for run in client.executions(job=job.job_id)]
    assert [run.reason for run in runs].count("deadline_exceeded") >= 2
    assert runs[0].state == "scheduled"
    assert listed.health.status == "failing"
    assert listed.health.cause.endswith("runs failed: deadline exceeded")


async def test_deadline_of_a_scheduled_workflow_cancels_its_steps(cluster):
    client = cluster.client()
    steps = {"only": NewStep()}
    job = await client.put_job(
        "report", schedule=Every(interval_ms=3_600_000), steps=steps, deadline_ms=MINUTE
    )
    run = await client.trigger_job(job.job_id)
    await cluster.advance(seconds=61)
    view = await client.execution(run.execution_id)
    assert (view.state, view.reason) == ("cancelled", "deadline_exceeded")
    assert (await client.workflow(view.workflow_id)).state == "cancelled"


def test_inline_cluster_advances_to_the_deadline():
    with ImmediateCluster(), pytest.raises(TaskFailed, match="deadline_exceeded"):
        approval.enqueue().result()
