"""Notices that elections repeat, which they do if the nodes are too slow for their timeout."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from timeball.cluster.health.node_health import Found
from timeball.cluster.raft.interface import Member

WINDOW_MINUTES = 10
MIN_ELECTIONS = 3
"""One failure of a leader may take two elections, if the votes are split."""


class ElectionMonitor:
    """A source of problems. It has no timer: the health monitor calls it several times a second."""

    def __init__(self, member: Member, clock: Callable[[], float], timeout_ms: int) -> None:
        self._member = member
        self._clock = clock
        self._timeout_ms = timeout_ms
        self._counted = 0
        self._times_s: deque[float] = deque(maxlen=MIN_ELECTIONS)

    def problems(self) -> Iterator[Found]:
        """Report recent elections that no handover has caused."""
        now_s = self._clock()
        count = self._member.stats.unplanned_elections
        self._times_s += [now_s] * (count - self._counted)
        self._counted = count
        if len(self._times_s) == MIN_ELECTIONS and now_s - self._times_s[0] < 60 * WINDOW_MINUTES:
            text = (
                f"it has seen {MIN_ELECTIONS} or more unplanned elections in {WINDOW_MINUTES}"
                " minutes. Unless nodes have crashed, they or their network stall: give them more"
                " CPU time, or raise process.election_timeout_ms on every node; it is"
                f" {self._timeout_ms} here"
            )
            yield "elections", "warning", text
