"""Measures the delivery gaps that faults cause, as workers observed them.

A fault's gap runs from its injection to the first delivery of a job that became due after it. If
the fault left no majority, the gap is counted from the repair and includes process start-up. The
silence is the longest time without any delivery before the cluster recovered.
"""

from __future__ import annotations

import itertools
from bisect import bisect_right

import msgspec

from timeball.bench.chaos.plan import KINDS
from timeball.bench.verify.history import Delivered, FaultHealed, FaultInjected, FaultRecovered
from timeball.bench.verify.run import Run

AHEAD_US = 25_000
"""Work due within this time after a fault may have been leased ahead, before the fault."""


class Gap(msgspec.Struct, frozen=True):
    """The delays caused by one fault, in milliseconds. None means that no delivery followed."""

    kind: str
    number: int
    first_fire_ms: float | None
    silence_ms: float | None


def gaps(run: Run) -> list[Gap]:
    """Measure every fault that the cluster recovered from, in order."""
    received = sorted(run.of(Delivered), key=lambda delivery: delivery.at_us)
    arrivals_us = [delivery.at_us for delivery in received]
    healed = {event.number: event.at_us for event in run.of(FaultHealed)}
    recovered = {event.number: event.at_us for event in run.of(FaultRecovered)}
    found = []
    for injected in run.of(FaultInjected):
        if injected.number not in recovered:
            continue
        since = injected.at_us
        if KINDS[injected.kind].gap_from == "healing":
            since = healed[injected.number]
        first = next(
            (
                delivery.at_us - since
                for delivery in received[bisect_right(arrivals_us, since) :]
                if delivery.due_ms * 1000 >= since + AHEAD_US
            ),
            None,
        )
        start = bisect_right(arrivals_us, injected.at_us)
        end = bisect_right(arrivals_us, recovered[injected.number])
        inside = arrivals_us[start : end + 1]
        silence = max(
            (later - earlier for earlier, later in itertools.pairwise([injected.at_us, *inside])),
            default=None,
        )
        found.append(Gap(injected.kind, injected.number, _ms(first), _ms(silence)))
    return found


def _ms(span_us: int | None) -> float | None:
    return None if span_us is None else round(span_us / 1000, 1)
