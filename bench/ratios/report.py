"""A ratio of two series of measurements, and its limit."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from statistics import median
from typing import NamedTuple, NoReturn

import click
import msgspec

from timeball.bench.harness.console import EXIT_BROKEN
from timeball.bench.harness.machine import machine, versions


class Ratio(NamedTuple):
    """Measurements of a workload and of its baseline, one pair per round, in milliseconds."""

    name: str
    measured_ms: list[float]
    baseline_ms: list[float]
    limit: float

    @property
    def ratios(self) -> list[float]:
        """The ratio in each round."""
        return [one / base for one, base in zip(self.measured_ms, self.baseline_ms, strict=True)]

    @property
    def holds(self) -> bool:
        """Whether the median ratio is within the limit."""
        return median(self.ratios) <= self.limit


def report_and_exit(results: Sequence[Ratio], as_json: bool) -> NoReturn:
    """Print the results, and exit with 1 if a ratio exceeds its limit."""
    if as_json:
        rows = [one._asdict() | {"ratio": median(one.ratios), "ok": one.holds} for one in results]
        document = {"ratios": rows, "versions": versions(), "machine": machine()}
        click.echo(msgspec.json.encode(document))
    else:
        for one in results:
            rounds = ", ".join(f"{ratio:.2f}" for ratio in one.ratios)
            click.echo(
                f"{one.name}: {median(one.measured_ms):,.2f} ms against"
                f" {median(one.baseline_ms):,.2f} ms; ratio {median(one.ratios):.2f} ({rounds}),"
                f" limit {one.limit:g}{'' if one.holds else ': FAILED'}"
            )
    sys.exit(0 if all(one.holds for one in results) else EXIT_BROKEN)
