"""Senders use send-or-start against tasks that end when idle, while workers and leaders are killed.

Each job returns the messages that it has received, so the results show any that is lost or doubled.

A task ends after 150 ms without a message. Every tenth message is sent twice, and a worker or the
leader is killed once for each 500 messages.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Iterable
from datetime import timedelta
from itertools import cycle

import msgspec

from timeball.bench.durable.shop import LEASE_MS, RETRY
from timeball.bench.harness.runner import Runner
from timeball.bench.harness.worker_process import WorkerSetup
from timeball.client import (
    Client,
    OutcomeUnknown,
    ReceiveTimeout,
    TaskFailed,
    Unavailable,
    Worker,
    current_execution,
    task,
    use_client,
)
from timeball.cluster.dev.timeouts import in_time

SENDERS = 20
KEYS = 40
IDLE = timedelta(milliseconds=150)
"""About the time between two messages of a key, so that many arrive just as its job ends."""
MESSAGES_PER_FAULT = 500
LIMIT_S = 120.0


class Report(msgspec.Struct):
    """The figures of one trial. `repeats` are sends that the cluster has recognised as such."""

    messages: int
    jobs: int
    repeats: int
    faults: list[str]
    violations: list[str]


@task(retry=RETRY)
async def tally() -> list[int]:
    """Receive numbers until none has come for a while."""
    run = current_execution()
    numbers = []
    while True:
        try:
            numbers.append(await run.receive("number", int, timeout=IDLE))
        except ReceiveTimeout:
            # This is False if a message has just arrived, which a return would leave unread.
            if await run.close_inbox():
                return numbers


async def work(setup: WorkerSetup) -> None:
    """Work until SIGTERM."""
    worker = Worker(
        urls=setup.urls, name=setup.name, tasks=[tally], concurrency=KEYS, lease_ms=setup.lease_ms
    )
    await worker.run(grace_ms=100)


def miscounted(count: int, received: Iterable[int]) -> list[str]:
    """Name each of the numbers below `count` that was not received exactly once."""
    times = Counter(received)
    return [f"message {n} was processed {times[n]} times" for n in range(count) if times[n] != 1]


async def send_through_faults(count: int, runner: Runner) -> Report:
    """Run the trial. Raises `WaitTimedOut` if it makes no progress."""
    cluster = await runner.cluster()
    client = await runner.client(cluster.urls)
    workers = runner.workers(work, cluster.urls, LEASE_MS)
    for _ in range(2):
        await workers.add()
    report = Report(messages=count, jobs=0, repeats=0, faults=[], violations=[])
    jobs = set[str]()

    async def send(numbers: range) -> None:
        for number in numbers:
            sends = 2 if number % 10 == 0 else 1  # the message id must make the repeat harmless
            for _ in range(sends):
                await asyncio.sleep(random.uniform(0, IDLE.total_seconds()))
                await in_time("a send", _send(number, report, jobs), LIMIT_S)

    async def inject(kind: str, after_s: float) -> None:
        await asyncio.sleep(after_s)
        report.faults.append(kind)
        runner.show(f"{kind}, after {len(jobs)} jobs")
        if kind == "kill_worker":
            await workers.replace(random.choice(workers.started))
        else:
            leader = await cluster.leader()
            await cluster.kill(leader)
            await cluster.restart(leader)

    # There are at least two, so that even a small trial has both kinds of fault.
    waves = max(count // MESSAGES_PER_FAULT, 2)
    with use_client(client):
        for number, kind in zip(range(waves), cycle(["kill_worker", "kill_leader"]), strict=False):
            wave = range(number * count // waves, (number + 1) * count // waves)
            # A sender pauses for half of `IDLE` on average. The fault must come while it sends.
            sending_s = len(wave) / SENDERS * IDLE.total_seconds() / 2
            senders = [send(wave[place::SENDERS]) for place in range(SENDERS)]
            await asyncio.gather(*senders, inject(kind, random.uniform(0.3, 0.8) * sending_s))
    runner.show("Waiting for the last jobs")
    received = [n for job in sorted(jobs) for n in await _result(client, job, report)]
    report.jobs = len(jobs)
    report.violations += miscounted(count, received)
    return report


async def _send(number: int, report: Report, jobs: set[str]) -> None:
    # The primes scatter the numbers, so that a key gets messages from many senders.
    key = f"key {number * 7_919 % 1_009 % KEYS}"
    message_id = str(number)
    while True:
        try:
            # The message id makes it safe to send again after an unknown outcome.
            job = await tally.asend_or_start(key, "number", number, message_id=message_id)
        except OutcomeUnknown, Unavailable:
            continue
        if job.status == "duplicate":
            report.repeats += 1
        # A key gets a new job whenever its last one has ended, and each job's result counts.
        jobs.add(job.id)
        return


async def _result(client: Client, job: str, report: Report) -> list[int]:
    try:
        return await tally.result(client, job, wait_ms=timedelta(seconds=LIMIT_S))
    except (TaskFailed, TimeoutError) as error:
        report.violations.append(str(error))
        return []
