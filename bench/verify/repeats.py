"""The rule `repeats`: each start of an execution after its first has a cause.

"At least once" allows another start only if the earlier holder has failed, released or suspended
the execution, has died, or has let its lease run out. Only what the holders did and saw counts as
evidence. The cluster's records do not: they would call a lease "released" that it had taken away.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import pairwise
from math import inf

from timeball.bench.verify.checkers import Finding
from timeball.bench.verify.history import (
    Event,
    HandlerStarted,
    LeasePromised,
    ProcessSignalled,
    ReportSent,
)
from timeball.bench.verify.run import grouped

_GIVING_UP = ("fail", "release", "suspend")
_ROUNDING_US = 1_000
"""The cluster counts leases in whole milliseconds."""


def check_repeats(events: Iterable[Event]) -> Finding:
    """Examine each start after the first of its execution."""
    starts: dict[int, HandlerStarted] = {}
    promised_us: defaultdict[int, int] = defaultdict(int)
    given_up_us: dict[int, float] = {}
    died_us: dict[str, int] = {}
    for event in events:
        match event:
            case HandlerStarted():
                starts.setdefault(event.token, event)
            case LeasePromised():
                promised_us[event.token] = max(promised_us[event.token], event.until_us)
            case ReportSent() if event.kind in _GIVING_UP:
                given_up_us[event.token] = min(given_up_us.get(event.token, inf), event.at_us)
            case ProcessSignalled(signal="kill"):
                died_us[event.process] = event.at_us
    finding = Finding("repeats")
    in_order = (starts[token] for token in sorted(starts))
    for execution_id, holders in grouped(in_order, lambda start: start.execution_id).items():
        for earlier, later in finding.examine(pairwise(holders)):
            ends_us = promised_us[earlier.token] - _ROUNDING_US
            left_us = min(given_up_us.get(earlier.token, inf), died_us.get(earlier.source, inf))
            if later.at_us < min(ends_us, left_us):
                finding.violated(
                    execution_id,
                    f"{later.source} started it with token {later.token} at {later.at_us} us,"
                    f" though {earlier.source} had not given up token {earlier.token}, whose lease"
                    f" had {(ends_us - later.at_us) // 1000} ms left",
                )
    return finding
