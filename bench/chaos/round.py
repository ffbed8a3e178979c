"""Runs one chaos round: start a cluster, apply load and faults, let it settle, and check it.

The round's `Trial` defines the load, the faults and the rules to check.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Protocol

import msgspec

from timeball.bench.chaos.audit import READERS
from timeball.bench.chaos.checkers import check_nodes
from timeball.bench.chaos.gaps import Gap, gaps
from timeball.bench.chaos.load import WorkerPool
from timeball.bench.chaos.nemesis import Nemesis, NotRecovered
from timeball.bench.chaos.pressure import MemoryReport
from timeball.bench.chaos.proxied_cluster import ProxiedCluster
from timeball.bench.harness.polling import (
    PAGE_SIZE,
    Nodes,
    client_credentials,
    node_observer,
    read_final_state,
)
from timeball.bench.harness.recording_client import RecordingClient
from timeball.bench.verify.checkers import Case, Finding, Violation
from timeball.bench.verify.history import (
    FinalState,
    NodeLoggedError,
    Recorder,
    read_history,
    wall_clock_us,
)
from timeball.bench.verify.run import Run
from timeball.client import Client, NotFound, TimeballError
from timeball.cluster.dev.time_limits import WaitTimedOut, in_time

IDLE_S = 60.0
"""How long the last executions may take after all faults are healed, unless memory is full."""
AGREE_S = 30.0
HEALED_ANSWER_MS = 10_000
"""Without faults no node is silent, but it may be busy, and the digest of a full one takes time."""
END_S = 90.0
"""How long the load may take to end after the last fault."""
CLIENT = "client"
RECORDED_QUEUE = "default"
LOGGED_ERRORS = (" ERROR ", " CRITICAL ", "Traceback")


class RoundResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one round."""

    number: int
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
        """The violations of all rules."""
        return [v for finding in self.findings.values() for v in finding.violations]


class Load(Protocol):
    """The clients of a round. Everything they observe is recorded."""

    workers: WorkerPool

    async def start(self, stack: AsyncExitStack) -> None:
        """Start all clients, and leave their end to `stack`. Raises `WaitTimedOut`."""

    async def parts(
        self, stop: asyncio.Event, stack: AsyncExitStack
    ) -> list[Coroutine[Any, Any, None]]:
        """Return the coroutines to run until `stop`. `stack` closes their resources."""

    async def settle(self, nodes: Nodes) -> None:
        """Wait until all work has ended. Raises `WaitTimedOut`."""

    async def audit(self, nodes: Nodes) -> None:
        """Make the checks that need the running cluster."""


class Trial(Protocol):
    """Defines a round: its load, its faults and its rules."""

    def cluster(self, directory: Path) -> ProxiedCluster:
        """Configure the round's cluster."""

    def load(self, cluster: ProxiedCluster, directory: Path, recorder: Recorder) -> Load:
        """Create the round's clients."""

    async def inject_faults(self, nemesis: Nemesis) -> None:
        """Inject faults for the duration of the round. Raises `NotRecovered`."""

    def judge(self, run: Run) -> dict[str, Finding]:
        """Check the history and the final state, and return the findings by rule."""


class RoundRunner:
    """Runs one round."""

    def __init__(self, directory: Path, trial: Trial, show: Callable[[str], None]) -> None:
        self._directory = directory
        self._trial = trial
        self._show = show
        self._history = directory / f"{CLIENT}.history.jsonl"
        self._drained = Case("drained")
        self._drain_s: float | None = None
        self.run: Run | None = None
        """The recorded run, available after the round for further measurements."""

    async def execute(self, number: int) -> RoundResult:
        """Run the round. No process outlives it; start-up errors propagate."""
        began = wall_clock_us()
        stuck: str | None = None
        final = FinalState(asked_us=0, jobs=[], executions=[], nodes=[], expected_nodes=3)
        async with AsyncExitStack() as stack:
            recorder = stack.enter_context(Recorder(self._history, CLIENT))
            cluster = await stack.enter_async_context(self._trial.cluster(self._directory))
            stack.enter_context(client_credentials(cluster))
            urls = {name: cluster.url(name) for name in cluster.names}
            quick = await stack.enter_async_context(node_observer(urls, recorder))
            nodes = await stack.enter_async_context(node_observer(urls, recorder, HEALED_ANSWER_MS))
            client = await stack.enter_async_context(RecordingClient(cluster.urls, recorder))
            load = self._trial.load(cluster, self._directory, recorder)
            stack.push_async_callback(load.workers.end)
            nemesis = Nemesis(cluster, quick, recorder, self._show)
            try:
                await load.start(stack)
                await self._inject_faults(nemesis, load)
                await self._settle(load, nodes)
                await nemesis.check_nodes()
                await load.audit(nodes)
                await load.workers.end()
                final = await read_final_state(
                    client, nodes, len(urls), recorder.clock_us(), AGREE_S
                )
                final = await _recorded_part(final, client)
                await nemesis.check_nodes()
            except (NotRecovered, WaitTimedOut, TimeballError) as error:
                stuck = str(error)
        return self._judge(number, load.workers.histories, final, stuck, wall_clock_us() - began)

    async def _inject_faults(self, nemesis: Nemesis, load: Load) -> None:
        """Inject faults while the load runs, then stop the load gracefully."""
        stop = asyncio.Event()
        async with AsyncExitStack() as stack:
            tasks = [asyncio.create_task(part) for part in await load.parts(stop, stack)]
            try:
                injecting = asyncio.create_task(self._trial.inject_faults(nemesis))
                tasks.append(injecting)
                # A load that ends before it is stopped has failed, so end the round.
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
                stop.set()
                if injecting.done():
                    injecting.result()
                await in_time("the last requests of the load", asyncio.gather(*tasks), END_S)
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    async def _settle(self, load: Load, nodes: Nodes) -> None:
        self._show("waiting for the last executions")
        began = time.monotonic()
        self._drained.examined += 1
        try:
            await load.settle(nodes)
            self._drain_s = round(time.monotonic() - began, 1)
        except WaitTimedOut as error:
            queues = (await nodes.leader()).queues
            left = {one.name: count for one in queues if (count := one.scheduled + one.leased)}
            self._drained.violated("run", f"{error}; unfinished by queue: {left}")

    def _judge(
        self,
        number: int,
        workers: list[Path],
        final: FinalState,
        stuck: str | None,
        took_us: int,
    ) -> RoundResult:
        self._show("checking the recorded history")
        events = read_history([self._history, *workers])
        events += [
            NodeLoggedError(at_us=0, source=CLIENT, node=path.stem, line=line)
            for path in sorted(self._directory.glob("[abc].log"))
            for line in path.read_text("utf-8", "replace").splitlines()
            if any(mark in line for mark in LOGGED_ERRORS)
        ]
        run = self.run = Run(events, final)
        if stuck is None:
            findings = self._trial.judge(run)
        else:  # the final state is unknown, so check only the recorded history
            findings = check_nodes(run)
            not_recovered = Violation("overcome", "run", stuck)
            known = findings["overcome"]
            findings["overcome"] = Finding(
                known.rule, known.examined, [not_recovered, *known.violations]
            )
        counts = Counter(type(event).__name__ for event in events)
        counts["executions"] = len(final.executions)
        return RoundResult(
            number=number,
            directory=self._directory,
            seconds=round(took_us / 1e6, 1),
            findings=findings | {"drained": self._drained.finding()},
            gaps=gaps(run),
            counts=counts,
            drain_s=self._drain_s,
        )


async def _recorded_part(final: FinalState, client: Client) -> FinalState:
    """Keep only the queue whose clients record what they see, and add its archived records."""
    jobs = {job.job_id: job for job in final.jobs if job.queue == RECORDED_QUEUE}
    executions = [one for one in final.executions if one.queue == RECORDED_QUEUE]
    listed = {one.execution_id for one in executions}
    found = client.search_executions(queue=RECORDED_QUEUE, page_size=PAGE_SIZE)
    executions += [one async for one in found if one.execution_id not in listed]
    archived = iter({one.job_id for one in executions} - jobs.keys())

    async def read() -> None:
        for job_id in archived:
            with suppress(NotFound):  # the rule `lost` reports it
                jobs[job_id] = await client.job(job_id)

    await asyncio.gather(*(read() for _ in range(READERS)))
    return msgspec.structs.replace(final, jobs=list(jobs.values()), executions=executions)
