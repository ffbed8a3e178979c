"""Notices that a node keeps falling behind, and reports it as a problem with its causes."""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from statistics import fmean
from typing import NamedTuple

from timeball.cluster.health.bottlenecks import (
    INSTALL_COMPILED,
    CpuTime,
    because,
    cpu_shortage,
    find_causes,
)
from timeball.cluster.health.node_health import Found

PERIOD_S = 1.0
PERIODS = 10
MIN_BEHIND = 5
"""A node is reported if it was behind in five of its last ten periods. A burst is shorter."""
SHOWN_S = 30.0
"""The problem stays for this long afterwards, so that it does not flap."""
LATE_MS = 100
MIN_UNAPPLIED = 100
MIN_BUSY = 0.5
"""If the node's loop is busy for less of the time, late jobs have waited for something else."""


class Reading(NamedTuple):
    """A node's counters at one time."""

    cpu: CpuTime
    refusals: int
    """Requests that were refused because the node was congested."""
    deliveries: int
    fire_lag_ms: float
    """The sum over all deliveries."""
    unapplied: int
    """Committed entries that the node has not applied yet."""


class _Period(NamedTuple):
    symptom: str
    """How the node was behind; empty if it kept up."""
    cpu: CpuTime
    mean_sync_ms: float
    longest_sync_ms: float


class OverloadMonitor:
    """A source of problems. It has no timer: the health monitor calls it several times a period."""

    def __init__(self, core: str, clock: Callable[[], float], read: Callable[[], Reading]) -> None:
        self._core = core
        self._clock = clock
        self._read = read
        self._last = read()
        self._last_s = clock()
        self.syncs_s: deque[float] = deque(maxlen=10_000)
        """The durations of this period's journal syncs. The node appends them."""
        self._periods: deque[_Period] = deque(maxlen=PERIODS)
        self._text = ""
        self._shown_until_s = self._last_s

    def problems(self) -> Iterator[Found]:
        """Report that the node has recently fallen behind."""
        now_s = self._clock()
        if now_s - self._last_s >= PERIOD_S:
            period = self._end_period(now_s)
            self._periods.append(period)
            behind = [one for one in self._periods if one.symptom]
            # The latest period must be one of them, so that a node that has recovered extends no
            # report.
            if period.symptom and len(behind) >= MIN_BEHIND:
                remedy = f": {INSTALL_COMPILED}" if self._would_compiling_help(behind) else ""
                self._text = f"{period.symptom}, {because(self._causes(behind))}{remedy}"
                self._shown_until_s = now_s + SHOWN_S
        if now_s < self._shown_until_s:
            yield "overload", "warning", self._text

    def _end_period(self, now_s: float) -> _Period:
        before = self._last
        after = self._read()
        syncs_s = self.syncs_s or [0.0]
        cpu = after.cpu.shares_since(before.cpu, now_s - self._last_s)
        period = _Period("", cpu, 1000 * fmean(syncs_s), 1000 * max(syncs_s))
        self._last = after
        self._last_s = now_s
        self.syncs_s.clear()
        return period._replace(symptom=self._symptom(before, after, period))

    def _symptom(self, before: Reading, after: Reading, period: _Period) -> str:
        # Only congestion causes these refusals, so they need no measured cause.
        if after.refusals > before.refusals:
            return "it refused new jobs"
        if not self._causes([period]):
            return ""  # jobs also wait for workers, and a follower for a snapshot
        # A backlog that shrinks is a node that is catching up, as after a restart.
        if after.unapplied > max(before.unapplied, MIN_UNAPPLIED):
            return f"it fell {after.unapplied:,} log entries behind"
        deliveries = max(1, after.deliveries - before.deliveries)
        late_ms = (after.fire_lag_ms - before.fire_lag_ms) / deliveries
        if late_ms >= LATE_MS and sum(period.cpu) >= MIN_BUSY:
            return f"it delivered jobs {late_ms:,.0f} ms late"
        return ""

    def _causes(self, periods: Sequence[_Period]) -> list[str]:
        mean_sync_ms = fmean(one.mean_sync_ms for one in periods)
        longest_sync_ms = max(one.longest_sync_ms for one in periods)
        return find_causes(self._core, _shortage(periods), mean_sync_ms, longest_sync_ms)

    def _would_compiling_help(self, periods: Sequence[_Period]) -> bool:
        # The compiled core saves only CPU time. It is also advised if no cause was measured.
        is_only_the_disk = bool(self._causes(periods)) and not _shortage(periods)
        return self._core == "interpreted" and not is_only_the_disk


def _shortage(periods: Sequence[_Period]) -> str | None:
    running, waiting = zip(*(one.cpu for one in periods), strict=True)
    return cpu_shortage({"it": CpuTime(fmean(running), fmean(waiting))})
