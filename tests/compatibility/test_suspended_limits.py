"""Tasks that release 0.13.0 has suspended in a limit of asyncio or anyio finish after the upgrade.

`suspended-0.13.0.json` has, for each case, the messages and the leases of a worker of that release,
with their times, and the steps that it ran.
"""

import json
from datetime import timedelta
from pathlib import Path

import msgspec
import pytest

from support.tasks.upgraded_limits import EFFECTS, contract
from timeball.client import Worker
from timeball.client.messages import CheckpointWrite, Suspension
from timeball.client.testing import VirtualCluster

CASES = json.loads(Path(__file__).with_name("suspended-0.13.0.json").read_text("utf-8"))
STARTED_OVER = [name for name in CASES if name.startswith("second has won and")]


async def as_recorded(cluster, case):
    """Repeat the requests of the old worker. Return the job."""
    client, began = cluster.client(), cluster.now
    job = await contract.submit(client, case["limit"])
    for event in case["events"]:
        await cluster.advance(seconds=max(event["at_s"] - (cluster.now - began).total_seconds(), 0))
        if "message" in event:
            await job.send_message(event["message"])
            continue
        [held] = (await client.claim(worker="0.13.0", wait_ms=5_000)).executions
        hold = {"execution_id": held.execution_id, "token": held.token}
        for write in event["writes"]:
            await client.write_checkpoints([msgspec.convert(write | hold, CheckpointWrite)])
        await client.suspend([Suspension(**hold, waiting_for=event["waiting_for"])])
    return job


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("all_sign", [True, False])
async def test_a_suspended_task_finishes_and_repeats_no_step(name, all_sign):
    EFFECTS[:] = CASES[name]["effects"]
    sent = {event["message"] for event in CASES[name]["events"] if "message" in event}
    is_withdrawn = "withdraw" in EFFECTS or not (all_sign or "publish" in EFFECTS)
    async with VirtualCluster(patience_s=60) as cluster:
        began, client = cluster.now, cluster.client()
        job = await as_recorded(cluster, CASES[name])
        async with Worker(client, tasks=[contract]):
            signers = {"ann", "bob"} | (set() if sent else {"agent"})
            for who in sorted(signers - sent) if all_sign and "withdraw" not in EFFECTS else ():
                await job.send_message(who)
            result = await job.result(wait=timedelta(hours=1))
        warnings = (await client.execution(job.execution_id)).warnings
        minutes = (cluster.now - began) / timedelta(minutes=1)
    assert result == sorted(EFFECTS) == sorted(set(EFFECTS))
    assert ("withdraw" in result, "publish" in result) == (is_withdrawn, not is_withdrawn)
    if name in STARTED_OVER:
        assert ["did not find a time limit" in each for each in warnings] == [True]
    else:
        assert not warnings
        assert not is_withdrawn or minutes == pytest.approx(48, abs=0.1)
