"""The replay of a schedule's run resumes its workflow, or is refused. It repeats no success."""

import asyncio

import pytest

from support.raft_harness import virtual
from timeball.client import Cron, Retry
from timeball.client.errors import Conflict
from timeball.client.messages import NewStep

STEPS = {
    "charge": NewStep(queue="cards"),
    "send": NewStep(queue="mail", retry=Retry(1), after=["charge"]),
}


async def dead_run(nodes, client):
    """Return a schedule, and its run whose first step has succeeded."""
    job = await client.put_job("m", queue="runs", schedule=Cron("0 3 1 1 *"), steps=STEPS)
    run = await client.trigger_job(job.job_id)
    await nodes.finish(queue="cards")
    await nodes.finish(error="Boom")
    return job.job_id, run.execution_id


async def push_out_workflow(nodes, client):
    """Fail other workflows. Their dead letters are purged, so the run's stays in memory."""
    for _ in range(3):
        await client.create_workflow({"a": NewStep(queue="other", retry=Retry(1))})
        await client.purge(await nodes.finish(queue="other", error="Boom"))


async def due(client):
    """Claim what is due, and return its queues."""
    await asyncio.sleep(1)
    claims = {one: await client.claim(worker="w", queue=one) for one in ("cards", "mail")}
    return [queue for queue, claim in claims.items() if claim.executions]


@pytest.mark.parametrize("place", ["memory", "archive"])
@virtual
async def test_a_run_whose_workflow_has_left_memory_is_refused(history_nodes, caplog, place):
    nodes = history_nodes(keep=3)
    client = await nodes.ready()
    job_id, run = await dead_run(nodes, client)
    await push_out_workflow(nodes, client)
    if place == "archive":
        await nodes.run(4, error="Boom", queue="other")
    assert nodes.in_memory(run) == (place == "memory")

    [result] = await client.replay([run])
    assert result.status == "not_dead"
    assert "trigger the schedule" in result.refusal
    with pytest.raises(Conflict, match="trigger the schedule"):
        await client.retry_execution(run)
    assert await client.replay_matching(queue="runs") == 0
    assert "trigger the schedule" in caplog.records[-1].getMessage()
    preview = await client.preview_bulk("retry", queue="runs")
    action = await client.wait_for_bulk((await client.start_bulk("retry", queue="runs")).bulk_id)
    for counts in (preview, action):
        assert [(one.reason, one.count) for one in counts.left_alone] == [("workflow_gone", 1)]
    assert await due(client) == []

    await client.trigger_job(job_id)
    assert await due(client) == ["cards"]
    assert [one.status for one in await client.purge([run])] == ["purged"]


@pytest.mark.parametrize("how", ["id", "filter", "bulk"])
@pytest.mark.parametrize("place", ["memory", "archive"])
@virtual
async def test_a_run_whose_workflow_is_in_memory_resumes(history_nodes, place, how):
    nodes = history_nodes(keep=3)
    client = await nodes.ready()
    _, run = await dead_run(nodes, client)
    if place == "archive":
        await nodes.run(4, error="Boom", queue="other")
    assert nodes.in_memory(run) == (place == "memory")
    if how == "id":
        await client.retry_execution(run)
    elif how == "filter":
        await client.replay_matching(queue="runs")
    else:
        await client.wait_for_bulk((await client.start_bulk("retry", queue="runs")).bulk_id)
    assert await due(client) == ["mail"]
