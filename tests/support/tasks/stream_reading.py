"""Runs a task that writes the stream "out", and reads that stream."""

import asyncio

from timeball.client import Discard, Retry, Worker, current_execution, task
from timeball.client.testing import VirtualCluster


def write(*items):
    for item in items:
        current_execution().write("out", item)


async def emit(*items, fail=False):
    """Write items, and stay long enough for a reader to get them."""
    write(*items)
    await asyncio.sleep(1)
    if fail:
        raise RuntimeError("the first try fails")


def surviving(entries):
    items = []
    for entry in entries:
        if isinstance(entry, Discard):
            del items[entry.keep :]
        else:
            items.append(entry)
    return items


async def follow(body, middleware=(), replay_from=None, tasks=(), warns=False):
    """Run `body(run, is_first)`. Return what a live reader gets, which a late one must match."""
    calls = []

    @task(retry=Retry(max_attempts=3))
    async def writer() -> None:
        calls.append(None)
        await body(current_execution(), len(calls) == 1)

    async with VirtualCluster() as cluster:
        client = cluster.client()
        async with Worker(client, tasks=[writer, *tasks], middleware=middleware):
            job = await writer.submit(client)
            reader = job.stream("out")
            live = [entry async for entry in reader]
            if replay_from is not None:
                await client.replay([job.execution_id], from_checkpoint=replay_from)
                live += [entry async for entry in reader]
            await job.result()
        assert [entry async for entry in job.stream("out")] == surviving(live)
        execution = await client.execution(job.id)
        assert execution.streams == {"out": len(surviving(live))}
        assert ("taken for repeats" in " ".join(execution.warnings)) == warns
    return live
