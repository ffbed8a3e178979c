"""Searches for the highest sustainable rate.

Rates rise in steps until one is not sustained; the search then bisects. Each rate runs on a new
cluster (unless one is given), because the backlog, expiring leases and journal of an overloaded run
would distort the next.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence

import msgspec

from timeball.bench.load.results import MUST_BE_ZERO, Figures

GROWTH = 1.5
"""Factor between successive rates while the rate is rising."""
RESOLUTION = 0.03
"""Bisection ends when the interval is this fraction of the rate."""
MIN_ACHIEVED = 0.995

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
