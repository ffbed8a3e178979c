"""A task that release 0.9.0 has suspended finishes after the upgrade, and repeats no step.

`suspended-0.9.0.json` has the checkpoints that a worker of that release wrote for `payroll`.
"""

import json
from pathlib import Path

import msgspec
import pytest

from support.tasks.durable import double
from support.tasks.upgraded import EFFECTS, payroll
from timeball.client import NewJob, Worker, current_execution, task
from timeball.client.messages import CheckpointWrite, Suspension
from timeball.client.testing import VirtualCluster

WRITES = json.loads(Path(__file__).with_name("suspended-0.9.0.json").read_text("utf-8"))


@pytest.mark.parametrize("names", [["ann", "eve", "bob"], ["x", "y", "z"]])
async def test_checkpoints_without_a_hash_are_used_whatever_the_arguments(names):
    EFFECTS.clear()
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        job = await payroll.submit(client, names)
        [held] = (await client.claim(worker="0.9.0", wait_ms=1_000)).executions
        hold = {"execution_id": held.execution_id, "token": held.token}
        await client.write_checkpoints([msgspec.convert(x | hold, CheckpointWrite) for x in WRITES])
        await client.suspend([Suspension(**hold, waiting_for=["approval"])])
        async with Worker(client, tasks=[payroll, double]):
            await cluster.advance(days=2)
            await job.send_message("approval", "yes")
            assert await job.result() == ["ann", "declined", "bob", 4, "yes", "joe"]
        assert len([child async for child in client.jobs(task="double")]) == 1
        assert not (await client.execution(job.execution_id)).warnings
    assert EFFECTS == ["joe"]


MAIL = {"task": "mail", "args": {"to": "ann", "at": "2030-01-01", "n": 1.5}}
CREATED = {"status": "created", "job_id": "7", "execution_id": "7-1"}
ENQUEUED = [
    [230479422122981, CREATED],
    [7431010390247, {"status": "created", "workflow_id": "wf-8"}],
    [120705791140714, CREATED],
]
"""What release 0.13.0 stores for the calls in `enqueuing`: their hashes and results."""


@task
async def enqueuing() -> list[str]:
    run = current_execution()
    job = await run.client.create(payload=MAIL, priority=7)
    flow = await run.client.create_workflow({"a": NewJob(payload=MAIL)})
    copy = await run.client.rerun("7", {"n": 1})
    await run.receive("approval")
    return [job.job_id, flow.workflow_id, copy.job_id]


async def test_enqueues_that_were_stored_without_an_exact_hash_are_not_repeated():
    async with VirtualCluster(patience_s=60) as cluster:
        client = cluster.client()
        job = await enqueuing.submit(client)
        [held] = (await client.claim(worker="0.13.0", wait_ms=1_000)).executions
        hold = held.execution_id, held.token
        await client.write_checkpoints(
            [
                CheckpointWrite(*hold, "$enqueued-1-1", "value", value=ENQUEUED),
                CheckpointWrite(*hold, "approval", "receive", message="approval"),
            ]
        )
        await client.suspend([Suspension(*hold, waiting_for=["approval"])])
        async with Worker(client, tasks=[enqueuing]):
            await job.send_message("approval")
            assert await job.result() == ["7", "wf-8", "7"]
        assert not (await client.execution(job.execution_id)).warnings
