"""Measures the delivered rate against the offered rate, up to several times what is held."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

from timeball.bench.load.driver import Observed, RunFailed, Show
from timeball.bench.load.results import MUST_BE_ZERO, Figures
from timeball.bench.load.scenarios import Options, peak, probe

FACTORS = (0.5, 1.0, 2.0, 4.0)
"""The offered rates, as multiples of the highest held rate."""


async def overload(directory: Path, options: Options, show: Show, *, held: float | None) -> Figures:
    """Offer each multiple of `held` to a new cluster. Without `held`, search for it first."""
    broken: Counter[str] = Counter()
    if held is None:
        found, _ = await peak(directory, options, show)
        broken.update({name: found[name] for name in MUST_BE_ZERO})
        held = found["rate_held"]
        if held is None:
            raise RunFailed(f"not even {options.lowest:,.0f} a second was held; lower --from")
    points = []
    for factor in FACTORS:
        figures, observed = await probe(directory, options, held * factor, show)
        broken.update({name: figures[name] for name in MUST_BE_ZERO})
        points.append(_point(figures, observed, held))
    return {
        "client": options.client,
        "rate_held": held,
        "points": points,
        **broken,
        **{name: figures[name] for name in ("settings", "versions", "machine")},
    }


def _point(figures: Figures, observed: Observed, held: float) -> Figures:
    """`recovery_ms` is the time from the end of the load to the last delivery."""
    last_ms = max(observed.merged.arrivals.at_us, default=0) // 1000
    return {
        "offered": figures["rate_requested"],
        "delivered": figures["rate_achieved"],
        "of_held": round(figures["rate_achieved"] / held, 2),
        "refused": figures["refused"],
        "recovery_ms": max(0, last_ms - observed.window_ms[1]),
    }
