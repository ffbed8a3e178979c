"""Notices that a node's syncs keep taking so long that they stall its callers."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

from timeball.cluster.health.node_health import Found

SLOW_SYNC_S = 1.0
"""During a longer sync the node blocks its event loop; see `JournalSync.tick`."""
MIN_SLOW_SYNCS = 3
WINDOW_S = 60.0
"""A disk is reported while it has had that many slow syncs within this time."""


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
        since_s = self._clock() - WINDOW_S
        recent_s = [took_s for ended_s, took_s in self._slow if ended_s > since_s]
        if len(recent_s) == MIN_SLOW_SYNCS:
            text = (
                f"syncs of its journal took up to {max(recent_s):.1f} s, and requests to this node"
                " wait meanwhile; check its disk, or give it a faster one"
            )
            yield "disk_slow", "warning", text
