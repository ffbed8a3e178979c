"""Times checkpoints, sleeps and messages. The submitter and the worker share this process."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from statistics import median

import msgspec

from timeball.bench.harness.runner import Runner
from timeball.client import Client, Worker, current_execution, task

STEPS = 10
SLEEP_S = 2
MAX_COST_RATIO = 15
WAIT_MS = 120_000


class Speed(msgspec.Struct):
    """The figures that `docs/internals/performance.md` defines."""

    peer: str
    step_ms: float
    steps_per_s: int
    sleep_late_ms: tuple[float, float]
    message_ms: float
    early_sleeps: int

    @property
    def violations(self) -> list[str]:
        """The guarantees that the run violated."""
        return [f"{self.early_sleeps} sleeps ended early"] if self.early_sleeps else []


class Length(msgspec.Struct):
    """The median durations of a run and of one with ten times as many checkpoints."""

    checkpoints: tuple[int, int]
    run_ms: tuple[float, float]
    ratio: float

    @property
    def violations(self) -> list[str]:
        """The guarantees that the run violated."""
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
    began = await run.checkpoint("before", _now)
    await run.sleep("nap", SLEEP_S * 1_000)
    return await run.checkpoint("after", _now) - began - SLEEP_S


@task
async def listen() -> float:
    """Return the time at which a message arrives."""
    run = current_execution()
    await run.receive("message", int)
    return await run.checkpoint("now", _now)


async def measure_speed(runs: int, runner: Runner) -> Speed:
    """Measure `runs` concurrent runs. The other counts are in proportion to it."""
    client = await _start_working(runner, runs)

    async def sleep() -> float:
        return await (await nap.submit(client)).result(wait_ms=WAIT_MS)

    runner.show("Timing checkpoints")
    await _run(client, STEPS)
    lone = [await _timed(_run(client, STEPS)) for _ in range(max(runs // 10, 1))]
    together = await _timed(asyncio.gather(*(_run(client, STEPS) for _ in range(runs))))
    runner.show("Timing sleeps")
    late = await asyncio.gather(*(sleep() for _ in range(max(runs // 4, 1))))
    runner.show("Timing messages")
    messages = []
    for _ in range(max(runs // 20, 1)):
        job = await listen.submit(client)
        await asyncio.sleep(1)
        sent = time.time()
        await job.send_message("message", 1)
        messages.append(await job.result(wait_ms=WAIT_MS) - sent)
    return Speed(
        peer="timeball",
        step_ms=_ms(median(lone) / STEPS),
        steps_per_s=round(runs * STEPS / together),
        sleep_late_ms=(_ms(median(late)), _ms(max(late))),
        message_ms=_ms(median(messages)),
        early_sleeps=sum(each <= -0.001 for each in late),  # log time has whole milliseconds
    )


async def measure_length(checkpoints: int, runner: Runner) -> Length:
    """Alternate between runs with `checkpoints` and with a tenth of them."""
    counts = (max(checkpoints // 10, 1), checkpoints)
    client = await _start_working(runner, 1)
    runner.show(f"Timing runs with {counts[0]} and {counts[1]} checkpoints")
    await _run(client, STEPS)
    rounds = [[await _timed(_run(client, count)) for count in counts] for _ in range(3)]
    short, long = map(median, zip(*rounds, strict=True))
    return Length(counts, (_ms(short), _ms(long)), round(long / short, 1))


async def _start_working(runner: Runner, concurrency: int) -> Client:
    client = await runner.client((await runner.cluster()).urls)
    worker = Worker(client, tasks=[steps, nap, listen], concurrency=concurrency)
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
