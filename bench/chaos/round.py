"""Runs one chaos round: start a cluster, apply load and faults, let it settle, and check it.

A subclass of `Round` defines the load, the faults and the rules to check.
"""

import asyncio
import shutil
import tempfile
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from timeball.bench.chaos import load
from timeball.bench.chaos.audit import READERS
from timeball.bench.chaos.checkers import RULES, Gap, gaps
from timeball.bench.chaos.nemesis import Nemesis, NotRecovered
from timeball.bench.chaos.pressure import MemoryReport, Pressure
from timeball.bench.chaos.proxied_cluster import ProxiedCluster
from timeball.bench.harness import worker_main
from timeball.bench.harness.console import Show
from timeball.bench.harness.polling import PAGE_SIZE, Nodes, Watch, client_credentials, running
from timeball.bench.harness.runner import Runner
from timeball.bench.verify.checkers import Finding, Violation
from timeball.bench.verify.history import FinalState, NodeLoggedError, history_files, read_history
from timeball.bench.verify.run import Run
from timeball.client import Client, NotFound, TimeballError
from timeball.cluster.dev.timeouts import WaitTimedOut, in_time

IDLE_S = 60.0
"""How long the last executions may take after all faults are healed, unless memory is full."""
AGREE_S = 30.0
HEALED_ANSWER_MS = 10_000
"""Without faults no node is silent, but it may be busy, and the digest of a full one takes time."""
END_S = 90.0
"""How long the load may take to end after the last fault."""
RECORDED_QUEUE = "default"

Part = Coroutine[Any, Any, None]
"""One activity of the load, to run as a task."""


class RoundResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one round."""

    directory: Path
    seconds: float
    findings: dict[str, Finding]
    gaps: list[Gap]
    counts: Counter[str]
    """Events of the history, by kind, and the final executions."""
    drain_s: float | None = None
    """From the end of the load to the end of all work; None if it did not end."""
    memory: MemoryReport | None = None

    @property
    def violations(self) -> list[Violation]:
        return [v for finding in self.findings.values() for v in finding.violations]


class Round(ABC):
    """Runs once. Its files are kept in `keep`, or else only if a guarantee was violated."""

    run: Run
    """The recorded run, available after the round for further measurements."""
    pressure: Pressure | None = None
    lease_ms = load.LEASE_MS

    def __init__(self, keep: Path | None, **options: Any) -> None:
        """See `write_config` for the options."""
        self._keep = keep
        self._directory = keep or Path(tempfile.mkdtemp(prefix="timeball-chaos-"))
        self._cluster = ProxiedCluster.in_directory(self._directory, cluster="chaos", **options)
        self._drained = Finding("drained")
        self._drain_s: float | None = None

    @abstractmethod
    async def start_load(self, stop: asyncio.Event) -> list[Part]:
        """Start the clients, and return what runs until `stop`. Raises `WaitTimedOut`."""

    @abstractmethod
    async def inject_faults(self, nemesis: Nemesis) -> None:
        """Inject faults for the duration of the round. Raises `NotRecovered`."""

    async def settle(self, nodes: Nodes) -> None:
        """Wait until all work has ended. Raises `WaitTimedOut`."""
        await nodes.idle(IDLE_S)

    async def audit(self, nodes: Nodes) -> None:  # noqa: B027 — a round need not have any
        """Make the checks that need the running cluster."""

    @abstractmethod
    def judge(self, run: Run) -> dict[str, Finding]:
        """Check the history and the final state, and return the findings by rule."""

    async def execute(self, show: Show) -> RoundResult:
        """Run the round. No process outlives it; start-up errors propagate."""
        runner = self._runner = Runner(self._directory, show)
        cluster = self._cluster
        began = time.monotonic()
        stuck: str | None = None
        final = FinalState(asked_us=0, jobs=[], executions=[], nodes=[], expected_nodes=3)
        async with runner:
            await runner.enter_async_context(cluster)
            runner.enter_context(client_credentials(cluster))
            # The nemesis must give up quickly on a silent node, so it gets the short default
            # timeout.
            nemesis = Nemesis(cluster, await runner.nodes(cluster), runner.recorder, runner.show)
            nodes = await runner.nodes(cluster, HEALED_ANSWER_MS)
            # This client reads the final state directly. Those of the load go through the proxies.
            client = await runner.recording_client(cluster.urls)
            self._workers = runner.workers(worker_main.work, cluster.client_urls, self.lease_ms)
            try:
                started = [await self._workers.add() for _ in range(load.WORKERS)]
                await Watch(runner.directory, load.START_S).ready(*started)
                await self._run_load(nemesis)
                await self._drain(nodes)
                await nemesis.check_nodes()
                await self.audit(nodes)
                # The nodes' digests are comparable only at one log index, so the claims must end
                # first.
                await self._workers.end()
                final = await _recorded_part(await nodes.final_state(client, AGREE_S), client)
                await nemesis.check_nodes()
            except (NotRecovered, WaitTimedOut, TimeballError) as error:
                stuck = str(error)
        result = self._result(final, stuck, time.monotonic() - began)
        if self._keep is None and not result.violations:
            await asyncio.to_thread(shutil.rmtree, runner.directory)
        return result

    async def _sidecars(self, stop: asyncio.Event) -> list[Part]:
        parts = []
        for name, url in self._cluster.client_urls_by_name.items():
            client = await self._runner.recording_client([url], timeout_ms=load.SIDECAR_TIMEOUT_MS)
            parts.append(load.sidecar(client, f"sidecar-{name}", stop))
        return parts

    async def _run_load(self, nemesis: Nemesis) -> None:
        """Inject faults while the load runs, then stop the load gracefully."""
        stop = asyncio.Event()
        async with running(*await self.start_load(stop), self.inject_faults(nemesis)) as tasks:
            # A load that ends before it is stopped has failed, so end the round.
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            stop.set()
            injecting = tasks[-1]
            if injecting.done():
                # `NotRecovered` must end the round now: the load cannot finish on a broken cluster.
                injecting.result()
            await in_time("the last requests of the load", asyncio.gather(*tasks), END_S)

    async def _drain(self, nodes: Nodes) -> None:
        self._runner.show("waiting for the last executions")
        began = time.monotonic()
        self._drained.examined += 1
        try:
            await self.settle(nodes)
            self._drain_s = round(time.monotonic() - began, 1)
        # The round goes on, so that the other rules can show what became of the work.
        except WaitTimedOut as error:
            queues = (await nodes.leader()).queues
            left = {one.name: count for one in queues if (count := one.scheduled + one.leased)}
            self._drained.violated("run", f"{error}; unfinished by queue: {left}")

    def _result(self, final: FinalState, stuck: str | None, took_s: float) -> RoundResult:
        self._runner.show("checking the recorded history")
        events = read_history(history_files(self._runner.directory))
        events += [
            NodeLoggedError(source="client", node=name, line=line)
            for name in self._cluster.names
            for line in self._runner.logged_errors(name)
        ]
        run = self.run = Run(events, final)
        if stuck is None:
            findings = self.judge(run)
        else:  # the final state is unknown, so check only the recorded history
            findings = RULES.check(run)
            findings["overcome"].violations.insert(0, Violation("overcome", "run", stuck))
        findings["drained"] = self._drained
        if self.pressure is not None:
            findings["pressure"] = self.pressure.judge(run)
        counts = Counter(type(event).__name__ for event in events)
        counts["executions"] = len(final.executions)
        return RoundResult(
            directory=self._runner.directory,
            seconds=round(took_s, 1),
            findings=findings,
            gaps=gaps(run),
            counts=counts,
            drain_s=self._drain_s,
            memory=self.pressure.report if self.pressure else None,
        )


async def _recorded_part(final: FinalState, client: Client) -> FinalState:
    """Keep only the queue whose clients record what they see, and add its archived records."""
    # The checkers would report the jobs of other queues as created by no client.
    jobs = {job.job_id: job for job in final.jobs if job.queue == RECORDED_QUEUE}
    executions = [one for one in final.executions if one.queue == RECORDED_QUEUE]
    listed = {one.execution_id for one in executions}
    # The listings have only what memory still keeps, which is little in a mixed round.
    found = client.search_executions(queue=RECORDED_QUEUE, page_size=PAGE_SIZE)
    executions += [one async for one in found if one.execution_id not in listed]
    # The readers share this iterator, so each job is read once.
    archived = iter({one.job_id for one in executions} - jobs.keys())

    async def read() -> None:
        for job_id in archived:
            with suppress(NotFound):  # the rule `lost` reports it
                jobs[job_id] = await client.job(job_id)

    await asyncio.gather(*(read() for _ in range(READERS)))
    return msgspec.structs.replace(final, jobs=list(jobs.values()), executions=executions)
