"""What can still be done with a failure after it has left memory or was purged."""

import asyncio

import pytest

from support.raft_harness import virtual
from timeball.client import Failure, Retry
from timeball.client.messages import NewStep


@pytest.mark.parametrize("attempts", [1, 2], ids=["dead", "succeeded later"])
@virtual
async def test_the_output_of_a_failed_attempt_is_read_from_the_archive(history_nodes, attempts):
    nodes = history_nodes()
    client = await nodes.ready()
    await client.create(queue="mail", retry=Retry(attempts))
    [lease] = (await client.claim(worker="w", queue="mail", wait_ms=9_000)).executions
    output = "connecting to smtp\nrefused: café\n"
    await client.fail([Failure(lease.execution_id, lease.token, "OSError", "no", output=output)])
    await nodes.finish(attempts - 1)
    before = await client.execution(lease.execution_id)

    for error in (None, "E"):
        await nodes.run(20, error=error)
    await asyncio.sleep(5)
    assert not nodes.in_memory(lease.execution_id)
    after = await client.execution(lease.execution_id)
    assert after.attempts[0].output == output
    assert after.attempts == before.attempts


@pytest.mark.parametrize("archived", [False, True], ids=["in memory", "archived"])
@virtual
async def test_a_workflow_is_retried_after_its_dead_letter_was_purged(history_nodes, archived):
    nodes = history_nodes()
    client = await nodes.ready()
    steps = {
        "load": NewStep(queue="mail", payload="rows", retry=Retry(1)),
        "report": NewStep(queue="mail", payload="sent", after=["load"]),
    }
    workflow_id = (await client.create_workflow(steps)).workflow_id
    [dead] = await nodes.finish(error="KeyError")
    assert (await client.wait_for_workflow(workflow_id)).state == "failed"
    if archived:
        await nodes.run(20, error="E", queue="other")
        await asyncio.sleep(5)
    assert nodes.in_memory(dead) != archived
    assert [one.status for one in await client.purge([dead])] == ["purged"]

    await client.retry_workflow(workflow_id)
    ran = await nodes.finish(2)
    assert [(await client.execution(one)).result for one in ran] == ["rows", "sent"]
    assert (await client.wait_for_workflow(workflow_id)).state == "succeeded"
    assert await nodes.listed(client.dead(queue="mail")) == []
