"""The messages between Raft members. Every message carries its sender's term.

Fields are positional on the wire: add new ones at the end, with a default.
"""

import msgspec

from timeball.cluster.raft.interface import MemberStatus
from timeball.cluster.raft.members import ClusterMember, Members


class PreVoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Asks whether the peer would vote for the sender, before the sender raises its term."""

    term: int
    last_index: int
    last_term: int


class PreVoteReply(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """`asked_term` repeats the request's term."""

    term: int
    # A refusal has the voter's term in `term`. The candidate matches a reply to its ballot by this.
    asked_term: int
    granted: bool


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Requests a vote in `term`. `transfer` is set if the leader asked for this election."""

    term: int
    last_index: int
    last_term: int
    # Voters that still hear a leader refuse every other request.
    transfer: bool


class VoteReply(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """A granted vote is for `term`, and durable at its sender."""

    term: int
    granted: bool


class Append(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The entries that follow `prev_index`; none in a heartbeat."""

    term: int
    prev_index: int
    prev_term: int
    commit_index: int
    entries: list[tuple[int, bytes]]
    """Term and data of each."""
    round: int = 0
    """The leader's latest ReadIndex round; 0 from a release without strong reads."""
    notice: bool = False
    """Whether it only announces the commit index, so that accepting it needs no reply."""


class AppendReply(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The reply to an `Append`.

    If accepted, the follower's log matches the leader's up to `index` and is durable up to there.

    If rejected, `index` echoes the request's `prev_index`, which the log does not hold with that
    term. `hint_index` and `hint_term` say where to probe next: the first entry of the term found
    there or, with term 0, the index after the end of the log.

    `incarnation` is the id of the sender's disk. `votes` says whether it is durably a voter.
    """

    term: int
    accepted: bool
    index: int
    hint_index: int = 0
    hint_term: int = 0
    round: int = 0
    """The highest round among the requests that this reply covers."""
    # An emptied disk has lost what its node acknowledged. So the leader drops a previous disk's
    # late replies, and counts none of a new one's before its admission.
    incarnation: int = 0
    votes: bool = True
    # The cluster's level rises only as far as every member supports.
    level: int = 1
    """The highest feature level that the sender's release supports."""
    has_history: bool = True
    """False from a non-voter that has not copied the history yet."""
    has_space: bool = True
    """False from a node that is low on disk space, and so would ignore a `TimeoutNow`."""


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """A chunk of the snapshot file that covers the log up to `index` and has `size` bytes."""

    term: int
    index: int
    # A follower whose log has this term at `index` has all that the snapshot covers.
    last_term: int
    size: int
    offset: int
    data: bytes


class SnapshotReply(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Acknowledges `received` bytes. If `installed`, the state is durable at `index`."""

    term: int
    index: int
    received: int
    installed: bool
    incarnation: int = 0
    votes: bool = True


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Transfers leadership: the receiver starts an election at once."""

    term: int


class ReadRequest(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Requests a read index."""

    term: int
    # The reply echoes it, because the index for an earlier request may be too old for this one.
    number: int


class ReadReply(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Everything committed when request `number` arrived is at or below `index`."""

    term: int
    number: int
    index: int


class Introduction(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Announces the sender's disk and member status. It is valid in any term.

    `founders` are the cluster's or, from a blank disk, the blank disks it sees, including itself.
    """

    term: int
    incarnation: int
    standing: MemberStatus
    founders: dict[str, int]
    answers_clock_probes: bool = False
    """Always true, and unread. It keeps the positions of the later fields."""
    accepts_asides: bool = False
    """False from a node without an archive."""
    state_capacity: int = 0
    """The bytes of state that the sender's memory can hold; 0 if unknown."""
    added_index: int = 0
    """The log index of the change that added the sender, as stored on its disk."""
    members: Members | None = None
    """The newest members that the sender knows to be committed, if they have ever changed."""
    in_file: ClusterMember | None = None
    """The sender in the file that it was started with, and so the addresses that it uses."""
    report: bytes = b""
    """See `Replica.announce`. Raft does not read it."""


class Admission(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """From the leader: the joining disk becomes a voter if it holds `index` durably."""

    term: int
    # The node's disk may have been replaced again meanwhile, and only this one is admitted.
    incarnation: int
    index: int
    founders: dict[str, int]
    added_index: int = 0


class ClockProbe(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """Asks for the peer's clock. It claims no term, and neither does the reply."""

    term: int
    # It names a round. Only the replies of one round are compared with each other.
    number: int


class ClockReply(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """The sender's clocks when the probe arrived, in epoch milliseconds."""

    term: int
    number: int
    wall_ms: int
    confirmed_ms: int | None
    """The time that the sender uses, if a majority has confirmed it."""
    skewed: bool
    """Whether the sender ignores its wall clock."""


class Aside(msgspec.Struct, frozen=True, array_like=True, tag=16):
    """Bytes for another part of the peer's node. It claims no term, and Raft does not read it."""

    term: int
    data: bytes


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=17):
    """From the leader to a joining disk: the change at `added_index` added its node."""

    term: int
    added_index: int


class RemovalNotice(msgspec.Struct, frozen=True, array_like=True, tag=18):
    """The committed change at `index` removed the receiver's name. It claims no term."""

    term: int
    index: int
    # If so, a disk that is not a voter ignores the notice: it may be the name's new one.
    added_again: bool


# An older release closes the connection on a tag that it does not know. So a new message is sent
# only to a peer that has shown support for it, as in its `Introduction`.
type Message = (
    PreVoteRequest
    | PreVoteReply
    | VoteRequest
    | VoteReply
    | Append
    | AppendReply
    | SnapshotChunk
    | SnapshotReply
    | TimeoutNow
    | ReadRequest
    | ReadReply
    | Introduction
    | Admission
    | ClockProbe
    | ClockReply
    | Aside
    | Welcome
    | RemovalNotice
)
