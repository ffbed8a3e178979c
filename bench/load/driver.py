"""The driver of all load benchmarks: runs a cluster and generators, and measures one window.

Nodes, workers, submitters and the driver are separate processes. The driver sets the start time,
samples the processes at both ends of the window, and is otherwise idle. No process outlives it.
"""

import asyncio
import contextlib
import os
import pickle
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import aiohttp
import msgspec

from timeball.bench.harness.console import Show, WorkloadFailed
from timeball.bench.harness.machine import Processors, measure_speed, read_processors
from timeball.bench.harness.polling import client_credentials, running
from timeball.bench.harness.probes import (
    SNAPSHOT_PAUSE_S,
    Samples,
    Usage,
    begin_snapshot,
    read_family_usage,
    read_usage,
    scrape,
)
from timeball.bench.harness.runner import Runner
from timeball.bench.harness.worker_process import WorkerProcess
from timeball.bench.load.accounting import Merged
from timeball.bench.load.generators import control, fleet, library
from timeball.bench.load.generators.submitter import submit
from timeball.bench.load.generators.worker import work
from timeball.bench.load.plan import Plan
from timeball.bench.load.records import SubmitterRecord, WorkerRecord
from timeball.client.api.base import wall_ms
from timeball.client.messages import ClusterView, NodeProblem
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.timeouts import in_time, waiting_for
from timeball.cluster.health.bottlenecks import CpuTime, read_cpu_time

LOOK_S = 0.05
REQUEST_S = 5.0
READY_S = 30.0
VIEW_S = 30.0
"""Timeout for finding a leader."""
SCRAPE_AHEAD_S = 0.4
"""Metrics are read this long outside the window, because a scrape takes time on the node."""
RESTART_S = 600.0
"""Timeout for a restart, which may have to load a large state."""
QUIET_MARGIN_S = 5.0
"""A run ends if it makes no progress for one lease duration plus this margin."""
_GENERATORS: dict[str, dict[str, control.Generate]] = {
    "raw": {"worker": work, "submitter": submit},
    "fleet": {"worker": fleet.work, "submitter": submit},
    "library": {"worker": library.work, "submitter": library.submit},
}


class Kill(msgspec.Struct, frozen=True):
    """A leader that was killed, and how long it took to be ready after its restart."""

    node: str
    at_us: int
    restart_s: float
    cpu_s: float = 0.0
    """The CPU time of the killed process. Its successor counts from zero."""


class Moment(msgspec.Struct, frozen=True):
    """Resource usage at one time, by process name. Generators are summed per role."""

    nodes: dict[str, Usage]
    generators: dict[str, Usage]
    processors: Processors | None
    loops: dict[str, CpuTime]
    """The main thread of each node and each generator."""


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
    overloads: list[NodeProblem]
    """What nodes that fell behind reported at the end."""


class Driver:
    """A cluster to put under load."""

    def __init__(self, runner: Runner, urls: Sequence[str]) -> None:
        self.runner = runner
        self.show = runner.show
        self.urls = list(urls)
        self.cluster: LocalCluster | None = None
        # This runs before the nodes start, so that they do not slow the probe.
        self.speed = measure_speed(runner.directory)
        self.core = "unknown"
        """The core of the latest leader, which at `--urls` may differ from this process's."""
        self.session: aiohttp.ClientSession

    @classmethod
    @contextlib.asynccontextmanager
    async def opened(
        cls, directory: Path, show: Show, *, urls: Sequence[str] = (), **options: Any
    ) -> AsyncIterator[Driver]:
        """Drive the cluster at `urls`; without any, start three nodes with these options."""
        async with Runner(directory, show) as runner:
            driver = cls(runner, urls)
            if urls:
                session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=REQUEST_S))
            else:
                cluster = driver.cluster = await runner.cluster(cluster="bench", **options)
                driver.urls = cluster.urls
                session = cluster.session(REQUEST_S)
                runner.enter_context(client_credentials(cluster))
            driver.session = await runner.enter_async_context(session)
            if options.get("secure"):  # the generators get a replicated key, like an application
                admin = await runner.client(driver.urls)
                created = await admin.create_api_key("bench", ["submit", "work", "read"])
                assert created.key is not None
                # The generators inherit this, and `client_credentials` restores it at the end.
                os.environ["TIMEBALL_API_KEY"] = created.key
            yield driver

    async def view(self) -> ClusterView:
        """The cluster as its leader sees it; raises WaitTimedOut when none serves."""
        async with waiting_for("the cluster to have a leader", VIEW_S):
            while True:
                for url in self.urls:
                    view = await self._view(url)
                    if view is not None and view.serving:
                        self.core = view.core or "unknown"
                        return view
                await asyncio.sleep(LOOK_S)

    async def _view(self, url: str) -> ClusterView | None:
        try:
            async with self.session.get(f"{url}/v1/cluster") as answer:
                body = await answer.read()
                return msgspec.json.decode(body, type=ClusterView) if answer.status == 200 else None
        except aiohttp.ClientError, TimeoutError:
            return None

    async def metrics(self) -> dict[str, Samples]:
        """Return each node's metrics by name. They are empty for a node that does not respond."""
        view = await self.view()
        names = {node.http_url: node.name for node in view.nodes}
        found = await asyncio.gather(*(scrape(self.session, url) for url in self.urls))
        return {names.get(url, url): samples for url, samples in zip(self.urls, found, strict=True)}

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


class Generator(WorkerProcess):
    """One worker or submitter process; see `generators.control` for the protocol."""

    def __init__(self, role: str, number: int, plan: Plan, directory: Path) -> None:
        super().__init__(f"{role}-{number}", directory)
        self.role = role
        self._record = directory / f"{self.name}.record"
        self._generate = _GENERATORS["fleet" if plan.fleet else plan.client][role]
        self._arguments = (msgspec.json.encode(plan).decode(), str(number), str(self._record))
        self._ready = asyncio.Event()
        self._is_done = False
        self.progress = 0
        """Executions acknowledged or completed, as last reported."""
        self.sent = False
        """Whether a submitter's last create has a response."""

    async def prepare(self) -> None:
        """Start it and wait until it is ready; raises WorkloadFailed."""
        process = await self.start(control.serve, self._generate, *self._arguments, piped=True)
        assert process.stdin is not None
        assert process.stdout is not None
        self._commands = process.stdin
        # `_read` also sets `_ready` if the process ends, so `check` must follow the wait.
        self._reading = asyncio.create_task(self._read(process.stdout))
        await in_time(f"the load generator {self.name} to start", self._ready.wait(), READY_S)
        self.check()

    def go(self, start_ms: int) -> None:
        """Start the load. The first execution is due at `start_ms`."""
        self._commands.write(b"go %d\n" % start_ms)

    async def stop(self) -> Any:
        """Let it finish its requests in flight, and return its record; raises WorkloadFailed."""
        self._commands.write(b"stop\n")
        await self._reading
        self.check()
        # Unpickling is safe: this run's own child has written the file, in a private directory.
        return pickle.loads(self._record.read_bytes())

    def check(self) -> None:
        """Raise WorkloadFailed when it has ended before its record was written."""
        if self._reading.done() and not self._is_done:
            end = self.log.read_text("utf-8", "replace")[-2_000:]
            raise WorkloadFailed(f"{self.name} ended: {end.strip() or 'its log is empty'}")

    async def _read(self, output: asyncio.StreamReader) -> None:
        async for line in output:
            match line.decode().split():
                case ["ready"]:
                    self._ready.set()
                case ["progress", count]:
                    self.progress = int(count)
                case ["sent"]:
                    self.sent = True
                case ["done"]:
                    self._is_done = True
                    break
        self._ready.set()


class LoadRun:
    """One run of a plan."""

    def __init__(self, driver: Driver, plan: Plan) -> None:
        self._driver = driver
        self._plan = plan
        directory = Path(tempfile.mkdtemp(prefix="run-", dir=driver.runner.directory))
        self._workers = [Generator("worker", n, plan, directory) for n in range(plan.workers)]
        self._submitters = [
            Generator("submitter", n, plan, directory) for n in range(plan.submitters)
        ]
        self._generators = self._workers + self._submitters
        self._kills: list[Kill] = []

    async def observe(
        self,
        lead_ms: int,
        window_s: tuple[float, float],
        *,
        hold_workers_ms: int = 0,
        kill_leader_every_s: float = 0.0,
        snapshots: bool = False,
    ) -> Observed:
        """Run the plan. The first execution is due `lead_ms` after the start.

        `window_s` is the measured period, from the first due time. `hold_workers_ms` starts the
        workers that long after it. With `snapshots`, each node takes one during the window. Raises
        WorkloadFailed.
        """
        driver = self._driver
        plan = self._plan
        if kill_leader_every_s and driver.cluster is None:
            raise WorkloadFailed("cannot kill nodes of an external cluster; omit --urls")
        driver.show("Starting the load generators")
        # The stops are registered first, so that a failed start leaves no other process behind.
        for generator in self._generators:
            driver.runner.push_async_callback(generator.end)
        await asyncio.gather(*(generator.prepare() for generator in self._generators))
        start_ms = wall_ms() + lead_ms
        first, last = (start_ms + int(seconds * 1000) for seconds in window_s)
        for generator in self._submitters:
            generator.go(start_ms)
        go_ms = await self._begin_work(start_ms, hold_workers_ms)
        await self._until(first - SCRAPE_AHEAD_S * 1000, start_ms, last)
        # An overloaded cluster responds late, which must not shift the window.
        killing = self._kill_leaders(kill_leader_every_s, first, last)
        async with running(self._read_cluster(), killing) as tasks:
            if snapshots:
                tasks.append(asyncio.create_task(self._take_snapshots(tasks[0], first, last)))
            await self._until(first, start_ms, last)
            began = self._moment()
            await self._until(last, start_ms, last)
            ended = self._moment()
            (before, metrics_before), *_ = await asyncio.gather(*tasks)
        await asyncio.sleep(SCRAPE_AHEAD_S)
        metrics_after = await driver.metrics()
        await self._drained()
        after = await driver.view()
        records = await asyncio.gather(*(generator.stop() for generator in self._generators))
        workers = records[: plan.workers]
        submitters = records[plan.workers :]
        driver.show("Counting")
        return Observed(
            plan=plan,
            start_ms=start_ms,
            window_ms=(first, last),
            go_ms=go_ms,
            # A node's metrics count as the leader's only if it has led throughout.
            leader=before.node if before.term == after.term else None,
            began=began,
            ended=ended,
            metrics_before=metrics_before,
            metrics_after=metrics_after,
            merged=Merged(plan, start_ms, workers, submitters),
            workers=workers,
            submitters=submitters,
            kills=self._kills,
            terms=after.term - before.term,
            overloads=[problem for problem in after.problems if problem.kind == "overload"],
        )

    async def _read_cluster(self) -> tuple[ClusterView, dict[str, Samples]]:
        return await self._driver.view(), await self._driver.metrics()

    async def _begin_work(self, start_ms: int, hold_workers_ms: int) -> int:
        """Start the workers once any preloading is complete."""
        if self._plan.mode == "preloaded":
            await self._preloaded(start_ms)
        if hold_workers_ms:
            await _sleep_until(start_ms + hold_workers_ms)
        go_ms = wall_ms()  # first, or the workers might finish before it
        for generator in self._workers:
            generator.go(start_ms)
        return go_ms

    async def _preloaded(self, start_ms: int) -> None:
        """Wait until everything is submitted; raises WorkloadFailed when that took too long."""
        while not all(submitter.sent for submitter in self._submitters):
            self._check()
            done = sum(submitter.progress for submitter in self._submitters)
            self._driver.show(f"Submitting ({done:,})", done / self._plan.total)
            await asyncio.sleep(LOOK_S)
        # The workers start only now, so the rest of the preloading would be measured as lag.
        if self._workers and wall_ms() > start_ms:
            raise WorkloadFailed(
                "the first execution became due before all were submitted; preloading was too slow"
            )

    async def _until(self, instant_ms: float, start_ms: int, end_ms: int) -> None:
        while (left_ms := instant_ms - time.time_ns() / 1e6) > 0:
            self._check()
            gone = (wall_ms() - start_ms) / max(1, end_ms - start_ms)
            done = sum(worker.progress for worker in self._workers)
            self._driver.show(f"Running ({done:,} done)", min(1.0, max(0.0, gone)))
            await asyncio.sleep(min(left_ms / 1000, 0.2))

    async def _drained(self) -> None:
        """Wait until all acknowledged jobs are completed, or progress stops."""
        # A job whose delivery was lost comes again only when its lease has expired.
        quiet_s = self._plan.lease_ms / 1000 + QUIET_MARGIN_S
        moved_at = time.monotonic()
        seen = (-1, -1)
        while time.monotonic() - moved_at < quiet_s:
            self._check()
            created = sum(submitter.progress for submitter in self._submitters)
            settled = sum(worker.progress for worker in self._workers)
            if all(s.sent for s in self._submitters) and (settled >= created or not self._workers):
                return
            if (created, settled) != seen:
                moved_at = time.monotonic()
                seen = (created, settled)
            self._driver.show(f"Draining ({created - settled:,} to go)", settled / max(1, created))
            await asyncio.sleep(LOOK_S)

    async def _kill_leaders(self, every_s: float, begin_ms: int, end_ms: int) -> None:
        """Kill and restart the current leader repeatedly until the window ends."""
        cluster = self._driver.cluster
        if not every_s:
            return
        assert cluster is not None
        following_ms = begin_ms + every_s * 1000
        while max(following_ms, wall_ms()) < end_ms:
            await _sleep_until(following_ms)
            leader = await cluster.leader()
            # The CPU time of a process can be read only while it lives.
            usage = self._driver.usage().get(leader)
            at_us = time.time_ns() // 1000
            await cluster.kill(leader)
            restart_s = await timed_restart(cluster, leader)
            self._kills.append(Kill(leader, at_us, restart_s, usage.cpu_s if usage else 0.0))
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
            while not await begin_snapshot(self._driver.session, url):
                if wall_ms() + SNAPSHOT_PAUSE_S * 1000 > until_ms:
                    break
                await asyncio.sleep(SNAPSHOT_PAUSE_S)

    def _check(self) -> None:
        for generator in self._generators:
            generator.check()

    def _moment(self) -> Moment:
        own = read_usage(os.getpid())
        generators: dict[str, Usage] = {} if own is None else {"driver": own}
        nodes = self._driver.usage()
        cluster = self._driver.cluster
        loops = {}
        if cluster is not None:
            loops = {f"node {x}": read_cpu_time(cluster.pid(x), nodes[x].cpu_s) for x in nodes}
        for generator in self._generators:
            usage = read_usage(generator.pid)
            if usage is not None:
                loops[generator.name] = read_cpu_time(generator.pid, usage.cpu_s)
                so_far = generators.get(generator.role, Usage(0.0, 0.0))
                generators[generator.role] = Usage(
                    so_far.cpu_s + usage.cpu_s, so_far.rss_mb + usage.rss_mb
                )
        return Moment(nodes, generators, read_processors(), loops)


async def timed_restart(cluster: LocalCluster, *names: str) -> float:
    """Start nodes that have ended. Return the seconds until all are ready and one serves."""
    began = time.monotonic()
    await cluster.restart(*names, timeout_s=RESTART_S)
    return round(time.monotonic() - began, 3)


async def _sleep_until(instant_ms: float) -> None:
    """Sleep until the wall clock reaches a time."""
    while (left_ms := instant_ms - time.time_ns() / 1e6) > 0:  # noqa: ASYNC110
        await asyncio.sleep(left_ms / 1000)
