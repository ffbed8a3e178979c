"""The leader's view of one follower's log, and what it may send next.

    probing      searching for the index where the logs agree; one empty message in flight
    replicating  the logs agree up to `match`; entries are pipelined within the send window
    installing   the follower needs a snapshot; chunks are sent within the same window

The names and the flow follow the Raft paper, §5.3 and §7; the three states are those of etcd's
tracker. An acknowledgement never moves `next` back. Only a rejection, a timeout or a new connection
does.
"""

import enum

from timeball.cluster.raft.core.flow_control import SendWindow
from timeball.cluster.raft.storage.snapshots import Snapshot
from timeball.cluster.raft.transport.messages import AppendReply


class State(enum.Enum):
    """The replication state of a follower."""

    PROBING = "probing"
    REPLICATING = "replicating"
    INSTALLING = "installing"


PROBING, REPLICATING, INSTALLING = State
"""Module-level aliases, which are ten times faster to read than enum members."""


class FollowerProgress:
    """One follower, as its leader sees it.

    These hold until the leader closes it:

    - `match` is the highest index that the disk `incarnation` has acknowledged. Only `restart`
      lowers it. That disk is never in `_gone`.
    - `match < next` while probing or replicating. While replicating, the entries between the two
      are in flight.
    - `snapshot` is set exactly while installing, and `snapshot_acked <= snapshot_sent`.

    Example: a new leader has 10 entries, and the follower has the first 7.

        event                         state         match   next
        the term begins               probing       0       11
        the probe at 10 is refused    probing       0       8
        the probe at 7 is accepted    replicating   7       8
        8 to 10 are sent              replicating   7       11
        they are acknowledged         replicating   10      11
    """

    def __init__(self, next_index: int, now: float, window: SendWindow) -> None:
        self.window = window
        self.match = 0
        self._earlier_match = 0
        """The highest `match` of this disk on earlier connections."""
        self.incarnation: int | None = None
        """The id of the follower's disk; None until it has replied."""
        self.votes = True
        """Whether its replies count. True at first, which is safe because `match` is 0."""
        self.join_index: int | None = None
        """The entry that a joining disk and a majority must hold before the disk may vote."""
        self.next = next_index
        self.state = PROBING
        self.last_response = now
        self.level: int | None = None
        """The feature level that the follower supports, or None until it reports one."""
        self.has_history = False
        """Whether a non-voter has reported that it has copied the history."""
        self.has_space = True
        """Whether it has the disk space to lead, by its latest reply."""
        self.sent_at = float("-inf")
        """When the last message was sent."""
        self.commit_sent = 0
        self.snapshot: Snapshot | None = None
        self.snapshot_acked = 0
        self.snapshot_sent = 0
        self.snapshot_moved_at = now
        """When the transfer last advanced, or the follower was last asked about it."""
        self.snapshot_queried = False
        """Whether the follower was asked how much it has, and has reported no progress since."""
        self.catching_up = False
        """True from the start of a snapshot transfer until the follower has caught up."""
        self._awaiting = False
        self._gone: set[int] = set()
        """The ids of the follower's previous disks."""

    def recognise(self, incarnation: int, votes: bool, next_index: int) -> bool:
        """Record which disk replied. Return whether it is the follower's current disk.

        Progress never carries over between disks: late replies from a previous disk are dropped,
        and a new disk is probed from scratch.
        """
        if incarnation == self.incarnation:
            # A disk that is a voter stays one, so a late reply from before its admission is
            # outdated.
            self.votes = self.votes or votes
            return True
        if incarnation in self._gone:
            return False
        if self.incarnation is not None:
            self._gone.add(self.incarnation)
            self.restart(next_index)
            self._earlier_match = 0
        self.incarnation = incarnation
        self.votes = votes
        # The previous disk may have acknowledged entries after its join entry, so this one needs
        # its own.
        self.join_index = None
        return True

    def returned(self, incarnation: int, votes: bool) -> bool:
        """Record a disk that has connected. Return whether to accept its replies.

        A previous disk may come back, but not as a voter if its replacement became one: it then
        lacks entries that the node has acknowledged.
        """
        if not (votes and self.votes):
            self._gone.discard(incarnation)
        return incarnation not in self._gone

    @property
    def admissible(self) -> bool:
        """Whether a joining disk holds its join entry."""
        return not self.votes and self.join_index is not None and self.match >= self.join_index

    @property
    def snapshot_share(self) -> float | None:
        """The acknowledged fraction of the snapshot being sent, or None."""
        if self.snapshot is None:
            return None
        return self.snapshot_acked / max(1, self.snapshot.size)

    def restart(self, next_index: int) -> None:
        """Start over on a new connection: the follower may have lost everything."""
        self._earlier_match = max(self._earlier_match, self.match)
        self.match = 0
        # The follower may have restarted with another release, even an older one.
        self.level = None
        self.catching_up = False
        self.become_probing(next_index)

    def become_probing(self, next_index: int) -> None:
        self.next = max(next_index, 1)
        self.state = PROBING
        self._awaiting = False
        self.window.restart()
        self.close()

    def become_installing(self, snapshot: Snapshot, now: float) -> None:
        self.close()
        self.state = INSTALLING
        self.snapshot = snapshot
        # The leader now keeps the entries after this snapshot. Otherwise a transfer that outlasts
        # the next snapshot would be followed by another, for ever.
        self.catching_up = True
        self.rewind_snapshot(0, now)

    def rewind_snapshot(self, received: int, now: float) -> None:
        """Continue from `received` bytes: whatever was sent beyond them is lost."""
        self.snapshot_acked = self.snapshot_sent = received
        self.snapshot_moved_at = now
        self.snapshot_queried = False
        self.window.restart()

    def snapshot_advanced(self, received: int, now: float) -> None:
        """The follower has `received` bytes, possibly from an earlier connection."""
        self.snapshot_acked = received
        self.snapshot_sent = max(self.snapshot_sent, received)
        self.snapshot_moved_at = now
        self.snapshot_queried = False
        self.window.acknowledged(received, now)

    @property
    def needed_index(self) -> int:
        """The follower needs the entries after this index."""
        return self.match if self.snapshot is None else self.snapshot.position.index

    def close(self) -> None:
        """Close the snapshot that was being sent."""
        if self.snapshot is not None:
            self.snapshot.close()
            self.snapshot = None

    @property
    def may_probe(self) -> bool:
        return self.state is PROBING and not self._awaiting

    @property
    def may_replicate(self) -> bool:
        """Whether entries may be sent now."""
        return self.state is REPLICATING and self.window.has_room

    def sent(self, last_index: int, size: int, commit_index: int, now: float) -> None:
        """Record that the entries from `next` to `last_index` were sent."""
        self.sent_at = now
        self.commit_sent = commit_index
        if self.state is PROBING:
            self._awaiting = True
        elif self.state is REPLICATING and last_index >= self.next:
            self.window.sent(last_index, size, now)
            self.next = last_index + 1

    def accepted(self, index: int) -> bool:
        """Record an acknowledgement received at `last_response`. Return whether `match` rose."""
        news = index > self.match
        self.match = max(self.match, index)
        if self.state is PROBING:
            self.state = REPLICATING
            self._awaiting = False
            self.next = self.match + 1
        elif self.state is REPLICATING:
            self.next = max(self.next, self.match + 1)
            self.window.acknowledged(index, self.last_response)
        return news

    def refused(self, reply: AppendReply, next_index: int) -> bool:
        """Record a rejection and probe at `next_index`. Return False if it is stale."""
        # This also drops a refusal at index 0, by which a slow or full follower says that it is
        # alive.
        if self.state is INSTALLING or reply.index <= self.match:
            return False
        # Each append in flight is refused in turn. Only the reply to the latest probe is news.
        if self.state is PROBING and reply.index != self.next - 1:
            return False
        self.become_probing(max(self.match + 1, min(next_index, reply.index)))
        return True

    def reveals_rollback(self, refusal: AppendReply) -> bool:
        """Return True, once, if the disk lacks an entry that it has acknowledged."""
        # With a term, the hint is where a conflicting run begins, and part of that run may be
        # valid. Without one, it is the first index beyond the follower's log.
        missing_index = refusal.index if refusal.hint_term else refusal.hint_index
        if not 0 < missing_index <= self._earlier_match:  # a reply to an old term has no hint
            return False
        self._earlier_match = 0
        return True

    def installed(self, index: int) -> None:
        """The follower's state is durable at the snapshot's `index`."""
        self.match = max(self.match, index)
        self.become_probing(self.match + 1)
