"""Compares a cluster and a worker that have many sleeping executions with idle ones."""

from __future__ import annotations

import asyncio
import time

import msgspec

from timeball.bench.durable.shop import hibernate, work
from timeball.bench.harness.probes import Usage, read_family_usage
from timeball.bench.harness.runner import STEP_LIMIT_S, Runner
from timeball.client import Client
from timeball.client.messages import MAX_BATCH
from timeball.cluster.dev.time_limits import in_time

_DAY_MS = 86_400_000


class Load(msgspec.Struct):
    """CPU time in percent of one core, and memory. The nodes' figures are sums."""

    nodes_cpu_percent: float
    worker_cpu_percent: float
    nodes_rss_mb: float
    worker_rss_mb: float


class Sleepers(msgspec.Struct):
    """The figures of one run."""

    executions: int
    suspended: int
    busy_slots: int
    empty: Load
    sleeping: Load

    @property
    def violations(self) -> list[str]:
        """The guarantees that the run violated."""
        asleep = self.suspended == self.executions and not self.busy_slots
        return [] if asleep else ["not all executions sleep without a slot"]


async def measure_sleepers(count: int, seconds: float, runner: Runner) -> Sleepers:
    """Measure for `seconds` without executions, and again while `count` of them sleep."""
    cluster = await runner.cluster()
    client = await runner.client(cluster.urls)
    worker = await runner.workers(work, cluster.urls, lease_ms=10_000).add()
    await (await hibernate.submit(client, 0)).result(wait_ms=60_000)
    pids = [*map(cluster.pid, cluster.names), worker.pid]
    runner.show("Measuring the empty cluster")
    empty = await _load(pids, seconds)
    runner.show(f"Putting {count} executions to sleep")
    await in_time("all executions to sleep", _fill(client, count), STEP_LIMIT_S)
    runner.show("Measuring while they sleep")
    sleeping = await _load(pids, seconds)
    return Sleepers(count, *await _counts(client), empty, sleeping)


async def _fill(client: Client, count: int) -> None:
    for start in range(0, count, MAX_BATCH):
        numbers = range(start, min(start + MAX_BATCH, count))
        await hibernate.submit_many(client, [(_DAY_MS + 100 * number,) for number in numbers])
    while (await _counts(client))[0] < count:  # noqa: ASYNC110
        await asyncio.sleep(0.2)


async def _counts(client: Client) -> tuple[int, int]:
    """Return how many executions are suspended, and how many are leased."""
    queue = await client.queue(hibernate.queue, consistency="strong")
    return queue.suspended, queue.leased


async def _load(pids: list[int], seconds: float) -> Load:
    """The last process is the worker."""
    await asyncio.sleep(seconds / 2)  # lets a snapshot and the archive finish
    began, before = time.monotonic(), _usages(pids)
    await asyncio.sleep(seconds)
    percent, after = 100 / (time.monotonic() - began), _usages(pids)
    *nodes, worker = [percent * (b.cpu_s - a.cpu_s) for a, b in zip(before, after, strict=True)]
    nodes_mb = sum(usage.rss_mb for usage in after[:-1])
    return Load(round(sum(nodes), 1), round(worker, 1), round(nodes_mb, 1), after[-1].rss_mb)


def _usages(pids: list[int]) -> list[Usage]:
    usages = [usage for usage in map(read_family_usage, pids) if usage is not None]
    if len(usages) < len(pids):
        raise ProcessLookupError("a node or the worker has exited; see its log with --keep")
    return usages
