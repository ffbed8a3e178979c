"""Nodes of 512 MiB under a sustained run of the largest values.

The work is a fixed amount, and each round waits for every node and its archive. So the speed of the
host decides how long the run takes, and not how much is in memory at once.
"""

import asyncio
import random

import pytest

from support.api_keys import ADMIN, TESTER
from support.archive.durable_runs import Run
from support.real_clusters import RealCluster
from timeball.bench.harness.probes import (
    children_of,
    read_family_usage,
    read_peak_mib,
    take_snapshot,
)

VALUE_BYTES = 2**20 - 1_024
CHECKPOINTS = 15
ROUNDS = 12
PEAK_MIB = 432
"""The highest that the manual reports (docs/reference/memory.md)."""
KEPT_MIB = 170
"""How much more than when idle they may hold between two rounds. They take 105 to 140, and over 200
if freed buffers stay with the process."""
HOUR_MS = 3_600_000


def peak_mib(pid):
    """Of a node and its archive process together."""
    (archive,) = children_of(pid)
    return read_peak_mib(pid) + read_peak_mib(archive)


def resident_mib(pid):
    return round(read_family_usage(pid).rss_mb)


async def run_a_full_execution(client, value):
    """Return its result, by its id."""
    await client.create(queue="work", payload=value())
    claimed = await client.claim(worker="w", queue="work", wait_ms=60_000, lease_ms=HOUR_MS)
    run = Run(client, *claimed.executions)
    for number in range(CHECKPOINTS):
        written = await run.write(f"step-{number}", value=(sent := value()))
        if written.verdict != "accepted":  # the client repeats a write that is slow
            assert (written.verdict, written.checkpoint.value) == ("duplicate", sent)
    await run.complete(result := value())
    return {run.id: result}


async def cancel_due_jobs(client, value):
    for _ in range(3):
        await client.cancel((await client.create(queue="waiting", payload=value())).job_id)


async def wait_for_archives(cluster, index):
    for url in cluster.urls:
        async with TESTER.client(url, timeout_ms=120_000) as client:
            await client.statistics(min_index=index)


async def check_archived_result(cluster, execution_id, result):
    for url in cluster.urls:
        async with TESTER.client(url, timeout_ms=120_000) as client:
            assert (await client.execution(execution_id)).result == result


@pytest.mark.timeout(600)
@pytest.mark.real_commands
async def test_nodes_of_512_mib_stay_within_their_memory_under_large_values(tmp_path):
    rng = random.Random(1)

    def value():
        return rng.randbytes(VALUE_BYTES // 2).hex()

    async with (
        RealCluster.in_directory(tmp_path, process={"memory_mib": 512}) as cluster,
        TESTER.client(cluster.urls, timeout_ms=120_000) as client,
        ADMIN.session() as http,
    ):
        pids = {name: cluster.pid(name) for name in cluster.names}
        await client.create(queue="waiting")  # the cancelled jobs are queued behind this one
        await wait_for_archives(cluster, client.seen_index)
        idle_mib = {name: resident_mib(pid) for name, pid in pids.items()}
        results, growth_mib = {}, {name: [] for name in pids}
        for number in range(ROUNDS):
            results |= await run_a_full_execution(client, value)
            await cancel_due_jobs(client, value)
            await wait_for_archives(cluster, client.seen_index)
            if number == ROUNDS // 2:
                await asyncio.gather(*(take_snapshot(http, url) for url in cluster.urls))
                await check_archived_result(cluster, *next(iter(results.items())))
            for name, pid in pids.items():
                growth_mib[name].append(resident_mib(pid) - idle_mib[name])

        view = await client.cluster()
        assert view.state_bytes < view.state_budget_bytes < ROUNDS * CHECKPOINTS * VALUE_BYTES
        for name, pid in pids.items():
            assert peak_mib(pid) <= PEAK_MIB, name
            assert min(growth_mib[name][-3:]) <= KEPT_MIB, growth_mib
