"""The command `timeball bench durable`."""

from __future__ import annotations

from pathlib import Path

import click

from timeball.bench.durable import faults, sleepers, speed
from timeball.bench.harness.console import keep_option
from timeball.bench.harness.runner import Report, Runner, run_trial
from timeball.client.cli.options import option

_COUNTS = {"speed": 200, "length": 1_000, "sleepers": 100_000, "faults": 1_000}
_MAX_COUNTS = {"speed": 10_000, "length": 10_000, "sleepers": 1_000_000, "faults": 100_000}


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

    `speed` times checkpoints, alone and in 200 concurrent runs, and sleeps and messages. `length`
    compares a run of 1,000 checkpoints with one of a tenth. `sleepers` measures the CPU time of
    100,000 sleeping executions. `faults` checks 1,000 runs while workers and leaders are killed and
    the code is redeployed.

    Prints one JSON object. Exits with 1 if it lists violations.
    """
    size = count or _COUNTS[mode]
    if size > _MAX_COUNTS[mode]:
        raise click.BadParameter(f"at most {_MAX_COUNTS[mode]} for {mode}", param_hint="--count")

    async def run(runner: Runner) -> Report:
        if mode == "speed":
            return await speed.measure_speed(size, runner)
        if mode == "length":
            return await speed.measure_length(size, runner)
        if mode == "sleepers":
            return await sleepers.measure_sleepers(size, seconds, runner)
        return await faults.inject_faults(size, runner)

    run_trial("durable", run, keep)
