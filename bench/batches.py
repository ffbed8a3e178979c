"""Runs batch jobs with bad items through worker kills, and measures how full their calls are."""

import asyncio
import time
from datetime import timedelta
from functools import partial
from pathlib import Path

import click
import msgspec

from timeball.bench.harness.console import keep_option
from timeball.bench.harness.polling import POLL_S
from timeball.bench.harness.runner import STEP_LIMIT_S, Runner, run_trial, violated
from timeball.bench.harness.worker_process import WorkerPool, WorkerSetup
from timeball.client import App, Client, Task, Worker, current_execution
from timeball.client.cli.options import option
from timeball.cluster.dev.timeouts import waiting_for

SIZE = 100
WORKERS = 4
BAD_ONE_IN = 100
MIN_FILL = 0.8
KILL_EVERY_S = 2.0
_CALLS_FILE = "calls.txt"


class Item(msgspec.Struct):
    """What one job carries."""

    key: int
    is_bad: bool


class Report(msgspec.Struct):
    """The figures of one run."""

    jobs: int
    bad: int
    dead: int
    wrongly_dead: int
    kills: int
    fill: float
    """The mean share of `SIZE` in the first calls of first attempts."""
    seconds: float

    @property
    def violations(self) -> list[str]:
        checks = {
            "a good item is dead": not self.wrongly_dead,
            "a bad item is not dead": self.dead - self.wrongly_dead == self.bad,
            f"batches were less than {MIN_FILL:.0%} full": self.fill >= MIN_FILL,
        }
        return violated(checks)


def _task(directory: Path) -> Task[[Item], None]:
    called: set[int] = set()

    @App("batches").batch(size=SIZE, wait=timedelta(seconds=2), per="key", name="index")
    def index(items: list[Item]) -> None:
        jobs = current_execution().batch
        batch = jobs[0].delivery.batch  # smaller after a kill
        # A worker halves a failed call within the same attempt and lease. Only the token tells
        # those smaller calls, which must not count, from the first.
        is_first = any(job.attempt == 1 and job.token not in called for job in jobs)
        if is_first and batch is not None and batch.size == SIZE:
            with (directory / _CALLS_FILE).open("a") as file:
                file.write(f"{len(items)}\n")
        called.update(job.token for job in jobs)
        time.sleep(0.01)
        # A call that mixes keys fails too, because `per="key"` promises that none does.
        if any(item.is_bad or item.key != items[0].key for item in items):
            raise ValueError("the whole call fails")

    return index


async def work(setup: WorkerSetup) -> None:
    """Work until SIGTERM."""
    async with Client(setup.urls) as client:
        tasks = [_task(Path(setup.directory))]
        await Worker(client, tasks=tasks, lease_ms=setup.lease_ms, name=setup.name).run()


async def _kill(workers: WorkerPool, kills: int) -> None:
    for _ in range(kills):
        await asyncio.sleep(KILL_EVERY_S)
        # A replacement joins the end of the list, so the workers are killed in turn.
        await workers.replace(workers.started[0])


async def trial(count: int, keys: int, kills: int, runner: Runner) -> Report:
    """Submit the jobs in turns of their keys, and wait until all have ended."""
    cluster = await runner.cluster()
    client = await runner.client(cluster.urls)
    workers = runner.workers(work, cluster.urls, 5_000)
    for _ in range(WORKERS):
        await workers.add()
    # The kills and the clock start with the submit, and must not meet workers that still start.
    async with waiting_for("the workers", STEP_LIMIT_S):
        while len([each async for each in client.workers()]) < WORKERS:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
    runner.show("Running jobs")
    # The bad item moves by one place in each hundred, or one key could get all of them.
    items = [Item(n % keys, n % BAD_ONE_IN == n // BAD_ONE_IN % BAD_ONE_IN) for n in range(count)]
    began_s = time.monotonic()
    calls = [(item,) for item in items]
    jobs, _ = await asyncio.gather(
        _task(runner.directory).submit_many(client, calls), _kill(workers, kills)
    )
    async with waiting_for("the jobs to end", STEP_LIMIT_S):
        while (queue := await client.queue("default")).scheduled or queue.leased:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
    bad = {job.execution_id for job, item in zip(jobs, items, strict=True) if item.is_bad}
    dead = {each.execution_id async for each in client.dead()}
    sizes = (await asyncio.to_thread((runner.directory / _CALLS_FILE).read_text)).split()
    fill = sum(map(int, sizes)) / len(sizes) / SIZE
    seconds = round(time.monotonic() - began_s, 1)
    return Report(
        jobs=count,
        bad=len(bad),
        dead=len(dead),
        wrongly_dead=len(dead - bad),
        kills=kills,
        fill=round(fill, 3),
        seconds=seconds,
    )


@click.command()
@option("--jobs", "Number of jobs.", click.IntRange(SIZE, 1_000_000), default=100_000)
@option("--keys", "Number of values of `per`.", click.IntRange(1, 10_000), default=100)
@option("--kills", "How often a worker is killed.", click.IntRange(0, 100), default=6)
@keep_option("logs and data")
def batches(jobs: int, keys: int, kills: int, keep: Path | None) -> None:
    """Run batch jobs on four workers, which are killed. 1 % of the items fail their whole call.

    Prints one JSON object. Exits with 1 unless exactly the bad items are dead letters, and first
    attempts have filled their batches to 80 % on average.
    """
    run_trial("batches", partial(trial, jobs, keys, kills), keep)
