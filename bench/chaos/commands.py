"""The command `timeball bench chaos`."""

from __future__ import annotations

import asyncio
import random
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import click
import msgspec

from timeball.bench.chaos.mixed_trial import Mix, MixedTrial
from timeball.bench.chaos.plan import KINDS, schedule
from timeball.bench.chaos.report import render, summarise
from timeball.bench.chaos.round import RoundResult, RoundRunner
from timeball.bench.harness.console import (
    EXIT_BROKEN,
    json_option,
    keep_option,
    prepare_keep,
    progress_printer,
    report_console,
    run_or_exit,
)

ROUND_S = 180.0
"""Maximum length of a round. Long runs use several, to bound the recorded history."""
WIDTH = 140


@click.command()
@click.option(
    "--minutes",
    type=click.FloatRange(min=0.1, max=10_000),
    default=3.0,
    help="How long to inject faults.",
)
@click.option(
    "--seed",
    type=click.IntRange(min=0),
    help="Random seed. It reproduces the order of faults, but not their exact timing.",
)
@click.option(
    "--rate",
    type=click.FloatRange(min=1, max=2_000),
    default=60.0,
    help="One-shot jobs submitted per second.",
)
@click.option(
    "--faults",
    default=",".join(KINDS),
    show_default=False,
    help="Fault kinds to inject, separated by commas, or none.  [default: all]",
)
@click.option(
    "--memory-mib",
    type=click.IntRange(min=256),
    help="Limit each node's address space, and let one queue fill the memory budget.",
)
@click.option(
    "--slow-readers",
    type=click.IntRange(min=0, max=5_000),
    default=0,
    help="Clients that request pages of 2 MB and read them slowly.",
)
@click.option("--tls", is_flag=True, help="Encrypt all connections.")
@keep_option("every round's logs, data and recorded histories")
@json_option
def chaos(
    minutes: float,
    seed: int | None,
    rate: float,
    faults: str,
    memory_mib: int | None,
    slow_readers: int,
    tls: bool,
    keep: Path | None,
    as_json: bool,
) -> None:
    """Inject process and network faults while every feature is in use, and verify the guarantees.

    Exits with 1 if a guarantee was violated, and prints where the logs, data and recorded history
    of that round are kept.
    """
    kinds = [kind.strip() for kind in faults.split(",") if kind.strip()]
    for kind in kinds:
        if kind not in KINDS and kinds != ["none"]:
            known = ", ".join(KINDS)
            raise click.BadParameter(
                f"unknown fault kind {kind!r}; choose from {known}", param_hint="--faults"
            )
    if not kinds:
        raise click.BadParameter("specify at least one fault kind", param_hint="--faults")
    kinds = [kind for kind in kinds if kind in KINDS]
    mix = Mix(rate, memory_mib, slow_readers, tls, has_faults=bool(kinds))
    keep = prepare_keep(keep)
    chosen = random.SystemRandom().randrange(10**6) if seed is None else seed
    click.echo(f"seed {chosen}", err=True)
    with progress_printer() as show:
        running = _rounds(minutes * 60, chosen, mix, kinds, keep, show)
        rounds = run_or_exit(running)
    report = summarise(chosen, rounds)
    if as_json:
        click.echo(msgspec.json.encode(report))
    else:
        render(report, rounds, report_console(WIDTH))
    sys.exit(EXIT_BROKEN if report.violations else 0)


async def _rounds(
    seconds: float,
    seed: int,
    mix: Mix,
    kinds: list[str],
    keep: Path | None,
    show: Callable[[str], None],
) -> list[RoundResult]:
    """Run rounds until the time is up or an invariant is violated."""
    faults = schedule(seed, kinds)
    rng = random.Random(seed)
    base = Path(tempfile.mkdtemp(prefix="timeball-chaos-")) if keep is None else keep
    rounds: list[RoundResult] = []
    left = seconds
    try:
        while left > 0 and not any(done.violations for done in rounds):
            number = len(rounds) + 1
            directory = base / f"round-{number}"
            directory.mkdir()
            length = left if mix.presses else min(left, ROUND_S)  # a leak needs time to show
            show(f"round {number}: {length:g} s of faults")
            trial = MixedTrial(random.Random(rng.random()), mix, faults, length)
            runner = RoundRunner(directory, trial, show)
            result = await runner.execute(number)
            assert runner.run is not None
            rounds.append(trial.with_memory(result, runner.run) if mix.presses else result)
            if keep is None and not rounds[-1].violations:
                await asyncio.to_thread(shutil.rmtree, directory)
            left -= length
    finally:
        if keep is None and not any(base.iterdir()):
            base.rmdir()
    return rounds
