"""Records a node's data, with the values and suspended runs of `program.py`.

Install a release with the extras `server` and `pydantic`, and numpy, into a virtual environment of
the Python in question. Then run, at the top of this checkout:

    PYTHONPATH=tests ENVIRONMENT/bin/python -P -m compatibility.stored_values.record
"""

import asyncio
import json
import logging
import sys
import tempfile
import time
from importlib.metadata import version
from pathlib import Path

from compatibility import sample_data
from compatibility.stored_values import program
from timeball.client import Client, Worker
from timeball.cluster.dev.local_cluster import LocalCluster


async def has_settled(client, flow, runs):
    """Whether each run waits for "go", and the workflow only for its gate."""
    for run in runs:
        view = await client.execution(run)
        assert view.state != "dead", (view.task, view.attempts[-1].message)
        if [each.message for each in view.waiting_for or ()] != ["go"]:
            return False
    return (await flow.progress())["done"] == len(runs)


async def store(client):
    inbox = await program.inbox.submit(client)
    flow = await program.WORKFLOW.submit(client)
    runs = {}
    for name, case in program.TASKS.items():
        job = await case.durable.submit(client, case.value, inbox.execution_id)
        for message in ("read", "unread"):
            await job.send_message(message, case.value, value_type=case.kind)
        runs[name] = job.execution_id
    async with Worker(client, tasks=program.app):
        while not await has_settled(client, flow, runs.values()):  # noqa: ASYNC110
            await asyncio.sleep(0.2)
    return {"inbox": inbox.execution_id, "workflow": flow.id, "runs": runs}


async def main():
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        async with (
            LocalCluster.in_directory(directory, names=("a",)) as cluster,
            Client(cluster.urls) as client,
        ):
            recorded = await store(client)
        recorded["stopped_ms"] = time.time_ns() // 1_000_000
        recorded["data"] = sample_data.pack(directory).splitlines()
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    path = Path(__file__).with_name(f"{version('timeball')}-python-{python}.json")
    path.write_text(json.dumps(recorded, indent=0) + "\n", "utf-8")


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # each run warns of its unread message
    asyncio.run(main())
