"""Reads the CPU time and memory of processes, and scrapes the nodes' metrics."""

import asyncio
import contextlib
import math
import os
from collections.abc import Mapping
from pathlib import Path

import aiohttp
import msgspec
from prometheus_client.parser import text_string_to_metric_families

TICKS_S = os.sysconf("SC_CLK_TCK")
COMMIT = "timeball_commit_seconds"
REFUSALS = "timeball_overload_refusals_total"
JOURNAL_SYNC = "timeball_journal_sync_seconds"
WHEEL_LAG = "timeball_wheel_lag_seconds"
LOOP_STALL = "timeball_loop_stall_seconds"
LONGEST_STALL = "timeball_loop_stall_seconds_max"
"""The exact maximum of the last minute, even if it occurred outside the two scrapes."""
SNAPSHOTS = "timeball_raft_snapshots_taken_total"
SNAPSHOT_BYTES = "timeball_raft_snapshot_bytes"
SNAPSHOT_INDEX = "timeball_raft_snapshot_index"
SNAPSHOT_S = "timeball_raft_snapshot_seconds"
SNAPSHOT_PAUSE_S = 0.25
"""Delay before asking a node again that is writing a snapshot."""

Samples = Mapping[str, float]
"""A node's metrics: by name, with the bucket's bound (`name_bucket{0.001}`) where there is one."""


class Usage(msgspec.Struct, frozen=True):
    """A process's cumulative user and system CPU time, and its current resident memory."""

    cpu_s: float
    rss_mb: float


def read_usage(pid: int) -> Usage | None:
    """Read usage from /proc; None if the process has exited. CPU time has 10 ms resolution."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text("utf-8")
    except OSError:
        return None
    # The command's name, in parentheses, may itself contain spaces and parentheses.
    fields = stat[stat.rindex(")") + 2 :].split()
    # These are `utime` and `stime`, fields 14 and 15 in proc(5).
    ticks = int(fields[11]) + int(fields[12])
    return Usage(ticks / TICKS_S, _memory_mib(pid, "VmRSS:"))


def read_peak_mib(pid: int) -> float:
    """Return the highest resident memory that a process has had; 0 if it has exited."""
    return _memory_mib(pid, "VmHWM:")


def _memory_mib(pid: int, field: str) -> float:
    with contextlib.suppress(OSError, IndexError):
        status = Path(f"/proc/{pid}/status").read_text("utf-8")
        return round(int(status.partition(field)[2].split()[0]) / 1024, 1)
    return 0.0


def memory_cap(memory_mib: int) -> tuple[str, ...]:
    """Return a `LocalCluster.launcher` that limits each node's address space."""
    # With `exec`, the node keeps the process id that the harness signals and measures.
    return ("sh", "-c", f'ulimit -v {memory_mib * 1024} && exec "$@"', "sh")


def children_of(pid: int) -> list[int]:
    """Return the children of a process, such as the one that writes a node's archive."""
    children = []
    for entry in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(entry.read_text("utf-8").rpartition(")")[2].split()[1]) == pid:
                children.append(int(entry.parent.name))
    return children


def read_family_usage(pid: int) -> Usage | None:
    """Like `read_usage`, for a process and its running children together."""
    if (own := read_usage(pid)) is None:
        return None
    usages = [own, *filter(None, map(read_usage, children_of(pid)))]
    return Usage(sum(one.cpu_s for one in usages), round(sum(one.rss_mb for one in usages), 1))


async def scrape(session: aiohttp.ClientSession, url: str) -> Samples:
    """Read a node's metrics. The result is empty if the node does not respond."""
    try:
        async with session.get(f"{url}/metrics") as answer:
            text = await answer.text()
    except aiohttp.ClientError, TimeoutError:
        return {}
    samples: dict[str, float] = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            bound = sample.labels.get("le")
            name = sample.name if bound is None else f"{sample.name}{{{bound}}}"
            # The series of one metric that differ in other labels are added up.
            samples[name] = samples.get(name, 0.0) + sample.value
    return samples


async def begin_snapshot(session: aiohttp.ClientSession, url: str) -> bool:
    """Request a snapshot from a node. Return whether it started one."""
    try:
        async with session.post(f"{url}/v1/cluster/snapshot") as answer:
            return answer.ok
    except aiohttp.ClientError, TimeoutError:
        return False


async def take_snapshot(session: aiohttp.ClientSession, url: str) -> Samples:
    """Wait until a node has a snapshot of all that it has applied, and return its metrics."""
    # A node that does not respond gives no samples. The default of 1 then keeps the wait going.
    applied = (await scrape(session, url)).get("timeball_raft_applied_index", 1)
    while (samples := await scrape(session, url)).get(SNAPSHOT_INDEX, 0) < applied:
        # The request is repeated, because a snapshot in progress may be of an older index.
        await begin_snapshot(session, url)
        await asyncio.sleep(SNAPSHOT_PAUSE_S)
    return samples


class Buckets:
    """A histogram's counts between two scrapes. Precision is limited by its buckets."""

    def __init__(self, name: str, before: Samples, after: Samples) -> None:
        prefix = f"{name}_bucket{{"
        counts = {
            float(key[len(prefix) : -1]): value - before.get(key, 0.0)
            for key, value in after.items()
            if key.startswith(prefix)
        }
        self._cumulated = sorted(counts.items())
        self._sum_s = after.get(f"{name}_sum", 0.0) - before.get(f"{name}_sum", 0.0)

    @property
    def count(self) -> float:
        """Observations between the scrapes."""
        return self._cumulated[-1][1] if self._cumulated else 0.0

    @property
    def mean_ms(self) -> float:
        """The exact mean; 0 without observations."""
        return 1000 * self._sum_s / self.count if self.count else 0.0

    @property
    def exceeded_ms(self) -> float:
        """The highest bound that an observation exceeded; 0 if there is none."""
        return 1000 * max((bound for bound, n in self._cumulated if n < self.count), default=0.0)

    def bound_ms(self, percentile: float) -> float | None:
        """The upper bound of the bucket that holds the percentile: it was at most this."""
        place = self._place(percentile)
        return None if place is None else _finite_ms(self._cumulated[place][0])

    def highest_ms(self, hint_ms: float) -> float | None:
        """Return the maximum: `hint_ms` if plausible, otherwise its bucket's upper bound."""
        place = self._place(100)
        if place is None:
            return None
        # The hint is `LONGEST_STALL`, which may stem from outside the two scrapes.
        lower_s = self._cumulated[place - 1][0] if place else 0.0
        if lower_s * 1000 < hint_ms <= self._cumulated[place][0] * 1000:
            return round(hint_ms, 2)
        return _finite_ms(self._cumulated[place][0])

    def above(self, bound_s: float) -> int:
        """How many observations were higher than one of the buckets' bounds."""
        return round(self.count - dict(self._cumulated).get(bound_s, 0.0))

    def interpolated_ms(self, percentile: float) -> float | None:
        """Estimate the percentile by linear interpolation within its bucket."""
        place = self._place(percentile)
        if place is None:
            return None
        bound, cumulated = self._cumulated[place]
        lower, below = self._cumulated[place - 1] if place else (0.0, 0.0)
        # The last bucket, +Inf, has no upper bound to interpolate towards.
        if not math.isfinite(bound):
            return None
        share = (self.count * percentile / 100 - below) / (cumulated - below)
        return round((lower + (bound - lower) * max(0.0, share)) * 1000, 2)

    def _place(self, percentile: float) -> int | None:
        if not self.count:
            return None
        wanted = self.count * percentile / 100
        return next(
            place
            for place, (_, cumulated) in enumerate(self._cumulated)
            if cumulated >= wanted and cumulated > 0
        )


def _finite_ms(bound_s: float) -> float | None:
    return round(bound_s * 1000, 2) if math.isfinite(bound_s) else None
