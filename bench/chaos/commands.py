"""The command `timeball bench chaos`."""

import random
from functools import partial
from pathlib import Path
from typing import Any

import click

from timeball.bench.chaos.mixed_round import Mix, MixedRound
from timeball.bench.chaos.plan import KINDS, schedule
from timeball.bench.chaos.report import render, summarise
from timeball.bench.chaos.round import RoundResult
from timeball.bench.harness.console import (
    Show,
    choose_seed,
    json_option,
    keep_option,
    report_and_exit,
    run_or_exit,
)
from timeball.client.cli.options import flag, option

ROUND_S = 180.0
"""Maximum length of a round. Long runs use several, to bound the recorded history."""


@click.command()
@option("--minutes", "How long to inject faults.", click.FloatRange(0.1, 10_000), default=3.0)
@option(
    "--seed",
    "Random seed. It reproduces the order of faults, but not their exact timing.",
    click.IntRange(0),
)
@option("--rate", "One-shot jobs submitted per second.", click.FloatRange(1, 2_000), default=60.0)
@option(
    "--faults",
    "Fault kinds to inject, separated by commas, or none.  [default: all]",
    default=",".join(KINDS),
    show_default=False,
)
@option(
    "--memory-mib",
    "Limit each node's address space, and let one queue fill the memory budget.",
    click.IntRange(256),
)
@option(
    "--slow-readers",
    "Clients that request pages of 2 MB and read them slowly.",
    click.IntRange(0, 5_000),
    default=0,
)
@flag("--tls", "Encrypt all connections.")
@option(
    "--haproxy",
    "Put the clients behind this HAProxy program, and reload it every few seconds.",
    click.Path(exists=True, dir_okay=False, executable=True, resolve_path=True, path_type=Path),
)
@keep_option("every round's logs, data and recorded histories")
@json_option
def chaos(
    minutes: float, seed: int | None, faults: str, keep: Path | None, as_json: bool, **load: Any
) -> None:
    """Inject process and network faults while every feature is in use, and verify the guarantees.

    Exits with 1 if a guarantee was violated, and prints where the logs, data and recorded history
    of that round are kept.
    """
    kinds = [kind.strip() for kind in faults.split(",") if kind.strip()]
    if kinds == ["none"]:
        kinds = []
    elif not kinds:
        raise click.BadParameter("specify at least one fault kind", param_hint="--faults")
    elif unknown := [kind for kind in kinds if kind not in KINDS]:
        problem = f"unknown fault kind {unknown[0]!r}; choose from {', '.join(KINDS)}"
        raise click.BadParameter(problem, param_hint="--faults")
    # `load` has the remaining options, whose names must be those of the fields of `Mix`.
    mix = Mix(**load, has_faults=bool(kinds))
    seed = choose_seed(seed)
    rounds = run_or_exit(partial(_rounds, minutes * 60, seed, mix, kinds, keep))
    report = summarise(seed, rounds)
    report_and_exit(report, report.violations, None if as_json else partial(render, report, rounds))


async def _rounds(
    left_s: float, seed: int, mix: Mix, kinds: list[str], keep: Path | None, show: Show
) -> list[RoundResult]:
    """Run rounds until the time is up or an invariant is violated."""
    # The rounds share one sequence, so that a long run deals each deck of faults to its end.
    faults = schedule(seed, kinds)
    seeds = random.Random(seed)
    rounds: list[RoundResult] = []
    # Each round has a new cluster. One with a violation keeps its files, and ends the run.
    while left_s > 0 and not any(done.violations for done in rounds):
        number = len(rounds) + 1
        rng = random.Random(seeds.random())
        length = left_s if mix.presses else min(left_s, ROUND_S)  # a leak needs time to show
        show(f"round {number}: {length:g} s of faults")
        directory = keep and keep / f"round-{number}"
        mixed = MixedRound(keep=directory, rng=rng, mix=mix, faults=faults, seconds=length)
        rounds.append(await mixed.execute(show))
        left_s -= length
    return rounds
