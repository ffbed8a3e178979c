"""Measures the cost of many pending executions: memory, snapshots, loop stalls and restarts."""

from __future__ import annotations

import time
from pathlib import Path

import msgspec

from timeball.bench.harness.console import Show, WorkloadFailed
from timeball.bench.harness.probes import SNAPSHOT_BYTES, SNAPSHOT_S, Samples, take_snapshot
from timeball.bench.load.driver import RESTART_S, Driver, Observed, timed_restart
from timeball.bench.load.results import Figures, fire_lag_figures, longest_stalls
from timeball.bench.load.scenarios import Options, fill, observe_fire_lag
from timeball.cluster.dev.time_limits import in_time


async def scale(directory: Path, options: Options, show: Show) -> tuple[Figures, Observed]:
    """Many pending executions: their memory, the lag beside them, snapshots, restarts.

    With `keyed`, all but the lag is measured once more, in a second cluster whose pending jobs
    have idempotency keys. Raises WorkloadFailed when the cluster was not started here.
    """
    plain = msgspec.structs.replace(options, keyed=False)
    async with options.driver(directory, show) as driver:
        weight = await _measure_memory(driver, plain)
        observed = await observe_fire_lag(driver, plain)
        figures = fire_lag_figures(observed, driver)
        figures["scale"] = weight | await _save_and_restart(driver)
    if options.keyed:
        keyed_directory = directory / "keyed"
        keyed_directory.mkdir()
        async with options.driver(keyed_directory, show) as driver:
            figures["scale_with_keys"] = await _measure_memory(driver, options)
            figures["scale_with_keys"] |= await _save_and_restart(driver)
    figures["settings"]["pending"] = options.pending
    return figures, observed


async def _measure_memory(driver: Driver, options: Options) -> Figures:
    """Create the pending jobs and report their memory use."""
    if driver.cluster is None:
        raise WorkloadFailed("memory and restarts cannot be measured on an external cluster")
    empty, before = driver.usage(), await driver.metrics()
    began = time.monotonic()
    await fill(driver, options)
    filled_s = time.monotonic() - began
    full = driver.usage()
    return {
        "pending": options.pending,
        "fill_s": round(filled_s, 2),
        "fill_stall_ms": _longest_stall(before, await driver.metrics()),
        "rss_mb": {name: usage.rss_mb for name, usage in full.items()},
        "bytes_per_pending": {
            name: round((usage.rss_mb - empty[name].rss_mb) * 2**20 / max(1, options.pending))
            for name, usage in full.items()
        },
    }


async def _save_and_restart(driver: Driver) -> Figures:
    """Have each node take a snapshot, then end processes in two ways and start them again."""
    cluster = driver.cluster
    assert cluster is not None
    snapshots = {name: await _snapshot(driver, cluster.url(name)) for name in cluster.names}
    leader = (await driver.view()).node
    follower = next(name for name in cluster.names if name != leader)
    driver.show("Restarting a follower")
    await cluster.stop_node(follower)
    restart_s = await timed_restart(cluster, follower)
    driver.show("Killing all nodes, and starting them again")
    for name in cluster.names:
        await cluster.kill(name)
    return {
        "snapshots": snapshots,
        "restart_to_ready_s": restart_s,
        "power_off_to_serving_s": await timed_restart(cluster, *cluster.names),
    }


async def _snapshot(driver: Driver, url: str) -> Figures:
    """Measure one node's snapshot and the longest stall of any node."""
    driver.show("Taking a snapshot")
    before = await driver.metrics()
    taken = await in_time(f"a snapshot of {url}", take_snapshot(driver.session, url), RESTART_S)
    return {
        "mb": round(taken[SNAPSHOT_BYTES] / 2**20, 2),
        "s": round(taken[SNAPSHOT_S], 3),
        "stall_ms": _longest_stall(before, await driver.metrics()),
    }


def _longest_stall(before: dict[str, Samples], after: dict[str, Samples]) -> float | None:
    both = {name: (before[name], after[name]) for name in before.keys() & after.keys()}
    return max(longest_stalls(both).values(), default=None)
