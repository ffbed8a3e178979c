"""The rule `repeats`: each start of an execution after its first has a cause.

"At least once" allows another start only if the earlier holder has failed, released or suspended
the execution, has died, or has let its lease run out. Only what the holders did and saw counts as
evidence. The cluster's records do not: they would call a lease "released" that it had taken away.

None of this excuses a worker that has dropped the success of a handler; see `_dropped_successes`.
"""

from collections import defaultdict
from collections.abc import Iterable
from itertools import pairwise
from math import inf

from timeball.bench.verify.checkers import Finding
from timeball.bench.verify.history import (
    Event,
    HandlerReturned,
    HandlerStarted,
    LeasePromised,
    ProcessSignalled,
    ReportAnswered,
    ReportSent,
    WorkerRetired,
)
from timeball.bench.verify.run import grouped

_GIVING_UP = ("fail", "release", "suspend")
_ROUNDING_US = 1_000
"""The cluster counts leases in whole milliseconds."""
_OVERTAKEN_US = 1_000_000
"""Successes that are closer together may be in flight side by side."""
_SILENT_US = 30_000_000
"""Longer than any freeze of a worker."""


def check_repeats(events: Iterable[Event]) -> Finding:
    """Examine each start after the first of its execution."""
    events = list(events)
    dropped = _dropped_successes(events)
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
            # Sending is enough: the cluster may apply the report although its response is lost.
            case ReportSent() if event.kind in _GIVING_UP:
                given_up_us[event.token] = min(given_up_us.get(event.token, inf), event.at_us)
            case ProcessSignalled(signal="kill"):
                died_us[event.process] = event.at_us
    finding = Finding("repeats")
    # Tokens rise with each lease, whereas a frozen worker may record its start after a later one.
    in_order = (starts[token] for token in sorted(starts))
    for execution_id, holders in grouped(in_order, lambda start: start.execution_id).items():
        for earlier, later in finding.examine(pairwise(holders)):
            ends_us = promised_us[earlier.token] - _ROUNDING_US
            left_us = min(given_up_us.get(earlier.token, inf), died_us.get(earlier.source, inf))
            if earlier.token in dropped:
                finding.violated(
                    execution_id,
                    f"{later.source} started it with token {later.token}, after {earlier.source}"
                    f" had finished it with token {earlier.token} and dropped the outcome",
                )
            elif later.at_us < min(ends_us, left_us):
                finding.violated(
                    execution_id,
                    f"{later.source} started it with token {later.token} at {later.at_us} us,"
                    f" though {earlier.source} had not given up token {earlier.token}, whose lease"
                    f" had {(ends_us - later.at_us) // 1000} ms left",
                )
    return finding


def _dropped_successes(events: list[Event]) -> set[int]:
    """Return the tokens of the successes that got no response, although they could have.

    A worker may die with a success that still waits for a node. It has dropped one if it has
    delivered a later success, has retired, or has lived on without any report in flight.
    """
    returned = [x for x in events if isinstance(x, HandlerReturned)]
    # Any verdict counts, also "stale": a worker whose report is refused has not dropped it.
    answered = {x.token for x in events if isinstance(x, ReportAnswered)}
    waiting = {x.source for x in events if isinstance(x, ReportSent) and x.token not in answered}
    retired = {x.source for x in events if isinstance(x, WorkerRetired)}
    signals = (x for x in events if isinstance(x, ProcessSignalled))
    died_us = {x.process: x.at_us for x in signals if x.signal == "kill"}
    delivered_us = {x.source: x.at_us for x in returned if x.token in answered}
    end_us = max((x.at_us for x in events), default=0)

    def is_dropped(one: HandlerReturned) -> bool:
        is_overtaken = delivered_us.get(one.source, 0) > one.at_us + _OVERTAKEN_US
        has_lived_on = died_us.get(one.source, end_us) > one.at_us + _SILENT_US
        return is_overtaken or one.source in retired or (has_lived_on and one.source not in waiting)

    return {one.token for one in returned if one.token not in answered and is_dropped(one)}
