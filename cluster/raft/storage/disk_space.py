"""Classifies a node's free disk space.

    plenty   no restrictions
    low      below `min_free_bytes`: the node follows and votes, and leads only to hand over
    full     below a quarter of that, or a write failed: the node accepts no more entries

The thresholds detect a filling disk while writes still succeed. Recovery needs more space than the
threshold, so the state does not flap. The file system's figure may not apply to this process
(quotas, reserved blocks), so after a failed write only a successful write ends `full`.

A full node grants no vote, and only reports that it is alive. Running out of inodes counts as full.
"""

from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.interface import DiskState

_FULL_SHARE = 0.25
_RETURN_SHARE = 1.25
"""The multiple of a threshold that free space must reach to recover."""


class DiskSpace:
    """The disk space state of one node."""

    def __init__(self, settings: RaftSettings) -> None:
        self._mark = settings.min_free_bytes
        self._every_s = settings.disk_check_s
        self._next_look = float("-inf")
        self.free_bytes = 0
        self.room: DiskState = "plenty"
        self.refused = False
        """Whether the latest write failed for lack of space."""

    @property
    def low(self) -> bool:
        """Whether free space is too low for this node to be the leader. Also true when full."""
        # A leader takes new work, which would use up the space that is left to store votes, entries
        # and a snapshot. So it stops earlier than a follower.
        return self.room != "plenty"

    @property
    def full(self) -> bool:
        return self.room == "full"

    def due(self, now: float) -> bool:
        """Return True once per check interval."""
        if now < self._next_look:
            return False
        self._next_look = now + self._every_s
        return True

    def found(self, free_bytes: int) -> None:
        self.free_bytes = free_bytes
        self._judge()

    def write_failed(self) -> None:
        self.refused = True
        self._judge()

    def write_succeeded(self) -> None:
        # While `refused` is set, the disk monitor tries a write at each check, and then calls this.
        self.refused = False
        self._judge()

    def _judge(self) -> None:
        if self.refused or self._under(self._mark * _FULL_SHARE, self.full):
            self.room = "full"
        else:
            self.room = "low" if self._under(self._mark, self.low) else "plenty"

    def _under(self, mark: float, already: bool) -> bool:
        return self.free_bytes < mark * (_RETURN_SHARE if already else 1)
