"""The trial that `timeball bench chaos` runs: every feature at once, under every kind of fault."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Coroutine, Iterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from timeball.bench.chaos import load
from timeball.bench.chaos.audit import check_outcomes, compare_scans, scan_node
from timeball.bench.chaos.checkers import check_nodes
from timeball.bench.chaos.features import QUEUES, Features, patient_client
from timeball.bench.chaos.nemesis import Nemesis
from timeball.bench.chaos.plan import Fault
from timeball.bench.chaos.pressure import Pressure
from timeball.bench.chaos.proxied_cluster import ProxiedCluster
from timeball.bench.chaos.round import AGREE_S, IDLE_S, RECORDED_QUEUE, RoundResult
from timeball.bench.durable.shop import read_events
from timeball.bench.harness.polling import Nodes
from timeball.bench.harness.probes import memory_cap, scrape
from timeball.bench.harness.recording_client import RecordingClient
from timeball.bench.verify.checkers import Finding, check
from timeball.bench.verify.history import Recorder
from timeball.bench.verify.run import Run
from timeball.client import Client
from timeball.client.messages import FoundExecution
from timeball.cluster.dev.time_limits import WaitTimedOut

LIMITS = {"keep_finished": 200, "keep_dead": 2}
"""Memory keeps little, so that most reads and searches need the archive."""
ARCHIVE = {"max_bytes": 2**40}
FULL_IDLE_S = 300.0
"""How long the last executions may take if they fill the memory."""
DERIVED_FAILURES = "timeball_derived_view_failures_total"


class Mix(NamedTuple):
    """The options of a run."""

    rate: float
    """One-shot jobs per second."""
    memory_mib: int | None = None
    """Each node's memory. With it, one queue fills the budget."""
    slow_readers: int = 0
    tls: bool = False
    has_faults: bool = True
    """Only faults need proxies and short timeouts. Both add much load to a busy machine."""

    @property
    def presses(self) -> bool:
        """Whether the load presses on the nodes' memory."""
        return bool(self.memory_mib or self.slow_readers)


class MixedLoad:
    """Submitters, workers subject to faults, zombies, sidecars, readers, and every feature."""

    def __init__(
        self,
        cluster: ProxiedCluster,
        directory: Path,
        recorder: Recorder,
        rng: random.Random,
        mix: Mix,
    ) -> None:
        self._cluster = cluster
        self._urls = urls = cluster.client_urls
        self._by_name = dict(zip(cluster.names, urls, strict=True))
        self._recorder = recorder
        self._rng = rng
        self._mix = mix
        self._began_ms = recorder.clock_us() // 1000
        self._answer_ms = 1_000 if mix.has_faults else 5_000
        lease_ms = load.LEASE_MS if mix.has_faults else 10_000
        self.workers = load.WorkerPool(urls, directory, recorder, self._child(), lease_ms)
        self._feature_workers = load.FeatureWorkerPool(
            urls, directory, recorder, self._child(), lease_ms
        )
        self._client = patient_client(urls)
        self._nodes = {
            name: Client(url, timeout_ms=self._answer_ms) for name, url in self._by_name.items()
        }
        self._features = Features(self._client, urls, self._nodes, directory)
        self.expected = self._features.expected
        fills = mix.memory_mib is not None
        self.pressure = Pressure(cluster, self.expected.hoarded, fills, mix.slow_readers)

    async def start(self, stack: AsyncExitStack) -> None:
        """Set up the features and start the worker processes; raises WaitTimedOut."""
        for client in (self._client, *self._nodes.values()):
            await stack.enter_async_context(client)
        await self._features.start()
        stack.push_async_callback(self._feature_workers.end)
        await self._feature_workers.start()
        await self.workers.start()
        await self._features.relayed(load.START_S)
        if self._mix.presses:
            stack.callback(asyncio.create_task(self.pressure.measure()).cancel)

    async def parts(
        self, stop: asyncio.Event, stack: AsyncExitStack
    ) -> list[Coroutine[Any, Any, None]]:
        """Return all parts of the load, each to run as a task until `stop`."""
        urls, recorder = self._urls, self._recorder
        remembered: deque[str] = deque(maxlen=load.REMEMBERED)
        parts = await self.pressure.parts(self._client, stop)
        parts += [self.workers.inject_faults(stop), self._feature_workers.inject_faults(stop)]
        parts += self._features.parts(stop)
        for place in range(load.SUBMITTERS):
            client = RecordingClient(
                urls[place % 3 :] + urls[: place % 3],
                recorder,
                timeout_ms=max(load.TIMEOUT_MS, self._answer_ms),
                attempt_timeout_ms=self._answer_ms,
                name=f"{recorder.source}-{place}",
            )
            await stack.enter_async_context(client)
            rate = self._mix.rate / load.SUBMITTERS
            parts.append(load.Submitter(client, self._child(), rate, remembered).run(stop))
        for place in range(load.ZOMBIES):
            client = RecordingClient(urls, recorder, timeout_ms=load.TIMEOUT_MS)
            await stack.enter_async_context(client)
            parts.append(load.zombie(client, f"zombie-{place}", self._child(), stop))
        if self._mix.has_faults:
            parts += await load.sidecars(self._by_name, recorder, stop, stack)
        session = await stack.enter_async_context(self._cluster.session(self._answer_ms / 1_000))
        return parts + [
            load.read_statuses(session, self._by_name, recorder, self._child(), remembered, stop)
            for _ in range(load.READERS)
        ]

    async def settle(self, nodes: Nodes) -> None:
        """Wait until the outbox is empty and all work has ended."""
        limit_s = FULL_IDLE_S if self._mix.memory_mib else IDLE_S
        await self._features.relayed(limit_s)
        await nodes.idle(limit_s)

    async def audit(self, nodes: Nodes) -> None:
        """Check each node's history and derived views, and the outcome of every feature."""
        names = self._cluster.names
        unreported = await self._features.end_notifications()
        with suppress(WaitTimedOut):  # the rule `drained` has reported it
            await nodes.idle(AGREE_S)
        await asyncio.gather(self.workers.end(), self._feature_workers.end())
        scans = await asyncio.gather(*map(self._audit_node, names))
        compare_scans(dict(zip(names, scans, strict=True)), self.expected)
        events = read_events(self._feature_workers.histories)
        check_outcomes(scans[0], events, unreported, self.expected)

    async def _audit_node(self, name: str) -> list[FoundExecution]:
        url, derived = self._cluster.url(name), self.expected.case("derived")
        async with patient_client([url]) as node, self._cluster.session() as session:
            queues = (RECORDED_QUEUE, *QUEUES)
            scan = await scan_node(name, node, queues, self.expected, self._began_ms)
            failures = (await scrape(session, url)).get(DERIVED_FAILURES)
        derived.examined += 1
        if failures != 0:
            derived.violated(name, f"{DERIVED_FAILURES} is {failures}")
        return scan

    def _child(self) -> random.Random:
        return random.Random(self._rng.random())


class MixedTrial:
    """Injects faults one at a time under a mixed load."""

    def __init__(
        self, rng: random.Random, mix: Mix, faults: Iterator[Fault], seconds: float
    ) -> None:
        """The next trial continues `faults`."""
        self._rng = rng
        self._mix = mix
        self._faults = faults
        self._seconds = seconds

    def cluster(self, directory: Path) -> ProxiedCluster:
        """Configure nodes with API keys."""
        cluster = ProxiedCluster.in_directory(
            directory,
            cluster="chaos",
            limits=LIMITS,
            archive=ARCHIVE,
            auth=True,
            secure=self._mix.tls,
        )
        if self._mix.memory_mib:
            cluster.launcher = memory_cap(self._mix.memory_mib)
        if not self._mix.has_faults:
            cluster.bypass_proxies()
        return cluster

    def load(self, cluster: ProxiedCluster, directory: Path, recorder: Recorder) -> MixedLoad:
        """Build the mixed load from the trial's seed."""
        self._load = MixedLoad(cluster, directory, recorder, self._rng, self._mix)
        return self._load

    async def inject_faults(self, nemesis: Nemesis) -> None:
        """Inject one fault after another. Raises `NotRecovered`."""
        await nemesis.run_faults(self._faults, asyncio.get_running_loop().time() + self._seconds)

    def judge(self, run: Run) -> dict[str, Finding]:
        """Check the general invariants and those for runs with faults, and add the audit."""
        return check(run) | check_nodes(run) | self._load.expected.findings()

    def with_memory(self, result: RoundResult, run: Run) -> RoundResult:
        """Add the figures and the rule of the pressure, also to a round that ended early."""
        findings = result.findings | {"pressure": self._load.pressure.judge(run)}
        return msgspec.structs.replace(result, findings=findings, memory=self._load.pressure.report)
