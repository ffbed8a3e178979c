"""The recurring-jobs trial: many jobs that fire together, workers, and precisely timed faults."""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

import click

from timeball.bench.chaos.feature_worker import RETRY
from timeball.bench.chaos.nemesis import Nemesis
from timeball.bench.chaos.plan import Fault
from timeball.bench.chaos.round import Part, Round
from timeball.bench.harness import workload
from timeball.bench.harness.console import (
    choose_seed,
    json_option,
    keep_option,
    report_and_exit,
    run_or_exit,
)
from timeball.bench.timetables import checkers, reference
from timeball.bench.timetables.fault_plan import PAUSE_S, SPACING_S, plan_faults
from timeball.bench.timetables.report import render, summarise
from timeball.bench.verify.checkers import Finding
from timeball.bench.verify.history import wall_clock_us
from timeball.bench.verify.run import Run
from timeball.client.cli.options import option

CREATED_WITHIN_MS = 5_000
"""A timetable whose only time is sooner may be created after it."""
SETTLE_MS = 2_000
"""Time from the creation of the schedules to the first fault."""
# The rules compare every nominal time with the final listings, so retention must drop none.
LIMITS = {"keep_finished": 1_000_000, "keep_dead": 1_000_000}
"""Everything stays in memory."""


class TimetablesRound(Round):
    """Injects leader faults just as recurring jobs fire, for as long as they run."""

    def __init__(
        self,
        keep: Path | None,
        seconds: float,
        counts: dict[str, int],
        plan: Callable[[int, int], Iterable[tuple[int, Fault]]],
    ) -> None:
        """`counts` has the timetables of each label; `plan` gives the faults between two times."""
        super().__init__(keep, limits=LIMITS)
        self._length_ms = round(seconds * 1000)
        self._counts = counts
        self._plan = plan

    async def start_load(self, stop: asyncio.Event) -> list[Part]:
        """Create the timetables, and return a sidecar for every node.

        They end halfway between two full seconds, so the last nominal time is unambiguous.
        Timetables that would never fire in so short a run are left out: the cluster rejects them.
        """
        now_ms = wall_clock_us() // 1000
        until_ms = (now_ms + self._length_ms) // 1000 * 1000 + 500
        client = await self._runner.recording_client(self._cluster.client_urls)
        for label, count in self._counts.items():
            jobs = [
                workload.job(label, schedule, RETRY)
                for schedule in reference.timetables(label, count, until_ms)
            ]
            if jobs and reference.fire_times(label, now_ms + CREATED_WITHIN_MS, until_ms):
                await client.submit(label, jobs)
        # Ordinary workers may all wait at a silent node, which would be measured as the cluster's
        # lag.
        return await self._sidecars(stop)

    async def inject_faults(self, nemesis: Nemesis) -> None:
        """Inject the planned faults until the timetables end. Raises `NotRecovered`."""
        now_ms = wall_clock_us() // 1000
        until_ms = now_ms + self._length_ms
        await nemesis.inject_at(self._plan(now_ms + SETTLE_MS, until_ms))
        # The round stops its load as soon as this returns.
        await asyncio.sleep(until_ms / 1000 - wall_clock_us() / 1e6)

    def judge(self, run: Run) -> dict[str, Finding]:
        """Check the run by the rules for recurring jobs."""
        return checkers.judge(run)


@click.command()
@option("--minutes", "How long the recurring jobs run.", click.FloatRange(0.2, 120), default=10.0)
@option("--seed", "Random seed. It reproduces the sequence of faults.", click.IntRange(0))
@option(
    "--each-second", "Number of jobs that fire every second.", click.IntRange(1, 500), default=20
)
@option(
    "--each-minute", "Number of jobs that fire every minute.", click.IntRange(0, 500), default=20
)
@option(
    "--spacing",
    "Seconds between faults.",
    # These divide 60, so that a fault meets every full minute.
    click.Choice(["5", "6", "10", "12", "15", "20", "30", "60"]),
    default=str(SPACING_S),
)
@option(
    "--pause",
    "Seconds for which a paused leader stays stopped (SIGSTOP).",
    click.FloatRange(3, 60),
    default=PAUSE_S,
)
@keep_option("logs, data and recorded histories")
@json_option
def timetables(
    minutes: float,
    seed: int | None,
    each_second: int,
    each_minute: int,
    spacing: str,
    pause: float,
    keep: Path | None,
    as_json: bool,
) -> None:
    """Fail the leader just as recurring jobs fire, and check that each occurrence runs once.

    The leader is killed, paused or partitioned in turn, either on a full second or 100 ms before
    it. Exits with 1 if an occurrence is missing, duplicated or early, or another guarantee was
    violated, and prints where the logs, data and recorded history are kept.
    """
    seed = choose_seed(seed)
    counts = {"each-second": each_second, "each-minute": each_minute}
    plan = partial(plan_faults, seed, spacing_s=int(spacing), pause_s=pause)
    trial = TimetablesRound(keep, minutes * 60, counts, plan)
    done = run_or_exit(trial.execute)
    report = summarise(seed, done, trial.run)
    report_and_exit(report, report.violations, None if as_json else partial(render, report, done))
