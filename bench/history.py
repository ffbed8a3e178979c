"""Runs jobs on three nodes while the leader is killed twice and one disk is wiped."""

import asyncio
import random
import shutil
import time
from pathlib import Path

import click
import msgspec

from timeball.bench.harness.console import keep_option
from timeball.bench.harness.numbered_jobs import (
    ERROR_TYPE,
    QUEUE,
    NodeReport,
    check_node,
    dead_among,
    job_of,
    result_of,
)
from timeball.bench.harness.probes import take_snapshot
from timeball.bench.harness.refusals import BenchCluster
from timeball.bench.harness.runner import STEP_LIMIT_S, Runner, run_trial, violated
from timeball.client import Client
from timeball.client.cli.options import option
from timeball.client.messages import MAX_BATCH, Failure, Success
from timeball.cluster.dev.timeouts import in_time, waiting_for

MAX_BACKLOG = 20_000
COMPLETE_WITHIN_S = 300.0
_IN_MEMORY = 10_000
"""The default retention of memory. A small trial lowers it to a tenth of its jobs."""
_WORKERS = 2
_POLL_S = 0.05


class Report(msgspec.Struct):
    """The figures of one run."""

    jobs: int
    sample: int
    seed: int
    faults: list[str] = []
    nodes: dict[str, NodeReport] = {}
    seconds: float = 0.0

    @property
    def violations(self) -> list[str]:
        dead = dead_among(self.jobs)
        found = []
        for name, node in self.nodes.items():
            checks = {
                f"its history is {node.history}": node.history == "complete",
                f"{node.correct} of {self.sample} are correct": node.correct == self.sample,
                f"its statistics count {node.counted} executions": node.counted == self.jobs,
                f"its statistics count {node.counted_dead} dead": node.counted_dead == dead,
                f"it has {node.dead_letters} dead letters": node.dead_letters == dead,
            }
            found += [f"node {name}: {violation}" for violation in violated(checks)]
        return found


class Trial:
    """One run, in a directory of its own."""

    def __init__(self, jobs: int, sample: int, seed: int | None, runner: Runner) -> None:
        self._report = Report(jobs, sample, random.getrandbits(32) if seed is None else seed)
        self._sampled = set(random.Random(self._report.seed).sample(range(jobs), sample))
        self._execution_ids: dict[int, str] = {}
        self._progress = runner.show
        self._submitted = self._delivered = 0
        # Memory keeps only a part of the jobs and dead letters, so the check needs the archive.
        kept = min(_IN_MEMORY, jobs // 10)
        limits = {"keep_finished": kept, "keep_dead": min(kept, dead_among(jobs) // 2)}
        self._cluster = BenchCluster.in_directory(runner.directory, limits=limits)

    async def run(self) -> Report:
        """Raises TimeoutError if a step takes longer than `STEP_LIMIT_S`."""
        report = self._report
        began = time.monotonic()
        since_ms = time.time_ns() // 1_000_000
        async with self._cluster as cluster:
            async with _client(cluster.urls) as client, asyncio.TaskGroup() as tasks:
                workers = [tasks.create_task(self._work(client, n)) for n in range(_WORKERS)]
                await self._load(client)
                for worker in workers:
                    worker.cancel()
            for name in cluster.names:
                self._progress(f"Checking the history of node {name}")
                # Each node has its own archive, so this client must not fall back to another.
                async with _client([cluster.url(name)]) as client:
                    report.nodes[name] = await check_node(
                        client, self._execution_ids, since_ms, COMPLETE_WITHIN_S
                    )
        report.seconds = round(time.monotonic() - began, 1)
        return report

    async def _load(self, client: Client) -> None:
        """Submit the jobs in quarters. A fault happens during each quarter after the first."""
        jobs = self._report.jobs
        self._progress(f"Running {jobs:,} jobs")
        await in_time(
            "the first quarter of the jobs", self._submit(client, jobs // 4), STEP_LIMIT_S
        )
        for quarter, fault in enumerate((self._kill_leader, self._wipe_disk, self._kill_leader), 2):
            step = f"quarter {quarter} of the jobs, and the recovery from its fault"
            async with waiting_for(step, STEP_LIMIT_S), asyncio.TaskGroup() as both:
                both.create_task(self._submit(client, jobs * quarter // 4))
                both.create_task(fault())
        async with waiting_for("the last jobs to finish", STEP_LIMIT_S):
            while True:
                view = await client.cluster(consistency="strong")
                if not any(queue.scheduled + queue.leased for queue in view.queues):
                    return
                await asyncio.sleep(_POLL_S)

    async def _submit(self, client: Client, total: int) -> None:
        # Even a small trial takes ten requests for each quarter, so that a fault can fall among
        # them.
        size = min(MAX_BATCH, self._report.jobs // 40)
        while self._submitted < total:
            # The submitter waits for the workers, so that no limit on pending jobs refuses any.
            if self._submitted - self._delivered > MAX_BACKLOG:
                await asyncio.sleep(_POLL_S)
                continue
            numbers = range(self._submitted, min(self._submitted + size, total))
            created = await client.create_many([job_of(number) for number in numbers])
            for number, job in zip(numbers, created, strict=True):
                if number in self._sampled:
                    self._execution_ids[number] = job.execution_id
            self._submitted = numbers.stop

    async def _work(self, client: Client, worker: int) -> None:
        while True:
            claimed = await client.claim(
                worker=f"bench-{worker}", queue=QUEUE, max_executions=MAX_BATCH, wait_ms=1_000
            )
            self._delivered += len(claimed.executions)
            succeeded: list[Success] = []
            failed: list[Failure] = []
            for one in claimed.executions:
                hold = (one.execution_id, one.token)
                if (result := result_of(one.payload["number"])) is None:
                    failed.append(Failure(*hold, error_type=ERROR_TYPE, non_retryable=True))
                else:
                    succeeded.append(Success(*hold, result))
            await asyncio.gather(client.complete(succeeded), client.fail(failed))

    async def _kill_leader(self) -> None:
        cluster = self._cluster
        name = await cluster.leader()
        await cluster.kill(name)
        self._note(f"killed the leader, {name}")
        await cluster.leader()
        await cluster.restart(name, timeout_s=STEP_LIMIT_S)

    async def _wipe_disk(self) -> None:
        """The others compact their logs first, so the node's history must come from theirs."""
        cluster = self._cluster
        leader = await cluster.leader()
        name = next(one for one in cluster.names if one != leader)
        await cluster.kill(name)
        shutil.rmtree(cluster.settings.data_dir(name))
        self._note(f"wiped the disk of {name}")
        async with cluster.session() as session:
            others = (url for url in cluster.urls if url != cluster.url(name))
            await asyncio.gather(*(take_snapshot(session, url) for url in others))
        await cluster.restart(name, timeout_s=STEP_LIMIT_S)
        async with _client(cluster.urls) as client:
            # A node with a new disk has no vote at first. The next kill must leave two voters.
            while (await client.replacement(name)).standing != "voter":  # noqa: ASYNC110
                await asyncio.sleep(_POLL_S)

    def _note(self, fault: str) -> None:
        self._report.faults.append(f"{fault}, after {self._submitted:,} jobs")
        self._progress(self._report.faults[-1].capitalize())


def _client(urls: list[str]) -> Client:
    # A call that fails ends the trial, so each must outlast an election on a busy machine.
    return Client(urls, timeout_ms=120_000, attempt_timeout_ms=30_000)


@click.command()
@option("--jobs", "Number of jobs to run.", click.IntRange(100, 10_000_000), default=100_000)
@option(
    "--sample",
    "Number of executions to read back from every node.",
    click.IntRange(1),
    default=1_000,
)
@option("--seed", "Chooses the sample. Default: random.", int)
@keep_option("logs and data")
def history(jobs: int, sample: int, seed: int | None, keep: Path | None) -> None:
    """Run jobs through two leader kills and a wiped disk, then check every node's history.

    Prints one JSON object. Exits with 1 if a node returns a sampled execution wrongly or not at
    all, or if its statistics or dead letters do not add up to exactly what was submitted.
    """
    run_trial("history", lambda runner: Trial(jobs, min(sample, jobs), seed, runner).run(), keep)
