"""What a workflow's view says about a step that has failed."""

from timeball.client import Failure
from timeball.client.messages import NewStep
from timeball.client.testing import VirtualCluster


async def test_step_that_waits_for_a_retry_shows_its_error():
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        created = await client.create_workflow({"a": NewStep(queue="q")})
        assert (await client.workflow(created.workflow_id)).steps["a"].error == ""
        (lease,) = (await client.claim(worker="w", queue="q", wait_ms=1_000)).executions
        await client.fail([Failure(lease.execution_id, lease.token, "Oops", "x" * 500)])
        step = (await client.workflow(created.workflow_id)).steps["a"]
        assert (step.state, step.error) == ("scheduled", "Oops: " + "x" * 193 + "…")
