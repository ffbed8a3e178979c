"""Backs up three loaded nodes, restores the backup to five, and checks every job."""

import asyncio
import time
from collections.abc import Iterator
from contextlib import contextmanager

import click
import msgspec

from timeball.bench.harness.refusals import BenchCluster
from timeball.bench.harness.runner import STEP_LIMIT_S, Runner, run_timeball, run_trial, violated
from timeball.client import Client
from timeball.client.cli.options import option
from timeball.client.messages import MAX_BATCH, After, NewJob, Success
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.timeouts import in_time

PENDING = "pending"
LOAD = "load"
NEW_NODES = ("n1", "n2", "n3", "n4", "n5")
LOAD_BATCH = 20
LOAD_PAUSE_S = 0.02
_FILLERS = 3
_WEEK_MS = 7 * 86_400_000


class Report(msgspec.Struct):
    """The figures of one run."""

    pending_jobs: int
    missing_jobs: int = 0
    backup_bytes: int = 0
    completed_during_backup: int = 0
    slowest_load_round_ms: int = 0
    """The longest create, claim and complete of one batch while the backup ran."""
    last_old_token: int = 0
    first_new_token: int = 0
    last_old_job_id: int = 0
    first_new_job_id: int = 0
    replicas_agree: bool = False
    seconds: dict[str, float] = {}

    @property
    def violations(self) -> list[str]:
        checks = {
            "jobs are missing after the restore": self.missing_jobs == 0,
            "fencing tokens did not rise": self.first_new_token > self.last_old_token,
            "job ids did not rise": self.first_new_job_id > self.last_old_job_id,
            "the restored nodes hold different states": self.replicas_agree,
        }
        return violated(checks)


class Trial:
    """One run, in a directory of its own."""

    def __init__(self, jobs: int, runner: Runner) -> None:
        self._directory = runner.directory
        self._file = runner.directory / "cluster.backup"
        self._progress = runner.show
        self._report = Report(jobs)
        self._acknowledged: set[str] = set()

    async def run(self) -> Report:
        """Raises TimeoutError if a step takes longer than `STEP_LIMIT_S`."""
        limits = {"max_pending": self._report.pending_jobs + 1_000_000}
        async with (
            BenchCluster.in_directory(self._directory / "old", limits=limits) as old,
            Client(old.urls, timeout_ms=120_000, attempt_timeout_ms=60_000) as client,
        ):
            with self._step("create", "Creating jobs on three nodes"):
                await in_time("the jobs to be created", self._fill(client), STEP_LIMIT_S)
            with self._step("backup", "Backing up the leader under load"):
                await self._back_up(old.url(await old.leader()), client)
        new = BenchCluster.in_directory(self._directory / "new", names=NEW_NODES, limits=limits)
        with self._step("restore", "Restoring five nodes"):
            # Restored nodes form a cluster only if they all come from the same backup.
            command = ("restore", self._file, "--config", new.config, "--node")
            await asyncio.gather(*(run_timeball(*command, name) for name in NEW_NODES))
        try:
            with self._step("start", "Starting five nodes"):
                # `start` has a fixed time limit, which a large state may exceed.
                await new.restart(*NEW_NODES, timeout_s=STEP_LIMIT_S)
            with self._step("check", "Checking every job"):
                await in_time("the check of every job", self._check(new), STEP_LIMIT_S)
        finally:
            await new.close()
        return self._report

    @contextmanager
    def _step(self, name: str, description: str) -> Iterator[None]:
        self._progress(description)
        began = time.monotonic()
        yield
        self._report.seconds[name] = round(time.monotonic() - began, 1)

    async def _fill(self, client: Client) -> None:
        total = self._report.pending_jobs
        # The fillers share this iterator, so each batch is created once.
        starts = iter(range(0, total, MAX_BATCH))

        async def fill() -> None:
            for start in starts:
                numbers = range(start, min(start + MAX_BATCH, total))
                jobs = [_pending_job(number) for number in numbers]
                self._acknowledged.update(one.job_id for one in await client.create_many(jobs))

        await asyncio.gather(*(fill() for _ in range(_FILLERS)))

    async def _back_up(self, url: str, client: Client) -> None:
        report = self._report
        backup = asyncio.create_task(run_timeball("cluster", "backup", self._file, "--url", url))
        try:
            while not backup.done():
                began = time.monotonic()
                _, _, completed = await _load_round(client)
                report.completed_during_backup += completed
                round_ms = round(1000 * (time.monotonic() - began))
                report.slowest_load_round_ms = max(report.slowest_load_round_ms, round_ms)
                await asyncio.sleep(LOAD_PAUSE_S)
        finally:
            backup.cancel()
        await backup
        report.backup_bytes = self._file.stat().st_size
        job_ids, tokens, _ = await _load_round(client)
        # These were issued after the backup. The restored cluster must exceed them all the same.
        report.last_old_job_id = max(job_ids)
        report.last_old_token = max(tokens)

    async def _check(self, cluster: LocalCluster) -> None:
        report = self._report
        present = 0
        async with Client(cluster.urls, timeout_ms=120_000, attempt_timeout_ms=60_000) as client:
            async for job in client.jobs(queue=PENDING, state="active", page_size=MAX_BATCH):
                if job.job_id in self._acknowledged:
                    present += 1
            job_ids, tokens, _ = await _load_round(client)
        report.missing_jobs = report.pending_jobs - present
        report.first_new_job_id = min(job_ids)
        report.first_new_token = min(tokens)
        # Digests can be compared only at the same log index.
        await cluster.caught_up(timeout_s=STEP_LIMIT_S)
        report.replicas_agree = len(set(await asyncio.gather(*map(_digest, cluster.urls)))) == 1


def _pending_job(number: int) -> NewJob:
    # No job may come due during the trial: the check expects all of them to be pending.
    schedule = After(delay_ms=_WEEK_MS + number)
    return NewJob(queue=PENDING, payload={"number": number}, schedule=schedule)


async def _load_round(client: Client) -> tuple[list[int], list[int], int]:
    """Create, claim and complete a batch. Return its job ids, its tokens and the completions."""
    created = await client.create_many([NewJob(queue=LOAD)] * LOAD_BATCH)
    claimed = await client.claim(
        worker="bench", queue=LOAD, max_executions=MAX_BATCH, wait_ms=30_000
    )
    done = await client.complete([Success(e.execution_id, e.token) for e in claimed.executions])
    accepted = sum(one.verdict == "accepted" for one in done)
    return [int(one.job_id) for one in created], [e.token for e in claimed.executions], accepted


async def _digest(url: str) -> str:
    # A digest covers the whole state, and takes long for a large one.
    limit_ms = int(STEP_LIMIT_S * 1000)
    async with Client(url, timeout_ms=limit_ms, attempt_timeout_ms=limit_ms) as client:
        digest = (await client.cluster(digest=True)).state_digest
    assert isinstance(digest, str), "it was requested"
    return digest


@click.command()
@option(
    "--jobs",
    "Number of pending jobs. Each of the five new nodes holds them all in memory.",
    click.IntRange(1, 5_000_000),
    default=100_000,
)
def restore(jobs: int) -> None:
    """Back up three nodes under load, restore the backup to five, and check every job.

    Prints one JSON object. Exits with 1 if a job is missing, the new nodes differ, or job ids or
    fencing tokens did not rise.
    """
    run_trial("restore", lambda runner: Trial(jobs, runner).run())
