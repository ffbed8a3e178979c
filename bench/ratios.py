"""Compares workflows with plain jobs, and a large file of schedules with a small one.

The library's client and worker run in this process. Every time is taken in the handler or around a
call, so it includes the whole path that an application sees.
"""

import asyncio
import itertools
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple, NoReturn

import click

from timeball.bench.harness.console import (
    Show,
    WorkloadFailed,
    json_option,
    report_and_exit,
    run_or_exit,
)
from timeball.bench.harness.machine import machine, versions
from timeball.bench.harness.runner import run_timeball, temporary_cluster
from timeball.client import Client, ExecutionContext, Worker
from timeball.client.cli.options import option
from timeball.client.messages import MAX_STEPS, NewJob, NewStep
from timeball.cluster.dev.local_cluster import LocalCluster
from timeball.cluster.dev.timeouts import waiting_for

FACTOR = 10
_CONCURRENCY = 500
_RUN_LIMIT_S = 120
_SETTLE_S = 0.2
MAX_GROWTH = 15
"""How many times as long `FACTOR` times the work may take."""
_rounds = option(
    "--rounds",
    "How often to run each pair of workloads. The median ratio counts.",
    click.IntRange(1, 100),
    default=3,
)


class Ratio(NamedTuple):
    """Measurements of a workload and of its baseline, one pair per round, in milliseconds."""

    name: str
    measured_ms: list[float]
    baseline_ms: list[float]
    limit: float

    @property
    def ratios(self) -> list[float]:
        return [one / base for one, base in zip(self.measured_ms, self.baseline_ms, strict=True)]

    @property
    def holds(self) -> bool:
        return median(self.ratios) <= self.limit


def report_ratios(results: Sequence[Ratio], as_json: bool) -> NoReturn:
    """Print the results, and exit with 1 if a ratio exceeds its limit."""

    def render(_console: object) -> None:
        for one in results:
            rounds = ", ".join(f"{ratio:.2f}" for ratio in one.ratios)
            click.echo(
                f"{one.name}: {median(one.measured_ms):,.2f} ms against"
                f" {median(one.baseline_ms):,.2f} ms; ratio {median(one.ratios):.2f} ({rounds}),"
                f" limit {one.limit:g}{'' if one.holds else ': FAILED'}"
            )

    rows = [one._asdict() | {"ratio": median(one.ratios), "ok": one.holds} for one in results]
    report = {"ratios": rows, "versions": versions(), "machine": machine()}
    report_and_exit(report, not all(one.holds for one in results), None if as_json else render)


async def measure_workflows(chain: int, fan: int, rounds: int, show: Show) -> list[Ratio]:
    """Run one round to warm up, and then `rounds` measured ones."""
    small = fan // FACTOR
    delay = Ratio(f"parent to child in a chain of {chain:,}, against submit to start", [], [], 1.5)
    plain = Ratio(f"fan-out and fan-in of {fan:,}, against plain jobs", [], [], 1.5)
    # This shares the list of `plain`, so the large fan-out runs only once in each round.
    growth = Ratio(f"fan-out and fan-in of {fan:,}, against {small:,}", plain.measured_ms, [], 15)
    async with (
        temporary_cluster() as cluster,
        # The leader comes first, so that no time includes a follower's forwarding.
        Client([cluster.url(await cluster.leader()), *cluster.urls]) as client,
    ):
        trial = _Trial(client)
        async with Worker(client, "default", trial.handle, concurrency=_CONCURRENCY):
            await trial.fan(small)
            # Each workload runs right beside its baseline, because a host's speed varies.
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
        self._starts_s = []
        self._expected = count
        self._last = asyncio.get_running_loop().create_future()
        began_s = time.perf_counter()
        async with waiting_for(f"{count:,} jobs to finish", _RUN_LIMIT_S):
            await submit()
            last = await self._client.wait(await self._last)
        ended_s = time.perf_counter()
        if last.state != "succeeded" or len(self._starts_s) != count:
            raise WorkloadFailed(
                f"{len(self._starts_s):,} starts for {count:,} jobs; the last is {last.state}"
            )
        return began_s, ended_s


async def measure_apply(count: int, rounds: int, show: Show) -> list[Ratio]:
    """Compare `count` schedules with a tenth of them: created, and applied again unchanged."""
    small = count // FACTOR
    created = Ratio(f"create {count:,} against {small:,}", [], [], MAX_GROWTH)
    again = Ratio(f"apply {count:,} again against {small:,}", [], [], MAX_GROWTH)
    for number in range(1, rounds + 1):
        show(f"Round {number} of {rounds}")
        small_ms = await _apply_twice(small)
        large_ms = await _apply_twice(count)
        for ratio, baseline_ms, measured_ms in zip(
            (created, again), small_ms, large_ms, strict=True
        ):
            ratio.baseline_ms.append(baseline_ms)
            ratio.measured_ms.append(measured_ms)
    return [created, again]


async def _apply_twice(count: int) -> tuple[float, float]:
    # Each size needs a new cluster, or the first apply would find schedules that exist.
    async with temporary_cluster() as cluster:
        file = cluster.config.with_name("schedules.toml")
        await asyncio.to_thread(file.write_text, _schedule_file(count))
        return (
            await _apply(cluster, file, f"{count:,} created"),
            await _apply(cluster, file, f"{count:,} unchanged"),
        )


def _schedule_file(count: int) -> str:
    return 'owner = "bench"\n' + "".join(
        # The schedules fire only once a year, so that their runs hardly disturb the timing.
        f'[schedules.report-{n}]\ncron = "{n % 60} {n // 60 % 24} {n // 1440 % 28 + 1} 1 *"\n'
        f'time_zone = "Europe/Berlin"\ntask = "report"\nargs = {{ customer = {n} }}\n'
        for n in range(count)
    )


async def _apply(cluster: LocalCluster, file: Path, expected: str) -> float:
    began_s = time.perf_counter()
    env = os.environ | {"TIMEBALL_URLS": ",".join(cluster.urls)}
    output = await run_timeball("schedule", "apply", file, "--prune", env=env)
    if expected not in output:
        raise WorkloadFailed(f"expected {expected!r}, got: {output[-500:]}")
    return (time.perf_counter() - began_s) * 1_000


@click.command()
@option("--chain", "Length of the chain.", click.IntRange(2, MAX_STEPS), default=100)
@option("--fan", "Width of the fan-out.", click.IntRange(10, MAX_STEPS - 2), default=10_000)
@_rounds
@json_option
def workflow(chain: int, fan: int, rounds: int, as_json: bool) -> None:
    """Compare a chain and a fan-out with plain jobs, on three new nodes.

    Exits with 1 if a step's delay or the fan-out takes more than 1.5 times as long as with plain
    jobs, or the fan-out more than 15 times as long as a tenth of it.
    """
    report_ratios(run_or_exit(partial(measure_workflows, chain, fan, rounds)), as_json)


@click.command("schedule-apply")
@option(
    "--schedules",
    "Number of schedules in the larger file.",
    click.IntRange(10, 1_000_000),
    default=10_000,
)
@_rounds
@json_option
def schedule_apply(schedules: int, rounds: int, as_json: bool) -> None:
    """Time `timeball schedule apply` for a large file and for a tenth of it, on three new nodes.

    Exits with 1 if the large file takes more than 15 times as long.
    """
    report_ratios(run_or_exit(partial(measure_apply, schedules, rounds)), as_json)
