"""A worker of release 0.22.0 in the pause of an upgraded cluster."""

import pytest

from compatibility.digests.processes import extract
from support.directories import until
from timeball.cluster.dev.local_cluster import free_ports

ANSWERED_IN_A_PAUSE = """
import asyncio, sys
from contextlib import suppress
from timeball.client import Client, Worker, current_execution, task

async def answer():
    with suppress(TimeoutError):
        async with asyncio.timeout(12):
            return await current_execution().receive("answer")

@task(name="asks")
async def asks():
    return (await asyncio.gather(answer(), asyncio.sleep(18)))[0]  # so it cannot suspend

async def main():
    async with Client(sys.argv[1]) as client, Worker(client, tasks=[asks]):
        job = await asks.submit(client)
        while await job.state() != "running":
            await asyncio.sleep(0.1)
        await client.pause_cluster(wait=True)
        await job.send_message("answer", "yes")
        await asyncio.sleep(13)  # the pause outlasts the time limit
        await client.resume_cluster()
        print("received:", await job.result())

asyncio.run(main())
"""


@pytest.mark.slow
def test_released_worker_loses_no_message_to_a_time_limit_in_a_pause(product):
    released = extract("0.22.0", product.root / "released")
    (port,) = free_ports(1)
    variables = {"TIMEBALL_DATA_DIR": str(product.root / "data"), "PORT": str(port)}
    server = product.start("-m", "timeball.client.cli", "server", **variables)
    until(lambda: "is listening" in server.output())
    url = f"http://127.0.0.1:{port}"
    output = product.python("-c", ANSWERED_IN_A_PAUSE, url, PYTHONPATH=str(released))
    assert "received: yes" in output
