"""The driver of all load benchmarks: runs a cluster and generators, and measures one window.

Nodes, workers, submitters and the driver are separate processes. The driver sets the start time,
samples the processes at both ends of the window, and is otherwise idle. No process outlives it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import msgspec

from timeball.bench.harness.machine import (
    Processors,
    Speed,
    measure_speed,
    read_processors,
)
from timeball.bench.harness.probes import (
    SNAPSHOTS,
    Samples,
    Usage,
    read_family_usage,
    read_usage,
    scrape,
)
from timeball.bench.load.accounting import Merged, merge
from timeball.bench.load.generator_process import Generator
from timeball.bench.load.plan import Plan
from timeball.bench.load.records import (
    SubmitterRecord,
    WorkerRecord,
    read_submitter,
    read_worker,
)
from timeball.client.messages import ClusterView
from timeball.cluster.dev.local_cluster import LocalCluster

LEAD_MS = 1_000
"""Time from the start signal until the first batch is sent."""
LOOK_S = 0.05
REQUEST_S = 5.0
VIEW_S = 30.0
"""Timeout for finding a leader."""
SCRAPE_AHEAD_S = 0.4
"""Metrics are read this long outside the window, because a scrape takes time on the node."""
RESTART_S = 600.0
SNAPSHOT_S = 300.0
"""Timeout for a restart or a snapshot."""
SNAPSHOT_PAUSE_S = 0.5
"""Delay before retrying a node that declined to take a snapshot, such as during another's."""
ACCEPTED = 202
QUIET_MARGIN_S = 5.0
"""A run ends if it makes no progress for one lease duration plus this margin."""

Show = Callable[[str, float], None]
"""Displays the current step and its completed fraction."""


class RunFailed(Exception):
    """The run could not produce its measurement. The message gives the reason."""


class Kill(msgspec.Struct, frozen=True):
    """A leader that was killed, and how long it took to be ready after its restart."""

    node: str
    at_us: int
    restart_s: float


class Moment(msgspec.Struct, frozen=True):
    """Resource usage at one time, by process name. Generators are summed per role."""

    nodes: dict[str, Usage]
    generators: dict[str, Usage]
    processors: Processors | None


class Observed(msgspec.Struct, frozen=True, kw_only=True):
    """All observations of a run."""

    plan: Plan
    start_ms: int
    window_ms: tuple[int, int]
    """The measured window; the executions due in it count for the figures."""
    go_ms: int
    """When the workers were signalled to start."""
    leader: str | None
    """The leader throughout the window, or None if it changed."""
    began: Moment
    ended: Moment
    metrics_before: dict[str, Samples]
    metrics_after: dict[str, Samples]
    merged: Merged
    workers: list[WorkerRecord]
    submitters: list[SubmitterRecord]
    kills: list[Kill]
    terms: int
    """Changes of term during the run."""


class Driver:
    """A cluster to put under load, and the runs on it."""

    def __init__(
        self,
        directory: Path,
        urls: Sequence[str],
        cluster: LocalCluster | None,
        speed: Speed,
        show: Show,
    ) -> None:
        self.directory = directory
        self.urls = list(urls)
        self.cluster = cluster
        self.show = show
        self.speed = speed
        self.core = "unknown"
        """The core of the latest leader, which at `--urls` may differ from this process's."""
        self.environment: dict[str, str] = {}
        """The CA and the API key of the load generators."""
        timeout = aiohttp.ClientTimeout(total=REQUEST_S)
        self._session = (
            cluster.session(REQUEST_S) if cluster else aiohttp.ClientSession(timeout=timeout)
        )
        self._runs = 0

    @classmethod
    @contextlib.asynccontextmanager
    async def opened(
        cls,
        directory: Path,
        show: Show,
        *,
        urls: Sequence[str] = (),
        limits: Mapping[str, int] | None = None,
        archive: Mapping[str, int] | None = None,
        secure: bool = False,
    ) -> AsyncIterator[Driver]:
        """Drive the cluster at `urls`; without any, one of three nodes started here."""
        async with AsyncExitStack() as stack:
            cluster = None
            speed = measure_speed(directory)
            if not urls:
                show("Starting three nodes", 0.0)
                cluster = LocalCluster.in_directory(
                    directory,
                    cluster="bench",
                    limits=limits,
                    archive=archive,
                    secure=secure,
                )
                await stack.enter_async_context(cluster)
            driver = cls(directory, urls or (cluster.urls if cluster else ()), cluster, speed, show)
            stack.push_async_callback(driver.close)
            if cluster is not None and secure:
                await driver.create_key(cluster)
            yield driver

    async def create_key(self, cluster: LocalCluster) -> None:
        """Give the load generators a replicated key, as an application would have."""
        wanted = {"name": "bench", "roles": ["submit", "work", "read"]}
        url = f"{cluster.url(await cluster.leader())}/v1/apikeys"
        async with self._session.post(url, json=wanted) as response:
            if not response.ok:
                raise RunFailed(f"could not create an API key: {await response.text()}")
            key = (await response.json())["key"]
        self.environment = {**cluster.client_environment, "TIMEBALL_API_KEY": key}

    async def close(self) -> None:
        """Release what the driver itself holds."""
        await self._session.close()

    async def view(self) -> ClusterView:
        """The cluster as its leader sees it; raises RunFailed when none serves."""
        until = time.monotonic() + VIEW_S
        while time.monotonic() < until:
            for url in self.urls:
                view = await self._view(url)
                if view is not None and view.serving:
                    self.core = view.core or "unknown"
                    return view
            await asyncio.sleep(LOOK_S)
        raise RunFailed("the cluster has no leader")

    async def _view(self, url: str) -> ClusterView | None:
        try:
            async with self._session.get(f"{url}/v1/cluster") as answer:
                body = await answer.read()
                return msgspec.json.decode(body, type=ClusterView) if answer.status == 200 else None
        except (aiohttp.ClientError, TimeoutError):
            return None

    async def metrics(self) -> dict[str, Samples]:
        """Return each node's metrics by name. They are empty for a node that does not respond."""
        view = await self.view()
        names = {node.http_url: node.name for node in view.nodes}
        found = await asyncio.gather(*(scrape(self._session, url) for url in self.urls))
        return {names.get(url, url): samples for url, samples in zip(self.urls, found, strict=True)}

    async def take_snapshot(self, url: str) -> Samples:
        """Take a snapshot on a node and return its metrics, or nothing if it took none."""
        self.show("Taking a snapshot", 0.5)
        taken = (await scrape(self._session, url)).get(SNAPSHOTS, 0)
        until = time.monotonic() + SNAPSHOT_S
        if not await self.begin_snapshot(url):
            return {}
        while time.monotonic() < until:
            samples = await scrape(self._session, url)
            if samples.get(SNAPSHOTS, 0) > taken:
                return samples
            await asyncio.sleep(SNAPSHOT_PAUSE_S)
        return {}

    async def restart(self, *names: str) -> None:
        """Restart stopped nodes, allowing time to load a large state."""
        assert self.cluster is not None
        for name in names:
            await self.cluster.start_node(name)
        await self.cluster.wait_ready(names, RESTART_S)

    async def begin_snapshot(self, url: str) -> bool:
        """Request a snapshot from a node. Return whether it started one."""
        try:
            async with self._session.post(f"{url}/v1/cluster/snapshot") as answer:
                return answer.status == ACCEPTED
        except (aiohttp.ClientError, TimeoutError):
            return False

    def usage(self) -> dict[str, Usage]:
        """CPU time and memory of each node with its archive, if they run on this machine."""
        if self.cluster is None:
            return {}
        usages = {
            name: read_family_usage(self.cluster.pid(name))
            for name in self.cluster.names
            if self.cluster.running(name)
        }
        return {name: usage for name, usage in usages.items() if usage is not None}

    async def run(
        self,
        plan: Plan,
        *,
        lead_ms: int = LEAD_MS,
        window_s: tuple[float, float],
        hold_workers_ms: int = 0,
        kill_leader_every_s: float = 0.0,
        snapshots: bool = False,
    ) -> Observed:
        """Run a plan. The first execution is due `lead_ms` after the start.

        `window_s` is the measured period, from the first due time. `hold_workers_ms` starts the
        workers that long after it. With `snapshots`, each node takes one during the window. Raises
        GeneratorFailed or RunFailed.
        """
        if kill_leader_every_s and self.cluster is None:
            raise RunFailed("cannot kill nodes of an external cluster; omit --urls")
        self._runs += 1
        directory = self.directory / f"run-{self._runs}"
        directory.mkdir()
        plan = msgspec.structs.replace(plan, directory=str(directory))
        plan.save(directory / "plan.json")
        run = _Run(self, plan, directory)
        try:
            return await run.observe(
                lead_ms, window_s, hold_workers_ms, kill_leader_every_s, snapshots
            )
        finally:
            await run.end()


class _Run:
    """One run of a plan."""

    def __init__(self, driver: Driver, plan: Plan, directory: Path) -> None:
        self._driver = driver
        self._plan = plan
        self._directory = directory
        path = directory / "plan.json"
        self._workers = [
            Generator("worker", n, path, plan.client, driver.environment)
            for n in range(plan.workers)
        ]
        self._submitters = [
            Generator("submitter", n, path, plan.client, driver.environment)
            for n in range(plan.submitters)
        ]
        self._kills: list[Kill] = []

    @property
    def _generators(self) -> list[Generator]:
        return [*self._workers, *self._submitters]

    async def end(self) -> None:
        await asyncio.gather(*(generator.end() for generator in self._generators))

    async def observe(
        self,
        lead_ms: int,
        window_s: tuple[float, float],
        hold_workers_ms: int,
        kill_leader_every_s: float,
        snapshots: bool,
    ) -> Observed:
        driver, plan = self._driver, self._plan
        driver.show("Starting the load generators", 0.0)
        await asyncio.gather(*(generator.start() for generator in self._generators))
        start_ms = _now_ms() + lead_ms
        first, last = (start_ms + int(seconds * 1000) for seconds in window_s)
        for generator in self._submitters:
            generator.go(start_ms)
        go_ms = await self._begin_work(start_ms, hold_workers_ms)
        await self._until(first - SCRAPE_AHEAD_S * 1000, start_ms, last)
        # An overloaded cluster responds late, which must not shift the window.
        sampling = asyncio.create_task(self._read_cluster())
        beside = [asyncio.create_task(self._kill_leaders(kill_leader_every_s, first, last))]
        if snapshots:
            beside.append(asyncio.create_task(self._take_snapshots(sampling, first, last)))
        try:
            await self._until(first, start_ms, last)
            began = self._moment()
            await self._until(last, start_ms, last)
            ended = self._moment()
            before, metrics_before = await sampling
            await asyncio.gather(*beside)
        finally:
            for task in (sampling, *beside):
                task.cancel()
        await asyncio.sleep(SCRAPE_AHEAD_S)
        metrics_after = await driver.metrics()
        await self._drained()
        after = await driver.view()
        workers, submitters = await self._records()
        return Observed(
            plan=plan,
            start_ms=start_ms,
            window_ms=(first, last),
            go_ms=go_ms,
            leader=before.node if before.term == after.term else None,
            began=began,
            ended=ended,
            metrics_before=metrics_before,
            metrics_after=metrics_after,
            merged=merge(plan, start_ms, workers, submitters),
            workers=workers,
            submitters=submitters,
            kills=self._kills,
            terms=after.term - before.term,
        )

    async def _read_cluster(self) -> tuple[ClusterView, dict[str, Samples]]:
        return await self._driver.view(), await self._driver.metrics()

    async def _begin_work(self, start_ms: int, hold_workers_ms: int) -> int:
        """Start the workers once any preloading is complete."""
        if self._plan.mode == "preloaded":
            await self._preloaded(start_ms)
        if hold_workers_ms:
            await _sleep_until(start_ms + hold_workers_ms)
        for generator in self._workers:
            generator.go(start_ms)
        return _now_ms()

    async def _preloaded(self, start_ms: int) -> None:
        """Wait until everything is submitted; raises RunFailed when that took too long."""
        while not all(submitter.sent for submitter in self._submitters):
            self._check()
            done = sum(submitter.progress for submitter in self._submitters)
            self._driver.show(f"Submitting ({done:,})", done / self._plan.total)
            await asyncio.sleep(LOOK_S)
        if self._workers and _now_ms() > start_ms:
            raise RunFailed(
                "the first execution became due before all were submitted; preloading was too slow"
            )

    async def _until(self, instant_ms: float, start_ms: int, end_ms: int) -> None:
        while (left_ms := instant_ms - time.time_ns() / 1e6) > 0:
            self._check()
            gone = (_now_ms() - start_ms) / max(1, end_ms - start_ms)
            done = sum(worker.progress for worker in self._workers)
            self._driver.show(f"Running ({done:,} done)", min(1.0, max(0.0, gone)))
            await asyncio.sleep(min(left_ms / 1000, 0.2))

    async def _drained(self) -> None:
        """Wait until all acknowledged jobs are completed, or progress stops."""
        quiet_s = self._plan.lease_ms / 1000 + QUIET_MARGIN_S
        moved_at, seen = time.monotonic(), (-1, -1)
        while time.monotonic() - moved_at < quiet_s:
            self._check()
            created = sum(submitter.progress for submitter in self._submitters)
            settled = sum(worker.progress for worker in self._workers)
            if all(s.sent for s in self._submitters) and (settled >= created or not self._workers):
                return
            if (created, settled) != seen:
                moved_at, seen = time.monotonic(), (created, settled)
            self._driver.show(f"Draining ({created - settled:,} to go)", settled / max(1, created))
            await asyncio.sleep(LOOK_S)

    async def _records(self) -> tuple[list[WorkerRecord], list[SubmitterRecord]]:
        for generator in self._generators:
            generator.stop()
        await asyncio.gather(*(generator.wait() for generator in self._generators))
        self._driver.show("Counting", 1.0)
        directory, plan = self._directory, self._plan
        workers = [read_worker(directory / f"worker-{n}.record") for n in range(plan.workers)]
        submitters = [
            read_submitter(directory / f"submitter-{n}.record") for n in range(plan.submitters)
        ]
        return workers, submitters

    async def _kill_leaders(self, every_s: float, begin_ms: int, end_ms: int) -> None:
        """Kill and restart the current leader repeatedly until the window ends."""
        cluster = self._driver.cluster
        if not every_s:
            return
        assert cluster is not None
        following_ms = begin_ms + every_s * 1000
        while max(following_ms, _now_ms()) < end_ms:
            await _sleep_until(following_ms)
            leader = await cluster.leader()
            at_us = time.time_ns() // 1000
            await cluster.kill(leader)
            began = time.monotonic()
            await self._driver.restart(leader)
            self._kills.append(Kill(leader, at_us, round(time.monotonic() - began, 3)))
            following_ms += every_s * 1000

    async def _take_snapshots(
        self, reading: asyncio.Task[object], begin_ms: int, end_ms: int
    ) -> None:
        """Have each node take a snapshot, one after another, in a part of the window of its own."""
        await reading  # the baseline counters must not include the first snapshot
        urls = self._driver.urls
        for place, url in enumerate(urls):
            await _sleep_until(begin_ms + (end_ms - begin_ms) * place / len(urls))
            until_ms = begin_ms + (end_ms - begin_ms) * (place + 1) / len(urls)
            while not await self._driver.begin_snapshot(url):
                if _now_ms() + SNAPSHOT_PAUSE_S * 1000 > until_ms:
                    break
                await asyncio.sleep(SNAPSHOT_PAUSE_S)

    def _check(self) -> None:
        for generator in self._generators:
            generator.check()

    def _moment(self) -> Moment:
        own = read_usage(os.getpid())
        generators: dict[str, Usage] = {} if own is None else {"driver": own}
        for generator in self._generators:
            usage = generator.usage()
            if usage is not None:
                so_far = generators.get(generator.role, Usage(0.0, 0.0))
                generators[generator.role] = Usage(
                    so_far.cpu_s + usage.cpu_s, so_far.rss_mb + usage.rss_mb
                )
        return Moment(self._driver.usage(), generators, read_processors())


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


async def _sleep_until(instant_ms: float) -> None:
    while (left_ms := instant_ms - time.time_ns() / 1e6) > 0:  # noqa: ASYNC110 - the wall clock
        await asyncio.sleep(left_ms / 1000)
