"""The preview of a workflow's retry says of each step what the retry does with its checkpoints."""

import asyncio

import pytest

from support.archive.durable_runs import Run
from support.raft_harness import virtual
from timeball.client import NewStep, messages

ENDINGS = ("dies", "is cancelled", "is cancelled and cleans up", "undoes its work", "is overdue")


async def end(client, run, ending):
    if ending == "dies":
        await run.fail(non_retryable=True)
        return
    await run.wait_for("nap", "sleep", delay_ms=86_400_000)
    if ending == "is overdue":
        return
    await client.cancel_execution(run.id)
    if ending != "is cancelled":
        cleanup = await Run.claim(client)
        await cleanup.write(messages.CLEANUP_CHECKPOINT)
        if ending == "undoes its work":
            await cleanup.write("refund", value=1)
        await cleanup.fail(non_retryable=True)


@pytest.mark.parametrize("place", ["in memory", "in the archive", "gone"])
@virtual
async def test_steps_listed_as_retried_are_those_that_keep_their_checkpoints(history_nodes, place):
    options = {"archive": "enabled = false"} if place == "gone" else {}
    nodes = history_nodes("a", keep=100 if place == "in memory" else 1, **options)
    client = await nodes.ready()
    for ending in ENDINGS:
        step = NewStep(
            "mail",
            deadline_ms=5_000 if ending == "is overdue" else None,
            cleanup_timeout_ms=60_000 if ending in ENDINGS[2:4] else None,
        )
        workflow_id = (await client.create_workflow({"a": step})).workflow_id
        run = await Run.claim(client)
        await run.write("charge", value=1)
        await end(client, run, ending)
        await asyncio.sleep(10)
        await nodes.run(3, queue="filler")
        await nodes.run(3, queue="filler", error="Boom")
        stays = place == "in memory" or (place, ending) == ("gone", "dies")  # no letter is dropped
        assert nodes.in_memory(run.id) == stays, ending

        preview = await nodes.admin("GET", f"/v1/workflows/{workflow_id}/retry")
        await client.retry_workflow(workflow_id)
        again = await Run.claim(client)
        is_kept = again.delivery.durable is not None and "charge" in again.stored
        expected = (["a"], []) if is_kept else ([], ["a"])
        assert (preview["retried"]["names"], preview["restarted"]["names"]) == expected, ending
        assert is_kept == ((stays or place != "gone") and ending != "undoes its work"), ending
        await again.complete()
