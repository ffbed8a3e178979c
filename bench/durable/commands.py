"""`timeball bench durable`, and its measurements of durable tasks at work and at rest.

While checkpoints, sleeps and messages are timed, the submitter and the worker share this process.
"""

import asyncio
import time
from collections.abc import Awaitable
from datetime import timedelta
from pathlib import Path
from statistics import median

import click
import msgspec

from timeball.bench.durable import faults, inboxes
from timeball.bench.durable.shop import hibernate, work
from timeball.bench.harness.console import keep_option
from timeball.bench.harness.probes import Usage, read_family_usage
from timeball.bench.harness.runner import STEP_LIMIT_S, Report, Runner, run_trial
from timeball.client import Client, Discard, Worker, current_execution, task
from timeball.client.cli.options import option
from timeball.client.messages import MAX_BATCH
from timeball.cluster.dev.timeouts import in_time

STEPS = 10
SLEEP_S = 2
STREAM_ITEMS = 200
MAX_COST_RATIO = 15
WAIT_MS = 120_000


class Speed(msgspec.Struct):
    """The figures that `docs/internals/performance.md` defines."""

    peer: str
    step_ms: float
    steps_per_s: int
    sleep_late_ms: tuple[float, float]
    message_ms: float
    stream_items_per_s: int
    stream_ms: float
    early_sleeps: int

    @property
    def violations(self) -> list[str]:
        return [f"{self.early_sleeps} sleeps ended early"] if self.early_sleeps else []


class Length(msgspec.Struct):
    """The median durations of a run and of one with ten times as many checkpoints."""

    checkpoints: tuple[int, int]
    run_ms: tuple[float, float]
    ratio: float

    @property
    def violations(self) -> list[str]:
        return [f"the ratio exceeds {MAX_COST_RATIO}"] if self.ratio > MAX_COST_RATIO else []


async def _now() -> float:
    return time.time()


@task
async def steps(count: int) -> None:
    """Store checkpoints, one after another."""
    run = current_execution()
    for _ in range(count):
        await run.checkpoint("now", _now)


@task
async def nap() -> float:
    """Return how late a sleep ends, in seconds."""
    run = current_execution()
    # A replay runs the function again from the top, so the clock is read in checkpoints.
    began = await run.checkpoint("before", _now)
    await run.sleep("nap", timedelta(milliseconds=SLEEP_S * 1_000))
    return await run.checkpoint("after", _now) - began - SLEEP_S


@task
async def listen() -> float:
    """Return the time at which a message arrives."""
    run = current_execution()
    await run.receive("message", int)
    return await run.checkpoint("now", _now)


async def _write_clock(count: int, pause_s: float) -> None:
    for _ in range(count):
        current_execution().write("clock", repr(time.time()))
        await asyncio.sleep(pause_s)


@task
async def writer(count: int, pause_s: float) -> None:
    """Write the clock to a stream, from a checkpoint."""
    await current_execution().checkpoint("write", _write_clock, count, pause_s)


async def _stream_delays(client: Client, count: int, pause_s: float) -> list[float]:
    """Return the time from each write to its reader, in seconds."""
    job = await writer.submit(client, count, pause_s)
    delays: list[float] = []
    async for item in job.stream("clock", str):
        # A checkpoint that runs again writes its items again, and the earlier ones are discarded.
        if isinstance(item, Discard):
            del delays[item.keep :]
        else:
            delays.append(time.time() - float(item))
    await job.result(wait_ms=WAIT_MS)
    assert len(delays) == count, f"the reader has {len(delays)} of {count} items"
    return delays


async def measure_speed(runs: int, runner: Runner) -> Speed:
    """Measure `runs` concurrent runs. The other counts are in proportion to it."""
    client = await _start_working(runner, runs)

    async def sleep() -> float:
        return await (await nap.submit(client)).result(wait_ms=WAIT_MS)

    runner.show("Timing checkpoints")
    # This run is not timed. It waits for the worker and warms the connections.
    await _run(client, STEPS)
    lone = [await _timed(_run(client, STEPS)) for _ in range(max(runs // 10, 1))]
    together = await _timed(asyncio.gather(*(_run(client, STEPS) for _ in range(runs))))
    runner.show("Timing sleeps")
    late = await asyncio.gather(*(sleep() for _ in range(max(runs // 4, 1))))
    runner.show("Timing messages")
    messages = []
    for _ in range(max(runs // 20, 1)):
        job = await listen.submit(client)
        # The task must already wait, so that the time covers its wake-up and not its start.
        await asyncio.sleep(1)
        sent = time.time()
        await job.send_message("message", 1)
        messages.append(await job.result(wait_ms=WAIT_MS) - sent)
    runner.show("Timing streams")
    delays = await _stream_delays(client, max(runs // 2, 1), 0.02)
    writers = max(runs // 10, 1)
    streaming = await _timed(
        asyncio.gather(*(_stream_delays(client, STREAM_ITEMS, 0) for _ in range(writers)))
    )
    return Speed(
        peer="timeball",
        step_ms=_ms(median(lone) / STEPS),
        steps_per_s=round(runs * STEPS / together),
        sleep_late_ms=(_ms(median(late)), _ms(max(late))),
        message_ms=_ms(median(messages)),
        stream_items_per_s=round(writers * STREAM_ITEMS / streaming),
        stream_ms=_ms(median(delays)),
        early_sleeps=sum(each <= -0.001 for each in late),  # log time has whole milliseconds
    )


async def measure_length(checkpoints: int, runner: Runner) -> Length:
    """Alternate between runs with `checkpoints` and with a tenth of them."""
    counts = (max(checkpoints // 10, 1), checkpoints)
    client = await _start_working(runner, 1)
    runner.show(f"Timing runs with {counts[0]} and {counts[1]} checkpoints")
    await _run(client, STEPS)
    # The lengths alternate, so that a change in the host's speed affects both alike.
    rounds = [[await _timed(_run(client, count)) for count in counts] for _ in range(3)]
    short, long = map(median, zip(*rounds, strict=True))
    return Length(counts, (_ms(short), _ms(long)), round(long / short, 1))


async def _start_working(runner: Runner, concurrency: int) -> Client:
    client = await runner.client((await runner.cluster()).urls)
    worker = Worker(client, tasks=[steps, nap, listen, writer], concurrency=concurrency)
    await runner.enter_async_context(worker)
    return client


async def _run(client: Client, count: int) -> None:
    await (await steps.submit(client, count)).result(wait_ms=WAIT_MS)


async def _timed(call: Awaitable[object]) -> float:
    began = time.monotonic()
    await call
    return time.monotonic() - began


def _ms(seconds: float) -> float:
    return round(1_000 * seconds, 1)


# --- sleeping executions, compared with an idle cluster and worker --------------------------------

_DAY_MS = 86_400_000


class Load(msgspec.Struct):
    """CPU time in percent of one core, and memory. The nodes' figures are sums."""

    nodes_cpu_percent: float
    worker_cpu_percent: float
    nodes_rss_mb: float
    worker_rss_mb: float


class Sleepers(msgspec.Struct):
    """The figures of one run."""

    executions: int
    suspended: int
    busy_slots: int
    empty: Load
    sleeping: Load

    @property
    def violations(self) -> list[str]:
        asleep = self.suspended == self.executions and not self.busy_slots
        return [] if asleep else ["not all executions sleep without a slot"]


async def measure_sleepers(count: int, seconds: float, runner: Runner) -> Sleepers:
    """Measure for `seconds` without executions, and again while `count` of them sleep."""
    cluster = await runner.cluster()
    client = await runner.client(cluster.urls)
    worker = await runner.workers(work, cluster.urls, lease_ms=10_000).add()
    # This waits for the worker, so that its start is not measured as idle load.
    await (await hibernate.submit(client, 0)).result(wait_ms=60_000)
    pids = [*map(cluster.pid, cluster.names), worker.pid]
    runner.show("Measuring the empty cluster")
    empty = await _load(pids, seconds)
    runner.show(f"Putting {count} executions to sleep")
    await in_time("all executions to sleep", _fill(client, count), STEP_LIMIT_S)
    runner.show("Measuring while they sleep")
    sleeping = await _load(pids, seconds)
    return Sleepers(count, *await _counts(client), empty, sleeping)


async def _fill(client: Client, count: int) -> None:
    for start in range(0, count, MAX_BATCH):
        numbers = range(start, min(start + MAX_BATCH, count))
        await hibernate.submit_many(client, [(_DAY_MS + 100 * number,) for number in numbers])
    while (await _counts(client))[0] < count:  # noqa: ASYNC110
        await asyncio.sleep(0.2)


async def _counts(client: Client) -> tuple[int, int]:
    """Return how many executions are suspended, and how many are leased."""
    queue = await client.queue(hibernate.queue, consistency="strong")
    return queue.suspended, queue.leased


async def _load(pids: list[int], seconds: float) -> Load:
    """The last process is the worker."""
    await asyncio.sleep(seconds / 2)  # lets a snapshot and the archive finish
    began = time.monotonic()
    before = _usages(pids)
    await asyncio.sleep(seconds)
    percent = 100 / (time.monotonic() - began)
    after = _usages(pids)
    *nodes, worker = [percent * (b.cpu_s - a.cpu_s) for a, b in zip(before, after, strict=True)]
    nodes_mb = sum(usage.rss_mb for usage in after[:-1])
    return Load(round(sum(nodes), 1), round(worker, 1), round(nodes_mb, 1), after[-1].rss_mb)


def _usages(pids: list[int]) -> list[Usage]:
    usages = [usage for usage in map(read_family_usage, pids) if usage is not None]
    if len(usages) < len(pids):
        raise ProcessLookupError("a node or the worker has exited; see its log with --keep")
    return usages


# --- command --------------------------------------------------------------------------------------

_COUNTS = {"speed": 200, "length": 1_000, "sleepers": 100_000, "faults": 1_000, "inboxes": 10_000}
_MAX_COUNTS = {
    "speed": 10_000,
    "length": 10_000,
    "sleepers": 1_000_000,
    "faults": 100_000,
    "inboxes": 100_000,
}


@click.command()
@option("--mode", "What to measure; see above.", click.Choice(list(_COUNTS)), default="speed")
@option("--count", "Replaces a mode's number.", click.IntRange(faults.MIN_RUNS))
@option(
    "--seconds",
    "How long the mode `sleepers` measures CPU time.",
    click.FloatRange(0.1),
    default=20,
)
@keep_option("logs and data")
def durable(mode: str, count: int | None, seconds: float, keep: Path | None) -> None:
    """Measure durable tasks on three nodes.

    `speed` times checkpoints, alone and in 200 concurrent runs, sleeps, messages and streams.
    `length` compares a run of 1,000 checkpoints with one of a tenth. `sleepers` measures the CPU
    time of 100,000 sleeping executions. `faults` checks 1,000 runs while workers and leaders are
    killed and the code is redeployed.
    `inboxes` sends 10,000 messages to tasks that end when idle, while workers and leaders are
    killed.

    Prints one JSON object. Exits with 1 if it lists violations.
    """
    size = count or _COUNTS[mode]
    if size > _MAX_COUNTS[mode]:
        raise click.BadParameter(f"at most {_MAX_COUNTS[mode]} for {mode}", param_hint="--count")

    async def run(runner: Runner) -> Report:
        if mode == "speed":
            return await measure_speed(size, runner)
        if mode == "length":
            return await measure_length(size, runner)
        if mode == "sleepers":
            return await measure_sleepers(size, seconds, runner)
        if mode == "inboxes":
            return await inboxes.send_through_faults(size, runner)
        return await faults.inject_faults(size, runner)

    run_trial("durable", run, keep)
