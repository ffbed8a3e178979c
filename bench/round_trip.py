"""`timeball bench round-trip`: one job at a time on an idle cluster, with the time of each stage.

The worker is a process of its own, with default options. All times are of the machine's monotonic
clock, which its processes share.
"""

import asyncio
import time
from functools import partial
from pathlib import Path
from statistics import median

import click
import msgspec

from timeball.bench.harness.console import keep_option
from timeball.bench.harness.runner import Runner, run_trial
from timeball.client import App, Client, current_execution
from timeball.client.cli.options import option
from timeball.cluster.dev.timeouts import in_time

CHILDREN = 20
_WARM_UP = 10
_PAUSE_S = 0.05
_WAIT_MS = 60_000

app = App("round-trip")


@app.task
def clock() -> float:
    """Return the time at which it runs."""
    return time.monotonic()


@app.task
async def parent() -> None:
    """Call children, one after another."""
    for number in range(CHILDREN):
        await current_execution().call(f"child {number}", clock.step())


class RoundTrip(msgspec.Struct):
    """Medians, in milliseconds."""

    enqueue_ms: float
    """From the call until it returns."""
    delivery_ms: float
    """From then until the task runs."""
    report_ms: float
    """From then until the caller has the result."""
    result_ms: float
    """All three."""
    child_ms: float
    """One child of a durable task."""

    violations: list[str] = []
    """Empty, because a measurement checks no guarantee."""


async def measure(jobs: int, runner: Runner) -> RoundTrip:
    """Time `jobs` jobs, and about as many children."""
    urls = (await runner.cluster()).urls
    client = await runner.client(urls)
    runner.start_default_worker(__name__, urls)
    await in_time("the worker", _until_served(client), _WAIT_MS / 1_000)
    runner.show("Timing jobs")
    trips = [await _time_job(client) for _ in range(_WARM_UP + jobs)][_WARM_UP:]
    runner.show("Timing children")
    children = [await _time_child(client) for _ in range(max(jobs // CHILDREN, 1))]
    stages = [*zip(*trips, strict=True), children]
    return RoundTrip(*(round(1_000 * median(times), 2) for times in stages))


async def _until_served(client: Client) -> None:
    while not [each async for each in client.workers()]:  # noqa: ASYNC110
        await asyncio.sleep(_PAUSE_S)


async def _time_job(client: Client) -> tuple[float, float, float, float]:
    # Each job must meet an idle cluster and a claim that already waits.
    await asyncio.sleep(_PAUSE_S)
    began = time.monotonic()
    job = await clock.submit(client)
    enqueued = time.monotonic()
    ran = await job.result(wait_ms=_WAIT_MS)
    ended = time.monotonic()
    return enqueued - began, ran - enqueued, ended - ran, ended - began


async def _time_child(client: Client) -> float:
    began = time.monotonic()
    await (await parent.submit(client)).result(wait_ms=_WAIT_MS)
    return (time.monotonic() - began) / CHILDREN


@click.command("round-trip")
@option("--jobs", "How many jobs to time.", click.IntRange(1, 500), default=200)
@keep_option("logs and data")
def round_trip(jobs: int, keep: Path | None) -> None:
    """Time one job at a time on three idle nodes, from the enqueue to the result.

    Prints one JSON object: the median of each stage, of all three, and of one child of a durable
    task, in milliseconds.
    """
    run_trial("round-trip", partial(measure, jobs), keep)
