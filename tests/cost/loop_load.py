"""Runs a durable task that calls its children in turn. It counts both the worker and a leader."""

import asyncio
from collections.abc import Callable
from unittest.mock import patch

from cost.leader_load import make_leader
from cost.results_load import client_of, echo
from timeball.client import Worker, current_execution, task
from timeball.client.testing.virtual_time import VirtualTime
from timeball.client.worker.watchdog import Watchdog


@task
async def in_turn(children: int) -> list[int]:
    run = current_execution()
    return [await run.call(f"child {number}", echo.step(number)) for number in range(children)]


async def run(virtual: VirtualTime, executions: int, meter: Callable[[], int]) -> int:
    """Run that many children, and return how far `meter` has advanced."""
    node = make_leader(lambda: virtual.now_ms)
    await node.group.consensus.start()
    await asyncio.sleep(0.1)  # of virtual time: raising the feature level takes a second entry
    # The watchdog's thread wakes in real time, so it would cost more on a slower machine.
    with patch.object(Watchdog, "start"):
        async with client_of(node) as client, Worker(client, tasks=[in_turn, echo]):
            await asyncio.sleep(0.1)
            began = meter()
            results = await (await in_turn.submit(client, executions)).result()
            cost = meter() - began
    assert results == list(range(executions))
    return cost
