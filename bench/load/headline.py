"""`make bench` and `bench fleet`: fire lag at one rate or, if that is missed, at one that holds."""

from collections import Counter
from pathlib import Path

from timeball.bench.harness.console import Show
from timeball.bench.load.peak import probe
from timeball.bench.load.results import MUST_BE_ZERO, Figures
from timeball.bench.load.scenarios import Options
from timeball.bench.load.verdict import ON_TIME_MS, Result, describe_held, describe_miss

RATE = 10_000.0
STEPS_DOWN = (0.9, 0.8, 0.7, 0.5, 0.25)
"""After each miss, the next rate is this share of what was delivered."""
_CLIENTS = {
    "raw": "minimal generators (--client library measures Python tasks)",
    "library": "the public Client, @task and Worker",
}


async def headline(directory: Path, options: Options, show: Show) -> Result:
    """Lower the rate until it is held. The figures are those of the last run."""
    rate = options.rate
    misses = list[str]()
    broken = Counter[str]()
    # The 0 gives the lowest rate its run, and then ends the loop.
    for step in (*STEPS_DOWN, 0):
        figures, observed = await probe(directory, options, rate, show)
        # A guarantee that was broken at a missed rate must still fail the command.
        broken.update({name: figures[name] for name in MUST_BE_ZERO})
        if (miss := describe_miss(figures, observed, ON_TIME_MS)) is None:
            break
        misses.append(miss)
        show(f"Missed {miss}.")
        # A run that stalled has delivered next to nothing, which says little about its capacity.
        delivered = min(rate, max(rate / 4, figures["rate_achieved"]))
        if (lower := float(f"{step * delivered:.2g}")) < 1:
            break
        rate = lower
    held = f"no rate down to {rate:,.0f} a second" if miss else describe_held(figures)
    missed = f", {'and' if miss else 'but'} missed {misses[0]}" if misses else ""
    rates = {"rate_target": options.rate, "rate_held": None if miss else rate}
    # `broken` comes last, so that its sums replace the counts of the last run.
    figures = {**rates, **figures, **broken}
    return Result(f"Held {held}{missed}.", figures, observed, missed=bool(misses))


def summary(figures: Figures) -> Figures:
    """Return the few figures that the report shows, as text."""
    lag = figures["fire_lag_ms"]
    cores = figures["cores_used"]["run"]
    names = {"p50": "p50", "p99": "p99", "p999": "p99.9", "max": "max"}
    return {
        "delivered": f"{figures['rate_achieved']:,.0f} jobs a second for {figures['seconds']:g} s",
        "fire lag": " · ".join(f"{label} {lag[name]:,.1f} ms" for name, label in names.items()),
        "errors": " · ".join(f"{figures[x]:,} {x.replace('_', ' ')}" for x in MUST_BE_ZERO),
        "CPU": cores and f"{cores:.1f} cores for three nodes with fsync, and their clients",
        "clients": _CLIENTS[figures["client"]],
    }


def fleet_summary(figures: Figures) -> Figures:
    """Like `summary`, with what each job of a fleet costs the leader."""
    rows = summary(figures)
    fleet = figures["settings"]["fleet"]
    create_ms = figures["submitters"]["create_ms"]
    leader_us = figures["cpu_us_per_execution"]["leader"]
    requests = figures["workers"]["claims"] + figures["workers"]["reports"]
    # The 1 is the job's own enqueue.
    per_job = 1 + requests / max(figures["account"]["accepted"], 1)
    # This is None with `--urls`, or if the leader changed.
    rows["CPU"] = leader_us and f"{leader_us:,.0f} µs of the leader and its archive for each job"
    rows["clients"] = (
        f"{fleet.workers:,} imitated workers of {fleet.slots:,} slots, {fleet.tasks:,} tasks, jobs"
        f" of {fleet.job_ms:,} ms, {per_job:.1f} requests for each"
    )
    rows["enqueue"] = f"p50 {create_ms['p50']:,.1f} ms · p99 {create_ms['p99']:,.1f} ms"
    return rows
