"""Logs a warning when a peer, the quorum or the leader is lost, and a line when it is back.

The monitor polls consensus, so it costs the hot path nothing and also works while nothing happens.
An outage is logged once, however long it lasts. Something that keeps failing and recovering is
logged at most once every `QUIET_S`, with the number of outages that were left out.
"""

import logging
from collections.abc import Callable

from timeball.cluster.raft.interface import Replica
from timeball.cluster.runtime.idle import IdlePacer

_log = logging.getLogger(__name__)

PERIOD_S = 0.25
STARTUP_S = 10.0
"""How long a node that has just started waits for its peers and a leader without a warning."""
QUIET_S = 30.0
"""The minimum time between two warnings about the same thing."""


class _Outages:
    """Tracks the outages of one thing, and decides which of them to log."""

    def __init__(self, started_s: float) -> None:
        self._next_warning_s = started_s + STARTUP_S
        self._seen = False
        self._lost_s: float | None = None
        self._warned = False
        self._unlogged = 0

    def lost(self, now_s: float, message: str) -> None:
        if self._lost_s is None:
            self._lost_s = now_s
        if not self._warned and now_s >= self._next_warning_s:
            earlier = f" ({self._unlogged} short outages were not logged)" if self._unlogged else ""
            _log.warning("%s%s", message, earlier)
            self._warned = True
            self._unlogged = 0
            self._next_warning_s = now_s + QUIET_S

    def present(self, now_s: float, message: str) -> bool:
        """Return whether the end of an outage was logged."""
        warned = self._warned
        if self._lost_s is not None and warned:
            _log.info("%s after %.1f s", message, now_s - self._lost_s)
        elif self._lost_s is not None and self._seen:
            self._unlogged += 1
        # The first contact ends the patience of the start, so the next loss is logged at once.
        if not self._seen:
            self._next_warning_s = now_s
        self._seen = True
        self._lost_s = None
        self._warned = False
        return warned


class ConnectivityMonitor:
    """Watches one node's view of its peers, the quorum and the leader."""

    def __init__(self, replica: Replica, clock: Callable[[], float]) -> None:
        """`replica` must have been started. `clock` is monotonic, in seconds."""
        self._replica = replica
        self._clock = clock
        self._peers = {peer.name: _Outages(clock()) for peer in replica.peers()}
        self._quorum = _Outages(clock())
        self._leadership = _Outages(clock())
        self._leader: str | None = None

    async def run(self, stopping: Callable[[], bool], pacer: IdlePacer) -> None:
        """Check periodically until `stopping` is true: a node that shuts down has lost nothing."""
        while not stopping():
            self.check()
            await pacer.sleep(PERIOD_S)

    def check(self) -> None:
        """Log what has changed since the last check."""
        now_s = self._clock()
        peers = self._replica.peers()
        # The members may have changed. A new one gets the time to start that the first ones had.
        self._peers = {one.name: self._peers.get(one.name) or _Outages(now_s) for one in peers}
        for peer in peers:
            if peer.connected:
                self._peers[peer.name].present(now_s, f"peer {peer.name} is reachable again")
            else:
                self._peers[peer.name].lost(now_s, f"peer {peer.name} is unreachable")
        members = self._replica.members
        absent = {one.name for one in peers if not one.connected}
        nodes = len(members.voters)
        reachable = len({*members.voters} - absent)
        if reachable >= members.quorum:
            self._quorum.present(now_s, "quorum restored")
        else:
            self._quorum.lost(
                now_s,
                f"no quorum: {reachable} of {nodes} nodes are reachable, and {members.quorum} "
                "are needed to accept or deliver jobs",
            )
        self._check_leader(now_s)

    def _check_leader(self, now_s: float) -> None:
        replica = self._replica
        # A node that is cut off still names its last leader for a while.
        leader = replica.leader if replica.quorum_seen else None
        if leader is None:
            previous = f"; the last one was node {self._leader}" if self._leader else ""
            self._leadership.lost(now_s, f"no leader{previous}")
            return
        logged = self._leadership.present(now_s, f"leader available again (node {leader})")
        # A leader logs its own election, and the end of an outage has named the leader already.
        if leader != self._leader and not logged and replica.role != "leader":
            _log.info("following node %s in term %d", leader, replica.term)
        self._leader = leader
