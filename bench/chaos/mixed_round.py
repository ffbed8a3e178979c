"""The round that `timeball bench chaos` runs: every feature at once, under every kind of fault."""

import asyncio
import random
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from timeball.bench.chaos import feature_worker, load
from timeball.bench.chaos.audit import Expected, check_outcomes, compare_scans, scan_node
from timeball.bench.chaos.checkers import RULES
from timeball.bench.chaos.features import QUEUES, Features, retrying_client
from timeball.bench.chaos.haproxy import HaProxy
from timeball.bench.chaos.nemesis import Nemesis
from timeball.bench.chaos.plan import Fault
from timeball.bench.chaos.pressure import Pressure
from timeball.bench.chaos.round import AGREE_S, IDLE_S, RECORDED_QUEUE, Part, Round
from timeball.bench.durable.shop import read_events
from timeball.bench.harness.polling import Nodes
from timeball.bench.harness.probes import memory_cap, scrape
from timeball.bench.verify.checkers import Finding, check
from timeball.bench.verify.history import wall_clock_us
from timeball.bench.verify.repeats import check_repeats
from timeball.bench.verify.run import Run
from timeball.client.messages import FoundExecution
from timeball.cluster.dev.timeouts import WaitTimedOut

LIMITS = {"keep_finished": 200, "keep_dead": 2}
"""Memory keeps little, so that most reads and searches need the archive."""
# The audit expects every execution, so the archive must never reach its size limit.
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
    haproxy: Path | None = None
    """The program, if the clients are behind HAProxy."""

    @property
    def presses(self) -> bool:
        """Whether the load presses on the nodes' memory."""
        return bool(self.memory_mib or self.slow_readers)


class MixedRound(Round):
    """Submitters, workers, zombies, sidecars, readers and every feature, under single faults."""

    def __init__(
        self,
        keep: Path | None,
        rng: random.Random,
        mix: Mix,
        faults: Iterator[Fault],
        seconds: float,
    ) -> None:
        """The next round continues `faults`."""
        super().__init__(keep, limits=LIMITS, archive=ARCHIVE, auth=True, secure=mix.tls)
        self._rng = rng
        self._mix = mix
        self._faults = faults
        self._seconds = seconds
        self._began_ms = wall_clock_us() // 1000
        self._expected = Expected()
        if mix.memory_mib:
            self._cluster.launcher = memory_cap(mix.memory_mib)
        if mix.haproxy is not None:
            self._cluster.haproxy = HaProxy(mix.haproxy, self._directory)
        if mix.presses:
            fills = mix.memory_mib is not None
            self.pressure = Pressure(self._cluster, self._expected.hoarded, fills, mix.slow_readers)
        if not mix.has_faults:
            self._cluster.bypass_proxies()
            self.lease_ms = 10_000

    async def start_load(self, stop: asyncio.Event) -> list[Part]:
        """Set up the features and their workers, and return all parts of the load."""
        runner = self._runner
        urls = self._cluster.client_urls
        by_name = self._cluster.client_urls_by_name
        # Only a silent node needs a short timeout. On a busy machine it makes clients reconnect
        # until TLS handshakes take all the time.
        answer_ms = 1_000 if self._mix.has_faults else 5_000
        client = await runner.enter_async_context(retrying_client(urls))
        nodes = {
            name: await runner.client([by_name[name]], timeout_ms=answer_ms) for name in by_name
        }
        self._features = Features(client, urls, nodes, runner.directory, expected=self._expected)
        await self._features.start()
        self._feature_workers = runner.workers(
            feature_worker.work, urls, self.lease_ms, "feature-worker"
        )
        for _ in range(2):  # so that one can take over the outbox
            await self._feature_workers.add()
        await self._features.relayed(load.START_S)
        parts = []
        if self.pressure is not None:
            # This is no part of the load, because the peaks are also followed while the work
            # drains.
            runner.callback(asyncio.create_task(self.pressure.measure()).cancel)
            parts += await self.pressure.parts(client, stop)
        for workers in (self._workers, self._feature_workers):
            parts.append(load.disrupt_workers(workers, self._child(), stop))
        if self._cluster.haproxy is not None:
            parts.append(self._cluster.haproxy.reload_until(stop))
        if self._mix.has_faults:
            parts += await self._sidecars(stop) + await self._repeaters(stop)
        return parts + self._features.parts(stop) + await self._recorded_parts(answer_ms, stop)

    async def _repeaters(self, stop: asyncio.Event) -> list[Part]:
        client = self._runner.recording_client
        urls = self._cluster.client_urls
        parts = []
        for name, url in self._cluster.client_urls_by_name.items():
            own = await client([url], timeout_ms=load.SIDECAR_TIMEOUT_MS)
            others = await client([one for one in urls if one != url], timeout_ms=load.TIMEOUT_MS)
            parts.append(load.repeater(own, others, f"repeater-{name}", stop))
        return parts

    async def _recorded_parts(self, answer_ms: int, stop: asyncio.Event) -> list[Part]:
        runner = self._runner
        urls = self._cluster.client_urls
        remembered: deque[str] = deque(maxlen=load.REMEMBERED)
        parts = []
        for place in range(load.SUBMITTERS):
            client = await runner.recording_client(
                # Each submitter prefers another node, so that followers forward creates too.
                urls[place % 3 :] + urls[: place % 3],
                timeout_ms=max(load.TIMEOUT_MS, answer_ms),
                attempt_timeout_ms=answer_ms,
                name=f"client-{place}",
            )
            rate = self._mix.rate / load.SUBMITTERS
            parts.append(load.Submitter(client, self._child(), rate, remembered).run(stop))
        for place in range(load.ZOMBIES):
            client = await runner.recording_client(urls, timeout_ms=load.TIMEOUT_MS)
            parts.append(load.zombie(client, f"zombie-{place}", self._child(), stop))
        session = await runner.enter_async_context(self._cluster.session(answer_ms / 1_000))
        by_name = self._cluster.client_urls_by_name
        return parts + [
            load.read_statuses(
                session=session,
                urls=by_name,
                recorder=runner.recorder,
                rng=self._child(),
                remembered=remembered,
                stop=stop,
            )
            for _ in range(load.READERS)
        ]

    async def inject_faults(self, nemesis: Nemesis) -> None:
        """Inject one fault after another. Raises `NotRecovered`."""
        await nemesis.run_faults(self._faults, asyncio.get_running_loop().time() + self._seconds)

    async def settle(self, nodes: Nodes) -> None:
        """Wait until the outbox is empty and all work has ended."""
        limit_s = FULL_IDLE_S if self._mix.memory_mib else IDLE_S
        await self._features.relayed(limit_s)
        await nodes.idle(limit_s)

    async def audit(self, nodes: Nodes) -> None:
        """Check each node's history and derived views, and the outcome of every feature."""
        names = self._cluster.names
        # A late notification would be a new job, and the nodes' scans would then differ.
        unreported = await self._features.end_notifications()
        with suppress(WaitTimedOut):  # the rule `drained` has reported it
            await nodes.idle(AGREE_S)
        await asyncio.gather(self._workers.end(), self._feature_workers.end())
        scans = await asyncio.gather(*map(self._audit_node, names))
        compare_scans(dict(zip(names, scans, strict=True)), self._expected)
        events = read_events(self._runner.directory)
        # One scan is enough, because `compare_scans` reports any node that differs.
        check_outcomes(scans[0], events, unreported, self._expected)

    async def _audit_node(self, name: str) -> list[FoundExecution]:
        url = self._cluster.url(name)
        derived = self._expected.finding("derived")
        async with retrying_client([url]) as node, self._cluster.session() as session:
            queues = (RECORDED_QUEUE, *QUEUES)
            scan = await scan_node(name, node, queues, self._expected, since_ms=self._began_ms)
            failures = (await scrape(session, url)).get(DERIVED_FAILURES)
        derived.examined += 1
        # None is a violation too: `scrape` returns nothing if the node does not respond.
        if failures != 0:
            derived.violated(name, f"{DERIVED_FAILURES} is {failures}")
        return scan

    def judge(self, run: Run) -> dict[str, Finding]:
        """Check the general invariants and those for runs with faults, and add the audit."""
        general = check(run) | {"repeats": check_repeats(run.events)}
        return general | RULES.check(run) | dict(sorted(self._expected.findings.items()))

    def _child(self) -> random.Random:
        # Each part has its own generator, so its choices do not depend on how the parts interleave.
        return random.Random(self._rng.random())
