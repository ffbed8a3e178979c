"""Notices that nodes stall: elections repeat, or the syncs of a journal keep taking long."""

from collections import deque
from collections.abc import Callable, Iterator

from timeball.cluster.health.node_health import Found
from timeball.cluster.raft.interface import Member

WINDOW_MINUTES = 10
MIN_ELECTIONS = 3
"""One failure of a leader may take two elections, if the votes are split."""
SLOW_SYNC_S = 1.0
"""During a longer sync the node blocks its event loop; see `JournalSync.tick`."""
MIN_SLOW_SYNCS = 3
SLOW_WINDOW_S = 60.0
"""A disk is reported while it has had that many slow syncs within this time."""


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


class SlowDiskMonitor:
    """A source of problems. The node passes it the duration of each sync of its journal."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._slow: deque[tuple[float, float]] = deque(maxlen=MIN_SLOW_SYNCS)
        """When each of the latest slow syncs ended, and how long it took."""

    def synced(self, took_s: float) -> None:
        if took_s >= SLOW_SYNC_S:
            self._slow.append((self._clock(), took_s))

    def problems(self) -> Iterator[Found]:
        """Report that the disk has recently been slow."""
        since_s = self._clock() - SLOW_WINDOW_S
        recent_s = [took_s for ended_s, took_s in self._slow if ended_s > since_s]
        if len(recent_s) == MIN_SLOW_SYNCS:
            text = (
                f"syncs of its journal took up to {max(recent_s):.1f} s, and requests to this node"
                " wait meanwhile; check its disk, or give it a faster one"
            )
            yield "disk_slow", "warning", text
