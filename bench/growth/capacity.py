"""Fills nodes whose memory is capped until they refuse, then kills, restarts and drains them."""

import asyncio
from typing import Final

import aiohttp
import msgspec

from timeball.bench.growth.byte_loads import BYTE_DIMENSIONS, ITEMS, ByteLoad
from timeball.bench.growth.session import Refused
from timeball.bench.growth.trial import session_with
from timeball.bench.harness.console import WorkloadFailed
from timeball.bench.harness.probes import memory_cap, read_peak_mib, take_snapshot
from timeball.bench.harness.runner import temporary_cluster
from timeball.cluster.dev.local_cluster import LocalCluster, NodeFailed
from timeball.cluster.dev.timeouts import waiting_for

_LIMIT_S: Final = 300.0
_RESTART_S: Final = 60.0
_MIB: Final = 2**20


class Filled(msgspec.Struct, frozen=True):
    """The outcome for one dimension."""

    dimension: str
    budget_mib: float
    state_mib: float
    """The size of the state when new work was refused."""
    refusal: str
    acknowledged: int
    lost: int
    peak_mib: float
    """The highest resident memory of any node, before or after the restart."""
    elections: int
    """While the nodes were filled, and wrote their snapshots."""

    @property
    def violations(self) -> list[str]:
        found = [f"{self.lost} acknowledged jobs or results were lost"] if self.lost else []
        # Another limit could refuse first, and the run would then not have tested the budget.
        if "memory budget" not in self.refusal:
            found.append(f"the refusal does not name the memory budget: {self.refusal}")
        if self.elections:
            found.append(f"{self.elections} elections")
        return [f"{self.dimension}: {line}" for line in found]


async def fill(dimension: str, memory_mib: int) -> Filled:
    """Run one dimension on three nodes with this much address space each.

    Raises WorkloadFailed or NodeFailed.
    """
    async with (
        temporary_cluster(memory_cap(memory_mib)) as cluster,
        aiohttp.ClientSession() as http,
    ):
        try:
            async with waiting_for("the nodes to fill, restart and drain", _LIMIT_S):
                return await _fill(cluster, http, dimension, memory_mib * _MIB)
        except (TimeoutError, WorkloadFailed) as error:
            _peak_mib(cluster)  # report a dead node rather than its symptom
            raise WorkloadFailed(f"{dimension}: {error}") from error


async def _fill(
    cluster: LocalCluster, http: aiohttp.ClientSession, dimension: str, memory_bytes: int
) -> Filled:
    one_round, size, items, _ = BYTE_DIMENSIONS[dimension]
    leader = await cluster.leader()
    load = ByteLoad(session_with(http, cluster.url(leader)), size, items)
    before = await load.session.request("GET", "/v1/cluster?consistency=strong")
    try:
        # Retention removes results, so they alone are never refused. Payloads then fill the rest.
        for _ in range(memory_bytes // (items * size)):
            await one_round(load)
        size = load.size = BYTE_DIMENSIONS["payloads"].max_size
        load.items = ITEMS
        for _ in range(memory_bytes // (ITEMS * size)):
            await load.payloads()
        refusal = "there was none"
    except Refused as error:
        refusal = str(error)
    # The followers must hold the full state too before they write their snapshots.
    await cluster.caught_up()
    # A node must be able to write its full state, and to load it again, within the same cap.
    await asyncio.gather(*(take_snapshot(http, url) for url in cluster.urls))
    # This is read before the kill, whose election must not count.
    full = await load.session.request("GET", "/v1/cluster")
    # The kernel's peak belongs to a process, and is lost with it.
    peak_mib = _peak_mib(cluster)
    for name in cluster.names:
        await cluster.kill(name)
    await cluster.restart(*cluster.names, timeout_s=_RESTART_S)
    load.session = session_with(http, cluster.url(await cluster.leader()))
    lost = await load.drain()
    acknowledged = load.acknowledged
    load.items = 1
    await load.payloads()  # creates are accepted again
    await cluster.caught_up()
    return Filled(
        dimension=dimension,
        budget_mib=round((full["state_budget_bytes"] or 0) / _MIB, 1),
        state_mib=round(full["state_bytes"] / _MIB, 1),
        refusal=refusal,
        acknowledged=acknowledged,
        lost=lost,
        peak_mib=max(peak_mib, _peak_mib(cluster)),
        elections=full["term"] - before["term"],
    )


def _peak_mib(cluster: LocalCluster) -> float:
    """Return the highest resident memory that a node has had. Raises NodeFailed."""
    for name in cluster.names:
        if not cluster.running(name):
            raise NodeFailed(name, None, cluster.log_end(name))
    return max(read_peak_mib(cluster.pid(name)) for name in cluster.names)
