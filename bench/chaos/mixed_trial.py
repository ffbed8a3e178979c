"""The trial that `timeball bench chaos` runs: a mixed workload under every kind of fault."""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import Coroutine, Iterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from timeball.bench.chaos import load
from timeball.bench.chaos.checkers import check_nodes
from timeball.bench.chaos.nemesis import Nemesis
from timeball.bench.chaos.plan import Fault
from timeball.bench.chaos.proxied_cluster import ProxiedCluster
from timeball.bench.harness.recording_client import RecordingClient
from timeball.bench.verify.checkers import Finding, check
from timeball.bench.verify.history import Recorder
from timeball.bench.verify.run import Run


class MixedLoad:
    """Submitters, workers subject to faults, zombies, sidecars and status readers."""

    def __init__(
        self,
        cluster: ProxiedCluster,
        directory: Path,
        recorder: Recorder,
        rng: random.Random,
        rate: float,
    ) -> None:
        self._urls = cluster.client_urls
        self._by_name = dict(zip(cluster.names, self._urls, strict=True))
        self._recorder = recorder
        self._rng = rng
        self._rate = rate
        self.workers = load.WorkerPool(self._urls, directory, recorder, self._child())

    async def start(self) -> None:
        """Start the worker processes; raises WaitTimedOut."""
        await self.workers.start()

    async def parts(
        self, stop: asyncio.Event, stack: AsyncExitStack
    ) -> list[Coroutine[Any, Any, None]]:
        """Return all parts of the load, each to run as a task until `stop`."""
        urls, recorder = self._urls, self._recorder
        remembered: deque[str] = deque(maxlen=load.REMEMBERED)
        parts: list[Coroutine[Any, Any, None]] = [self.workers.inject_faults(stop)]
        for place in range(load.SUBMITTERS):
            client = RecordingClient(
                urls[place % 3 :] + urls[: place % 3],
                recorder,
                timeout_ms=load.TIMEOUT_MS,
                attempt_timeout_ms=1_000,
                name=f"{recorder.source}-{place}",
            )
            await stack.enter_async_context(client)
            rate = self._rate / load.SUBMITTERS
            parts.append(load.Submitter(client, self._child(), rate, remembered).run(stop))
        for place in range(load.ZOMBIES):
            client = RecordingClient(urls, recorder, timeout_ms=load.TIMEOUT_MS)
            await stack.enter_async_context(client)
            parts.append(load.zombie(client, f"zombie-{place}", self._child(), stop))
        parts += await load.sidecars(self._by_name, recorder, stop, stack)
        for _ in range(load.READERS):
            reading = load.read_statuses(self._by_name, recorder, self._child(), remembered, stop)
            parts.append(reading)
        return parts

    def _child(self) -> random.Random:
        return random.Random(self._rng.random())


class MixedTrial:
    """Injects faults one at a time under a mixed load."""

    def __init__(
        self, rng: random.Random, rate: float, faults: Iterator[Fault], seconds: float
    ) -> None:
        """`rate` is in one-shot jobs per second. The next trial continues `faults`."""
        self._rng = rng
        self._rate = rate
        self._faults = faults
        self._seconds = seconds

    def load(self, cluster: ProxiedCluster, directory: Path, recorder: Recorder) -> MixedLoad:
        """Build the mixed load from the trial's seed."""
        return MixedLoad(cluster, directory, recorder, self._rng, self._rate)

    async def inject_faults(self, nemesis: Nemesis) -> None:
        """Inject one fault after another. Raises `NotRecovered`."""
        await nemesis.run_faults(self._faults, asyncio.get_running_loop().time() + self._seconds)

    def judge(self, run: Run) -> dict[str, Finding]:
        """Check the general invariants and those for runs with faults."""
        return check(run) | check_nodes(run)
