"""Searches for the highest sustainable rate, and measures what is delivered beyond it.

Rates rise in steps until one is not sustained; the search then bisects. Each rate runs on a new
cluster (unless one is given), because the backlog, expiring leases and journal of an overloaded run
would distort the next.
"""

import shutil
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import msgspec

from timeball.bench.harness.console import Show, WorkloadFailed
from timeball.bench.load.driver import Observed
from timeball.bench.load.results import MUST_BE_ZERO, Figures
from timeball.bench.load.scenarios import Options, fire_lag
from timeball.bench.load.verdict import MIN_ACHIEVED, Result, describe_held, describe_miss, explain

GROWTH = 1.5
"""Factor between successive rates while the rate is rising."""
RESOLUTION = 0.03
"""Bisection ends when the interval is this fraction of the rate."""
FACTORS = (0.5, 1.0, 2.0, 4.0)
"""The rates that `overload` offers, as multiples of the highest held rate."""

NONE_OF = ("refused", "unanswered", *MUST_BE_ZERO)
"""A rate is not sustained if any of these occurred."""


class Search(msgspec.Struct, frozen=True):
    """The search result: the highest rate sustained, and the lowest rate not sustained."""

    held: float | None
    not_held: float | None


async def find_peak(
    holds: Callable[[float], Awaitable[bool]], lowest: float, highest: float
) -> Search:
    """Find the highest sustained rate in the range, provided that `lowest` is sustained."""
    held: float | None = None
    rate = lowest
    while await holds(rate):
        held = rate
        if rate >= highest:
            return Search(held, None)
        rate = min(highest, round(rate * GROWTH))
    failed = rate
    while held is not None and failed - held > max(1.0, held * RESOLUTION):
        rate = round((held + failed) / 2)
        if await holds(rate):
            held = rate
        else:
            failed = rate
    return Search(held, failed)


def shortfalls(figures: Figures, p99_ms: float) -> list[str]:
    """Return the reasons why a rate was not sustained, one per line. Empty if it was."""
    found = [f"{figures[name]} {name}" for name in NONE_OF if figures[name]]
    share = figures["rate_achieved"] / figures["rate_requested"]
    if share < MIN_ACHIEVED:
        found.append(f"{share:.1%} of the rate achieved")
    if figures["fire_lag_ms"]["p99"] > p99_ms:
        found.append(f"p99 {figures['fire_lag_ms']['p99']:.1f} ms")
    return found


def probe_figures(figures: Figures, why_not: Sequence[str]) -> Figures:
    """Return the figures reported for each rate that was tried."""
    lag = figures["fire_lag_ms"]
    return {
        "rate": figures["rate_requested"],
        "achieved": figures["rate_achieved"],
        **{f"{name}_ms": lag[name] for name in ("p50", "p99", "p999", "max")},
        "refused": figures["refused"],
        "lost": figures["lost"],
        "cores": figures["cores_used"]["all"],
        "held": not why_not,
        "why_not": why_not,
    }


async def probe(
    directory: Path, options: Options, rate: float, show: Show
) -> tuple[Figures, Observed]:
    """Try one rate, which may be too high, on a cluster of its own."""

    def show_rate(text: str, share: float | None = None) -> None:
        show(f"{rate:,.0f}/s: {text}", share)

    own = directory / "probe"
    own.mkdir()
    try:
        # With `give_up`, a submitter that has fallen behind stops at the end of the window.
        at_rate = msgspec.structs.replace(options, rate=rate, give_up=True)
        return await fire_lag(own, at_rate, show_rate)
    finally:
        shutil.rmtree(own)  # the journal may hold millions of entries


async def peak(directory: Path, options: Options, show: Show) -> Result:
    """Find the highest sustained rate. Return its figures, and a line for each rate tried."""
    probes: list[Figures] = []
    broken: Counter[str] = Counter()
    kept: tuple[Figures, Observed] | None = None
    miss = ""

    async def holds(rate: float) -> bool:
        nonlocal kept, miss
        run = await probe(directory, options, rate, show)
        why = shortfalls(run[0], options.p99_ms)
        probes.append(probe_figures(run[0], why))
        # A guarantee that was broken at any rate must fail the command, whichever run is reported.
        broken.update({name: run[0][name] for name in MUST_BE_ZERO})
        # Each held rate is higher than the last. The first run is kept in case none is held.
        if kept is None or not why:
            kept = run
        if why:
            # Each missed rate is lower than the last, so the verdict names the lowest.
            miss = explain(*run)
        return not why

    found = await find_peak(holds, options.lowest, options.highest)
    assert kept is not None
    figures, observed = kept
    peak_figures = {
        "p99_bound_ms": options.p99_ms,
        "rate_held": found.held,
        "rate_not_held": found.not_held,
        "probes": probes,
    }
    verdict = f"Missed even the first rate, {miss}."
    if found.held is not None:
        beyond = f"but missed {miss}" if miss else "the highest rate tried"
        verdict = f"Held {describe_held(figures)}, {beyond}."
    return Result(verdict, {**peak_figures, **figures, **broken}, observed, missed=bool(miss))


async def overload(directory: Path, options: Options, show: Show, *, held: float | None) -> Result:
    """Offer each multiple of `held` to a new cluster. Without `held`, search for it first."""
    broken: Counter[str] = Counter()
    if held is None:
        verdict, found, *_ = await peak(directory, options, show)
        broken.update({name: found[name] for name in MUST_BE_ZERO})
        held = found["rate_held"]
        if held is None:
            raise WorkloadFailed(f"{verdict} Lower --from.")
    points = []
    miss = None
    for factor in FACTORS:
        figures, observed = await probe(directory, options, held * factor, show)
        broken.update({name: figures[name] for name in MUST_BE_ZERO})
        points.append(_point(figures, observed, held))
        miss = miss or describe_miss(figures, observed)
    report = {
        "client": options.client,
        "rate_held": held,
        "points": points,
        **broken,
        **{name: figures[name] for name in ("settings", "versions", "machine")},
    }
    last = "Delivered {delivered:,.0f} of {offered:,.0f} jobs a second".format_map(points[-1])
    first = f"first missed {miss}" if miss else "held every rate"
    return Result(f"{last} at the highest load, and {first}.", report, missed=bool(miss))


def _point(figures: Figures, observed: Observed, held: float) -> Figures:
    """`recovery_ms` is the time from the end of the load to the last delivery."""
    last_ms = max(observed.merged.arrivals_us, default=0) // 1000
    return {
        "offered": figures["rate_requested"],
        "delivered": figures["rate_achieved"],
        "of_held": round(figures["rate_achieved"] / held, 2),
        "refused": figures["refused"],
        "recovery_ms": max(0, last_ms - observed.window_ms[1]),
    }
