"""A task that release 0.9.0 has suspended finishes after the upgrade, and repeats no step.

`suspended-0.9.0.json` has the checkpoints that a worker of that release wrote for `payroll`.
"""

import json
from pathlib import Path

import msgspec
import pytest

from support.tasks.durable import double
from support.tasks.upgraded import EFFECTS, payroll
from timeball.client import Worker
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
