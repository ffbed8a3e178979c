"""Groups the lag of occurrences by the fault that was active at their due time."""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict

from timeball.bench.timetables.fault_plan import BEFORE_MS
from timeball.bench.verify.history import Delivered, FaultInjected, FaultRecovered
from timeball.bench.verify.run import Run

QUIET = "none"
"""The label for periods without a fault."""


def lags_ms(run: Run) -> dict[str, list[float]]:
    """Return the lag from each nominal time to its first delivery, by kind of fault.

    If two faults overlap, the later one counts. An occurrence due just before a fault counts
    towards that fault, because its grant was in flight.
    """
    injected = run.of(FaultInjected)
    starts = [event.at_us - BEFORE_MS * 1000 for event in injected]
    ends = {event.number: event.at_us for event in run.of(FaultRecovered)}
    first: dict[str, Delivered] = {}
    for delivery in run.of(Delivered):
        first.setdefault(delivery.execution_id, delivery)
    found: dict[str, list[float]] = defaultdict(list)
    for delivery in first.values():
        nominal_us = delivery.nominal_ms * 1000
        place = bisect_right(starts, nominal_us) - 1
        kind = QUIET
        if place >= 0 and nominal_us <= ends.get(injected[place].number, nominal_us):
            kind = injected[place].kind
        found[kind].append((delivery.at_us - nominal_us) / 1000)
    return dict(found)
