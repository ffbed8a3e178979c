"""Runs one workload on a new cluster of three nodes, and measures what it costs them."""

import asyncio
import io
from typing import Final

import aiohttp
import msgspec

from timeball.bench.growth.byte_loads import BYTE_DIMENSIONS
from timeball.bench.growth.dimensions import DIMENSIONS
from timeball.bench.growth.session import Send, Session
from timeball.bench.harness.console import WorkloadFailed
from timeball.bench.harness.probes import LONGEST_STALL, Usage, read_usage, scrape
from timeball.bench.harness.runner import temporary_cluster
from timeball.client.api.base import wall_ms
from timeball.cluster.dev.local_cluster import LocalCluster, NodeFailed
from timeball.cluster.dev.timeouts import waiting_for

FACTOR: Final = 10
MAX_RATIO: Final = 15.0
"""Maximum growth in cost when the count grows by `FACTOR`."""
MAX_BYTE_RATIO: Final = 12.0
"""The same when a size does."""
_LIMIT_S: Final = 300.0
_LARGE_BODY: Final = 2**20
"""aiohttp warns about more than this as plain bytes."""
_PROBE_S: Final = 0.05
_PROBE_JOB: Final = {"queue": "probe", "schedule": {"type": "after", "delay_ms": 3_600_000}}
_CPU_STEP_S = 0.01
_MEMORY_STEP_MB = 0.1
"""Resolution of the readings, used as the minimum divisor of a ratio."""


class Run(msgspec.Struct, frozen=True):
    """The cost of one workload."""

    count: int
    """For a dimension in bytes, the size of each value."""
    cpu_s: float
    """Total CPU time of the three nodes."""
    memory_mb: float
    """How far the resident memory of the three nodes together rose above where it started."""
    longest_stall_ms: float
    """Longest event loop stall on any node."""
    elections: int
    creates: int
    """Single creates that were sent beside the workload, none of them retried."""
    failed_creates: int
    last_failure: str
    """The response to the last of them that failed."""
    due_together: bool
    """False if the machine was too slow to create all jobs before their common due time."""


class Growth(msgspec.Struct, frozen=True):
    """One dimension, measured at two counts."""

    dimension: str
    small: Run
    large: Run

    @property
    def cpu_ratio(self) -> float:
        """CPU time of the large run over that of the small one."""
        return round(self.large.cpu_s / max(self.small.cpu_s, _CPU_STEP_S), 1)

    @property
    def memory_ratio(self) -> float:
        """Memory growth of the large run divided by that of the small one."""
        return round(self.large.memory_mb / max(self.small.memory_mb, _MEMORY_STEP_MB), 1)

    @property
    def violations(self) -> list[str]:
        limit = MAX_BYTE_RATIO if self.dimension in BYTE_DIMENSIONS else MAX_RATIO
        known = DIMENSIONS.get(self.dimension)
        cpu_limit = (known.max_cpu_ratio if known else None) or limit
        ratios = [("CPU time", self.cpu_ratio, cpu_limit), ("memory", self.memory_ratio, limit)]
        found = [f"{name} grew {ratio} times" for name, ratio, bound in ratios if ratio > bound]
        for run in (self.small, self.large):
            if run.elections:
                found.append(f"{run.elections} elections at {run.count:,}")
            if run.failed_creates:
                found.append(
                    f"{run.failed_creates} creates failed at {run.count:,}: {run.last_failure}"
                )
            if not run.due_together:
                found.append(f"{run.count:,} were not all created before they were due")
        return [f"{self.dimension}: {line}" for line in found]


class _Probe:
    """Creates a job and reads the nodes' memory at a steady rate, beside the workload."""

    def __init__(self, cluster: LocalCluster, send: Send) -> None:
        self._cluster = cluster
        self._send = send
        self.creates = self.failed_creates = 0
        self.last_failure = ""
        self.peak_mb = 0.0

    def usage(self) -> Usage:
        cpu_s = rss_mb = 0.0
        for name in self._cluster.names:
            usage = read_usage(self._cluster.pid(name))
            if usage is None:
                raise NodeFailed(name, None, self._cluster.log_end(name))
            cpu_s += usage.cpu_s
            rss_mb += usage.rss_mb
        self.peak_mb = max(self.peak_mb, rss_mb)
        return Usage(cpu_s, rss_mb)

    async def run(self) -> None:
        while True:
            status, body = await self._send("POST", "/v1/jobs", msgspec.json.encode(_PROBE_JOB))
            self.creates += 1
            if status != 201:
                self.failed_creates += 1
                self.last_failure = f"{status} {body.decode()}"
            self.usage()
            await asyncio.sleep(_PROBE_S)


async def _fill_free_memory(session: Session) -> None:
    """Store jobs in the heap that start-up has freed: it would hide part of a small workload."""
    for _ in range(50):
        await session.create([_PROBE_JOB] * 100)


async def measure(dimension: str, count: int) -> Run:
    """Raises WorkloadFailed, NodeFailed or TimeoutError, possibly in an ExceptionGroup."""
    async with (
        # Thousands of waiting claims come from one address, more than a node allows by default.
        temporary_cluster(process={"connections_per_peer": 10_000}) as cluster,
        # aiohttp opens at most 100 connections by default.
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http,
        waiting_for(f"the workload {dimension} to end", _LIMIT_S),
    ):
        return await _measure(cluster, http, dimension, count)


def session_with(http: aiohttp.ClientSession, leader: str) -> Session:
    """Return a session with the node at this URL."""

    async def send(method: str, path: str, body: bytes) -> tuple[int, bytes]:
        headers = {"Content-Type": "application/json"}
        data = io.BytesIO(body) if len(body) > _LARGE_BODY else body
        try:
            async with http.request(method, leader + path, data=data, headers=headers) as response:
                return response.status, await response.read()
        except aiohttp.ClientError as error:
            raise WorkloadFailed(f"{method} {path} got no response: {error!r}") from error

    return Session(send, wall_ms)


async def _measure(
    cluster: LocalCluster, http: aiohttp.ClientSession, dimension: str, count: int
) -> Run:
    async def highest(metric: str) -> float:
        return max([(await scrape(http, url)).get(metric, 0.0) for url in cluster.urls])

    session = session_with(http, cluster.url(await cluster.leader()))
    # The probe bypasses `Session.request`, whose retries would hide an overload.
    probe = _Probe(cluster, session.send)
    term = await highest("timeball_raft_term")
    await _fill_free_memory(session)
    # The followers' work counts too. So they catch up before each of the two readings.
    await cluster.caught_up()
    before = probe.usage()
    async with asyncio.TaskGroup() as tasks:
        probing = tasks.create_task(probe.run())
        await (DIMENSIONS.get(dimension) or BYTE_DIMENSIONS[dimension]).workload(session, count)
        probing.cancel()
    await cluster.caught_up()
    after = probe.usage()
    return Run(
        count=count,
        cpu_s=round(after.cpu_s - before.cpu_s, 2),
        # The peak counts, because a workload drains what it has created before it ends.
        memory_mb=round(probe.peak_mb - before.rss_mb, 1),
        longest_stall_ms=round(await highest(LONGEST_STALL) * 1000, 1),
        elections=round(await highest("timeball_raft_term") - term),
        creates=probe.creates,
        failed_creates=probe.failed_creates,
        last_failure=probe.last_failure,
        due_together=not session.late,
    )
