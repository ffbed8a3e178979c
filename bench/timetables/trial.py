"""The recurring-jobs trial: many jobs that fire together, workers, and precisely timed faults."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

from timeball.bench.chaos import load
from timeball.bench.chaos.checkers import check_ended, check_logged_errors, check_recovery
from timeball.bench.chaos.feature_worker import RETRY
from timeball.bench.chaos.nemesis import Nemesis
from timeball.bench.chaos.proxied_cluster import ProxiedCluster
from timeball.bench.chaos.round import IDLE_S
from timeball.bench.harness import workload
from timeball.bench.harness.polling import Nodes
from timeball.bench.harness.recording_client import RecordingClient
from timeball.bench.timetables.checkers import check_occurrences
from timeball.bench.timetables.fault_plan import plan_faults
from timeball.bench.timetables.reference import fire_times, timetables
from timeball.bench.verify.checkers import Finding, check
from timeball.bench.verify.history import Recorder, wall_clock_us
from timeball.bench.verify.run import Run

CREATED_WITHIN_MS = 5_000
"""A timetable whose only time is sooner may be created after it."""
SETTLE_MS = 2_000
"""Time from the creation of the schedules to the first fault."""


class Timetables:
    """The timetables, worker processes, and a sidecar at every node."""

    def __init__(
        self,
        cluster: ProxiedCluster,
        directory: Path,
        recorder: Recorder,
        counts: dict[str, int],
        seconds: float,
    ) -> None:
        self._urls = cluster.client_urls
        self._by_name = dict(zip(cluster.names, self._urls, strict=True))
        self._recorder = recorder
        self._counts = counts
        self._seconds = seconds
        self.workers = load.WorkerPool(self._urls, directory, recorder, random.Random(0))

    async def start(self, stack: AsyncExitStack) -> None:
        """Start the workers and create the timetables; raises WaitTimedOut.

        They end halfway between two full seconds, so the last nominal time is unambiguous.
        Timetables that would never fire in so short a run are left out: the cluster rejects them.
        """
        await self.workers.start()
        now_ms = self._recorder.clock_us() // 1000
        until_ms = (now_ms + round(self._seconds * 1000)) // 1000 * 1000 + 500
        client = await stack.enter_async_context(RecordingClient(self._urls, self._recorder))
        for label, count in self._counts.items():
            jobs = [
                workload.job(label, schedule, RETRY)
                for schedule in timetables(label, count, until_ms)
            ]
            if jobs and fire_times(label, now_ms + CREATED_WITHIN_MS, until_ms):
                await client.submit(label, jobs)

    async def parts(
        self, stop: asyncio.Event, stack: AsyncExitStack
    ) -> list[Coroutine[Any, Any, None]]:
        """Return the sidecars. The workers are processes and need no task."""
        return await load.sidecars(self._by_name, self._recorder, stop, stack)

    async def settle(self, nodes: Nodes) -> None:
        """Wait for the last occurrences."""
        await nodes.idle(IDLE_S)

    async def audit(self, nodes: Nodes) -> None:
        """Do nothing: the history and the final state show everything."""


class TimetablesTrial:
    """Injects leader faults just as recurring jobs fire, for as long as they run."""

    def __init__(
        self, seed: int, seconds: float, counts: dict[str, int], spacing_s: int, pause_s: float
    ) -> None:
        """`counts` says how many timetables there are of each label of the reference."""
        self._seed = seed
        self._seconds = seconds
        self._counts = counts
        self._spacing_s = spacing_s
        self._pause_s = pause_s

    def cluster(self, directory: Path) -> ProxiedCluster:
        """Keep everything in memory."""
        limits = {"keep_finished": 1_000_000, "keep_dead": 1_000_000}
        return ProxiedCluster.in_directory(directory, cluster="chaos", limits=limits)

    def load(self, cluster: ProxiedCluster, directory: Path, recorder: Recorder) -> Timetables:
        """Build the schedules and their workers."""
        return Timetables(cluster, directory, recorder, self._counts, self._seconds)

    async def inject_faults(self, nemesis: Nemesis) -> None:
        """Inject the planned faults until the timetables end. Raises `NotRecovered`."""
        now_ms = wall_clock_us() // 1000
        until_ms = now_ms + round(self._seconds * 1000)
        planned = plan_faults(
            self._seed,
            now_ms + SETTLE_MS,
            until_ms,
            spacing_s=self._spacing_s,
            pause_s=self._pause_s,
        )
        await nemesis.inject_at(planned)
        await asyncio.sleep(until_ms / 1000 - wall_clock_us() / 1e6)

    def judge(self, run: Run) -> dict[str, Finding]:
        """Check the general invariants, those for nodes under faults, and those for schedules."""
        of_nodes = {
            "overcome": check_recovery(run),
            "ended": check_ended(run),
            "complaints": check_logged_errors(run),
        }
        return check(run) | of_nodes | check_occurrences(run)
