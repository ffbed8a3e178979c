"""The peak memory of a real worker that moves one large value. `-s` prints the figures.

`STORE_KINDS=records` measures a list of dicts, for which there is no limit.
"""

import asyncio
import os
import re
from itertools import product
from pathlib import Path

import pytest

from support.api_keys import APP, WORKER
from support.object_stores import DirectoryStore, S3Store
from support.real_clusters import RealCluster
from support.tasks import large
from timeball.bench.harness.runner import Runner

SIZE = 50_000_000
KINDS = os.environ.get("STORE_KINDS", "text bytes").split()


def reset_peak(pid):
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def memory_bytes(pid, field):
    return int(re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[1]) * 1_024


async def until_freed(pid, idle):
    """A worker holds a job's values until its report is acknowledged; a client may be faster."""
    async with asyncio.timeout(30):
        while memory_bytes(pid, "VmRSS") > idle + 0.75 * SIZE:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("store_kind", [DirectoryStore, S3Store])
async def test_moving_a_value_takes_at_most_three_times_its_size(store_kind, tmp_path, monkeypatch):
    store = store_kind(tmp_path)
    monkeypatch.setenv("TIMEBALL_STORE", store.url)
    monkeypatch.setenv("PYTHONPATH", str(Path(large.__file__).parents[2]), os.pathsep)
    async with Runner(tmp_path, lambda _: None) as runner:
        runner.push_async_callback(store.remove)
        cluster = RealCluster.in_directory(tmp_path, names=["a"])
        await asyncio.gather(runner.enter_async_context(cluster), store.start())
        WORKER.export(monkeypatch, cluster.urls)
        client = await runner.client(cluster.urls, timeout_ms=120_000, **APP.options)
        workers = runner.workers(large.work, cluster.urls, 60_000)
        await workers.add()
        pid = workers.started[0].pid

        async def peak(role, kind, size, idle=0):
            reset_peak(pid)
            argument = large.make(kind, size) if role == "argument" else None
            job = await large.move.submit(client, role, kind, size, argument)
            if role == "checkpoint":
                while not (await client.execution(job.id)).waiting_for:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
                await job.send_message("go on")
            await job.result()
            if idle and kind != "records":  # the allocator may keep the memory of small objects
                await until_freed(pid, idle)
            return memory_bytes(pid, "VmHWM")

        idle = await peak("checkpoint", "text", 100_000)  # with imports, threads and connections
        ratios = {
            # Each size differs, because the store would not take a value again.
            (role, kind): round(
                (await peak(role, kind, SIZE + 200 * len(role), idle) - idle) / SIZE, 2
            )
            for role, kind in product(["argument", "checkpoint", "result"], KINDS)
        }
    print(store_kind.__name__, ratios)
    assert all(1 < ratio < 3 for (_, kind), ratio in ratios.items() if kind != "records"), ratios
