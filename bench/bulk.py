"""Cancels a queue's backlog on three nodes while another queue runs and the leader is killed."""

import asyncio
import time
from pathlib import Path

import click
import msgspec

from timeball.bench.harness.console import keep_option
from timeball.bench.harness.refusals import BenchCluster
from timeball.bench.harness.runner import STEP_LIMIT_S, Runner, run_trial, violated
from timeball.client import Client, NewJob, Success
from timeball.client.cli.options import option
from timeball.client.messages import MAX_BATCH, After
from timeball.cluster.dev.timeouts import waiting_for

RUNAWAY = "runaway"
"""The queue to cancel."""
STEADY = "steady"
"""The queue whose lag is measured."""
IDLE = "idle"
"""A queue whose jobs are mixed in with those to cancel, and must all remain."""
LATE_JOBS = 100
"""Jobs that enter the runaway queue after the cancel has started."""
MAX_P99_LAG_MS = 2_000
_AHEAD_MS = 1_000
"""The steady queue's jobs are delayed, so that they also come due while there is no leader."""
_TICK_S = 0.05
_JOBS_PER_TICK = 5
_POLL_S = 0.02


class Report(msgspec.Struct):
    """The figures of one run."""

    jobs: int
    core: str | None = None
    previewed: int = 0
    preview_s: float = 0.0
    cancel_s: float = 0.0
    killed_at: int = 0
    """How many were cancelled when the leader was killed."""
    changed: int = 0
    cancelled: int = 0
    """In the whole cluster."""
    archived: list[int] = []
    """The runaway queue's cancelled executions in each surviving node's archive."""
    late_left: int = 0
    idle_lost: int = 0
    further_elections: int = 0
    steady_jobs: int = 0
    lag_p50_ms: int = 0
    lag_p99_ms: int = 0
    lag_max_ms: int = 0

    @property
    def violations(self) -> list[str]:
        counts = {self.previewed, self.changed, self.cancelled, *self.archived}
        checks = {
            f"the counts are {sorted(counts)}, not {self.jobs}": counts == {self.jobs},
            f"{self.late_left} of {LATE_JOBS} later jobs are left": self.late_left == LATE_JOBS,
            f"{self.idle_lost} jobs of another queue are gone": not self.idle_lost,
            # Such a run would not show that the next leader continues the action.
            "the cancel ended before the leader was killed": self.killed_at < self.jobs,
            # The kill causes one election. Any other suggests that the cancel has stalled a leader.
            f"{self.further_elections} further elections": not self.further_elections,
            f"the p99 lag is {self.lag_p99_ms} ms": self.lag_p99_ms < MAX_P99_LAG_MS,
        }
        return violated(checks)


class Trial:
    """One run, in a directory of its own."""

    def __init__(self, jobs: int, runner: Runner) -> None:
        self._report = Report(jobs)
        self._progress = runner.show
        self._cluster = BenchCluster.in_directory(runner.directory)
        self._lags_ms: list[int] = []
        self._cancelling = True

    async def run(self) -> Report:
        """Raises TimeoutError after `STEP_LIMIT_S`."""
        report = self._report
        async with self._cluster as cluster, waiting_for("the jobs to be cancelled", STEP_LIMIT_S):
            async with Client(cluster.urls, timeout_ms=60_000) as client:
                idle = await self._fill(client)
                async with asyncio.TaskGroup() as tasks:
                    worker = tasks.create_task(self._work(client))
                    producer = tasks.create_task(self._produce(client))
                    await asyncio.sleep(_AHEAD_MS / 1000)
                    await self._cancel(client)
                    self._cancelling = False
                    await producer
                    while len(self._lags_ms) < report.steady_jobs:  # noqa: ASYNC110
                        await asyncio.sleep(_POLL_S)
                    worker.cancel()
                view = await client.cluster(consistency="strong")
            waiting = {queue.name: queue.scheduled for queue in view.queues}
            report.core = view.core
            report.cancelled = view.totals["cancelled"]
            report.late_left = waiting[RUNAWAY]
            report.idle_lost = idle - waiting[IDLE]
            report.archived = [
                await self._archived(one) for one in cluster.names if cluster.running(one)
            ]
        lags_ms = sorted(self._lags_ms)
        report.lag_p50_ms = lags_ms[len(lags_ms) // 2]
        report.lag_max_ms = lags_ms[-1]
        report.lag_p99_ms = lags_ms[len(lags_ms) * 99 // 100]
        return report

    async def _fill(self, client: Client) -> int:
        """Submit the backlog, all of it due. Return how many jobs the idle queue has got."""
        jobs = self._report.jobs
        self._progress(f"Submitting {jobs:,} jobs")
        # Each request leaves room for one idle job, so that these lie between the jobs to cancel.
        starts = range(0, jobs, MAX_BATCH - 1)
        for start in starts:
            orders = range(start, min(start + starts.step, jobs))
            batch = [NewJob(queue=RUNAWAY, task="charge", payload={"order": n}) for n in orders]
            await client.create_many([*batch, NewJob(queue=IDLE, task="charge")])
        return len(starts)

    async def _cancel(self, client: Client) -> None:
        report = self._report
        cluster = self._cluster
        leader = await cluster.leader()
        term = await self._term(client)
        began_s = time.monotonic()
        report.previewed = (await client.preview_bulk("cancel", queue=RUNAWAY)).matched
        report.preview_s = round(time.monotonic() - began_s, 1)
        began_s = time.monotonic()
        self._progress("Cancelling them")
        action = await client.start_bulk("cancel", queue=RUNAWAY)
        # A bulk action applies only to the executions that existed when it started.
        await client.create_many([NewJob(queue=RUNAWAY, task="charge")] * LATE_JOBS)
        while action.state == "running" and action.changed < report.jobs // 2:
            await asyncio.sleep(_POLL_S)
            action = await client.bulk_action(action.bulk_id)
        report.killed_at = action.changed
        report.further_elections = await self._term(client) - term
        await cluster.kill(leader)
        self._progress(f"Killed the leader at {action.changed:,}")
        term = await self._term(client)
        report.changed = (await client.wait_for_bulk(action.bulk_id)).changed
        report.cancel_s = round(time.monotonic() - began_s, 1)
        report.further_elections += await self._term(client) - term

    async def _term(self, client: Client) -> int:
        # A strong read needs a leader, so after the kill it waits out the one expected election.
        return (await client.cluster(consistency="strong")).term

    async def _produce(self, client: Client) -> None:
        batch = [NewJob(queue=STEADY, schedule=After(delay_ms=_AHEAD_MS))] * _JOBS_PER_TICK
        while self._cancelling:
            self._report.steady_jobs += len(await client.create_many(batch))
            await asyncio.sleep(_TICK_S)

    async def _work(self, client: Client) -> None:
        seen: set[str] = set()
        while True:
            claimed = await client.claim(
                worker="bench", queue=STEADY, max_executions=MAX_BATCH, wait_ms=1_000
            )
            now_ms = time.time_ns() // 1_000_000
            leases = claimed.executions
            # The failover may cause a redelivery. `run` waits for exactly one lag for each job.
            self._lags_ms += [now_ms - one.due_ms for one in leases if one.execution_id not in seen]
            seen.update(one.execution_id for one in leases)
            await client.complete([Success(one.execution_id, one.token) for one in leases])

    async def _archived(self, name: str) -> int:
        # Each node has its own archive, so this client must not fall back to another node.
        async with Client(self._cluster.url(name), timeout_ms=60_000) as client:
            statistics = await client.statistics(queue=RUNAWAY, consistency="strong")
        return statistics.series[0].total.cancelled


@click.command()
@option(
    "--jobs", "Number of pending jobs to cancel.", click.IntRange(1_000, 1_000_000), default=500_000
)
@keep_option("logs and data")
def bulk(jobs: int, keep: Path | None) -> None:
    """Cancel the pending jobs of one queue, and kill the leader half-way.

    Prints one JSON object. Exits with 1 unless exactly those jobs are cancelled and archived, there
    is no further election, and the p99 lag of another queue stays under 2 s.
    """
    run_trial("bulk", lambda runner: Trial(jobs, runner).run(), keep)
