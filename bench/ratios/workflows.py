"""Times workflows against plain jobs, with the library's client and worker in this process.

Every time is taken in the handler or around a client call, so it includes the whole path that an
application sees.
"""

from __future__ import annotations

import asyncio
import itertools
import tempfile
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import median

from timeball.bench.ratios.report import Ratio
from timeball.client.api.client import Client
from timeball.client.handlers.context import ExecutionContext
from timeball.client.messages import NewJob, NewStep
from timeball.client.worker import Worker
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.time_limits import waiting_for

FACTOR = 10
_CONCURRENCY = 500
_RUN_LIMIT_S = 120
_SETTLE_S = 0.2


class WorkflowFailed(Exception):
    """A workload did not run as it was submitted."""


async def measure_workflows(
    chain: int, fan: int, rounds: int, show: Callable[[str], None]
) -> list[Ratio]:
    """Run one round to warm up, and then `rounds` measured ones."""
    small = fan // FACTOR
    delay = Ratio(f"parent to child in a chain of {chain:,}, against submit to start", [], [], 1.5)
    plain = Ratio(f"fan-out and fan-in of {fan:,}, against plain jobs", [], [], 1.5)
    growth = Ratio(f"fan-out and fan-in of {fan:,}, against {small:,}", plain.measured_ms, [], 15)
    with tempfile.TemporaryDirectory(prefix="timeball-workflow-") as directory:
        async with (
            LocalCluster.in_directory(Path(directory)) as cluster,
            Client([cluster.url(await cluster.leader()), *cluster.urls]) as client,
        ):
            trial = _Trial(client)
            async with Worker(client, "default", trial.handle, concurrency=_CONCURRENCY):
                await trial.fan(small)
                for number in range(1, rounds + 1):
                    show(f"Round {number} of {rounds}")
                    delay.baseline_ms.append(await trial.single_submits(chain))
                    delay.measured_ms.append(await trial.chain(chain))
                    plain.baseline_ms.append(await trial.plain_jobs(fan))
                    plain.measured_ms.append(await trial.fan(fan))
                    growth.baseline_ms.append(await trial.fan(small))
    return [delay, plain, growth]


class _Trial:
    """The workloads. Each returns a time in milliseconds."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._starts_s: list[float] = []
        self._expected = 0
        self._last: asyncio.Future[str] | None = None

    async def handle(self, context: ExecutionContext) -> None:
        """Note the time and return, so a job's start is also the moment of its completion."""
        self._starts_s.append(time.perf_counter())
        if len(self._starts_s) == self._expected and self._last is not None:
            self._last.set_result(context.execution_id)

    async def single_submits(self, count: int) -> float:
        """Return the median time from a submit to its job's start, on an idle cluster."""
        await asyncio.sleep(_SETTLE_S)
        delays_s = []
        for _ in range(count):
            began_s, _ = await self._run(1, self._client.create)
            delays_s.append(self._starts_s[0] - began_s)
        return median(delays_s) * 1_000

    async def chain(self, count: int) -> float:
        """Return the median time from the return of a parent's handler to its child's start."""
        await asyncio.sleep(_SETTLE_S)
        steps = {f"s{n}": NewStep(after=(f"s{n - 1}",) if n else ()) for n in range(count)}
        await self._run(count, lambda: self._client.create_workflow(steps))
        return median(b - a for a, b in itertools.pairwise(self._starts_s)) * 1_000

    async def plain_jobs(self, count: int) -> float:
        """Return the time from the submit of `count` jobs to the end of the last."""
        await asyncio.sleep(_SETTLE_S)
        jobs = [NewJob(payload=n) for n in range(count)]
        began_s, ended_s = await self._run(count, lambda: self._client.create_many(jobs))
        return (ended_s - began_s) * 1_000

    async def fan(self, count: int) -> float:
        """Return the same for `count` steps between one first and one last step."""
        await asyncio.sleep(_SETTLE_S)
        middle = {f"s{n}": NewStep(payload=n, after=("first",)) for n in range(count)}
        steps = {"first": NewStep(), **middle, "last": NewStep(after=tuple(middle))}
        began_s, ended_s = await self._run(len(steps), lambda: self._client.create_workflow(steps))
        return (ended_s - began_s) * 1_000

    async def _run(
        self, count: int, submit: Callable[[], Awaitable[object]]
    ) -> tuple[float, float]:
        """Return when `submit` began, and when the last of its jobs was known to have succeeded."""
        self._starts_s, self._expected = [], count
        self._last = asyncio.get_running_loop().create_future()
        began_s = time.perf_counter()
        async with waiting_for(f"{count:,} jobs to finish", _RUN_LIMIT_S):
            await submit()
            last = await self._client.wait(await self._last)
        ended_s = time.perf_counter()
        if last.state != "succeeded" or len(self._starts_s) != count:
            raise WorkflowFailed(
                f"{len(self._starts_s):,} starts for {count:,} jobs; the last is {last.state}"
            )
        return began_s, ended_s
