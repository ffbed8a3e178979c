"""The demo's jobs, and the labels that select their handlers.

A payload is ``{"label": …}``; the worker (`worker_main`) reads only the label.
"""

import asyncio
import contextlib
import math

from timeball.bench.harness.recording_client import RecordingClient
from timeball.client.messages import After, At, Cron, Every, NewJob, NewStep, Retry, Schedule

IMMEDIATE = "immediate"
DELAYED = "delayed"
INTERVAL = "interval"
CRON = "cron"
STREAM = "stream"
WAVE = "wave"
FLAKY = "flaky"
POISON = "poison"
KEYED = "keyed"
UNWANTED = "unwanted"
CRASH = "crash"
ZOMBIE = "zombie"
SLOW = "slow"
STEP = "step"
DURABLE = "durable"
CHECKPOINT = "checkpoint"
"""Recorded when the function of the durable job's checkpoint runs."""

ZOMBIE_REPEAT_S = 1.5
"""How long the second holder works: the first reports late while it does."""
SLOW_S = 0.4
DURABLE_SLEEP_MS = 200
APPROVER = "ann"
FLAKY_FAILURES = 2
POISON_ATTEMPTS = 3
KEY = "invoice-2024-17"

QUICK_RETRY = Retry(max_attempts=5, initial_ms=300, max_ms=1_000)

IMMEDIATE_JOBS = 100
DELAYED_JOBS = 300
STREAM_SPACING_S = 0.04
STREAM_LIMIT = 200
"""Maximum number of the stream's creates in flight."""
WAVE_JOBS = 1_000
WAVE_SPACING_MS = 4
"""Dense enough that even a 100 ms failover happens under load."""
BRANCHES = 20
BRANCH_SPACING_MS = 150
"""Together they make the workflow last longer than a failover."""


def job(label: str, schedule: Schedule | None = None, retry: Retry = QUICK_RETRY) -> NewJob:
    """Build a job with this label."""
    return NewJob(payload={"label": label}, schedule=schedule, retry=retry)


async def submit_base_load(client: RecordingClient, now_ms: int, end_ms: int) -> None:
    """Submit immediate, delayed, interval and every-second jobs. Schedules end at `end_ms`.

    The schedules end halfway between two nominal times and catch up on all missed times, so that
    every occurrence can be checked afterwards.
    """
    await client.submit(IMMEDIATE, [job(IMMEDIATE)] * IMMEDIATE_JOBS)
    span_ms = end_ms - now_ms
    delays = [500 + place * (span_ms - 500) // DELAYED_JOBS for place in range(DELAYED_JOBS)]
    # Absolute and relative times alternate, so that the rule `early` checks both.
    schedules = [
        At(now_ms + delay) if place % 2 else After(delay_ms=delay)
        for place, delay in enumerate(delays)
    ]
    await client.submit(DELAYED, [job(DELAYED, schedule) for schedule in schedules])
    second_ms = math.ceil(now_ms / 1000) * 1000
    until_ms = end_ms // 1000 * 1000 + 550
    # The checkers have no cron parser: each expression must be in their `CRON_PERIODS_MS`.
    every_second = Cron("* * * * * *", until=until_ms, catch_up="all")
    every_other = Cron("*/2 * * * * *", until=until_ms, catch_up="all")
    await client.submit(CRON, [job(CRON, every_second), job(CRON, every_other)])
    quarter = Every(interval_ms=250, anchor=second_ms - 125, until=until_ms, catch_up="all")
    drifting = Every(interval_ms=410, until=until_ms, catch_up="all")
    await client.submit(INTERVAL, [job(INTERVAL, quarter), job(INTERVAL, drifting)])


async def submit_wave(client: RecordingClient, now_ms: int) -> None:
    """Submit the one-shot jobs that keep work due, every few milliseconds, over a fail-over."""
    due = [At(now_ms + 300 + place * WAVE_SPACING_MS) for place in range(WAVE_JOBS)]
    await client.submit(WAVE, [job(WAVE, at) for at in due])


async def submit_workflow(client: RecordingClient) -> str:
    """Submit a fan-out into two-step branches with a fan-in, and return the workflow's id."""

    def step(*after: str, delay_ms: int = 0) -> NewStep:
        return NewStep(
            payload={"label": STEP},
            schedule=After(delay_ms=delay_ms),
            retry=QUICK_RETRY,
            after=after,
        )

    steps = {"split": step()}
    for number in range(BRANCHES):
        steps[f"fetch-{number}"] = step("split", delay_ms=number * BRANCH_SPACING_MS)
        steps[f"convert-{number}"] = step(f"fetch-{number}")
    steps["merge"] = step(*(f"convert-{number}" for number in range(BRANCHES)))
    return (await client.create_workflow(steps, name="demo")).workflow_id


async def submit_stream(client: RecordingClient, stop: asyncio.Event) -> None:
    """Create jobs at a steady rate until `stop`, regardless of their outcome.

    This is an open loop: a slow response does not delay the next request. Returns when every create
    has a response. Raises an exception group if any failed.
    """
    loop = asyncio.get_running_loop()
    free = asyncio.Semaphore(STREAM_LIMIT)

    async def create() -> None:
        async with free:
            await client.submit(STREAM, [job(STREAM)], single=True)

    following = loop.time()
    async with asyncio.TaskGroup() as creates:
        while not stop.is_set():
            # At the limit a create is skipped, so that no backlog of waiting creates builds up.
            if not free.locked():
                creates.create_task(create())
            following += STREAM_SPACING_S
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(following):
                    await stop.wait()
