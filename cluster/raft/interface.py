"""The interfaces between consensus and the rest of a node.

Consensus handles only bytes. Changes of the members and empty entries, such as the barrier that a
new leader writes, are internal. They never reach the state machine, so the indexes passed to
`apply` increase but have gaps.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from typing import Literal, Protocol

import msgspec

from timeball.cluster.raft.members import ClusterMember, Members
from timeball.cluster.raft.observer import Applied, Observer

Role = Literal["leader", "follower", "candidate"]

MemberStatus = Literal["blank", "joining", "voter"]
"""What a member's disk counts for (decision 0014). The protocol calls it `standing`.

    blank    it is empty and knows no cluster; it may help to bootstrap one
    joining  it receives entries and snapshots, but does not vote or count towards a commit
    voter    it holds everything that this node has ever acknowledged
"""

DiskState = Literal["plenty", "low", "full"]
"""How much disk space a member has; see `storage.disk_space`."""

PromotionObstacle = Literal["connection", "log", "history", "upgrade"]
"""What a new member lacks before it may vote."""


class Stats(msgspec.Struct):
    """Counters only increase. A `last_` field describes the latest event, and is 0 before it."""

    elections: int = 0
    """Elections in which this node was a candidate."""
    unplanned_elections: int = 0
    """Elections that this node ran or voted in, except handovers and the cluster's first."""
    leaderships: int = 0
    entries_applied: int = 0
    read_rounds: int = 0
    """ReadIndex rounds that this node started as leader."""
    journal_bytes: int = 0
    snapshots_taken: int = 0
    snapshots_installed: int = 0
    snapshot_failures: int = 0
    snapshot_error: str = ""
    """Why the latest snapshot failed; empty if it did not."""
    last_snapshot_bytes: int = 0
    last_snapshot_s: float = 0.0
    """From its start until it was durable."""
    last_snapshot_index: int = 0
    """The log index of the newest snapshot: taken, installed or loaded at startup."""
    snapshot_under_way: bool = False


class Dump(Protocol):
    """An iterator over the chunks of a snapshot. Each step takes bounded time.

    So if the state has changed much meanwhile, a step may give b"", which is no chunk.
    """

    def __iter__(self) -> Iterator[bytes]: ...

    def __next__(self) -> bytes: ...

    def close(self) -> None:
        """Release the snapshot, whether or not it was read to the end."""


class Loading(Protocol):
    """A snapshot that is being loaded. Each step takes bounded time."""

    def add(self, chunk: bytes) -> None:
        """Load the next chunk.

        Raises:
            ValueError: The chunk is corrupted.
            NotImplementedError: The chunk is valid, but only a newer release can load it.
        """

    # Loading and freeing are done in steps, so that a follower keeps responding to heartbeats.
    def finish(self) -> Iterable[None]:
        """Replace the state. Raises ValueError, and changes nothing, if chunks are missing.

        Iterating over the result frees the previous state in small steps.
        """


class StateMachine(Protocol):
    """The replicated state: it reads no clock and never raises from `apply`."""

    is_unloaded: bool
    """True from `unload` until a snapshot is loaded. No entry may be applied meanwhile."""

    def apply(self, index: int, entry: bytes) -> Applied:
        """Apply one committed entry; the same bytes in the same order give the same state."""

    def dump(self) -> Dump:
        """Return the current state as chunks of at most `MAX_CHUNK_BYTES`.

        The chunks describe the state at the time of this call, even if entries are applied while
        they are read. Only one snapshot may be open at a time.
        """

    def load(self, chunks: Iterable[bytes]) -> None:
        """Replace the state with a snapshot, atomically. Raises the same errors as `Loading`."""

    def loading(self) -> Loading:
        """Start loading a snapshot. The current state stays in use until it is replaced."""

    def fits_beside(self, snapshot_bytes: int) -> bool:
        """Return whether memory surely holds this state and that of a snapshot of this size."""

    def unload(self) -> Iterable[None]:
        """Give up the state. Iterating over the result frees it in small steps."""

    def digest(self) -> str:
        """A hash of the whole state, equal on nodes that applied the same entries."""


MAX_CHUNK_BYTES = 16 * 1024 * 1024
"""The largest chunk that `StateMachine.dump` may yield."""


class PeerStatus(msgspec.Struct, frozen=True):
    """This node's view of a peer."""

    name: str
    connected: bool
    match_index: int | None
    """Only the leader knows this field and the next."""
    last_response_age_s: float | None
    standing: MemberStatus | None = None
    """Its member status and, in the next field, its disk's id; None until it reports them."""
    incarnation: int | None = None
    snapshot_share: float | None = None
    """The acknowledged fraction of the snapshot being sent to it, from 0 to 1."""
    level: int | None = None
    """The feature level that it supports, if it has reported one to this leader."""
    clock_skew_ms: int | None = None
    """How far its wall clock is ahead of this node's time; None if that is not measured."""
    state_capacity: int = 0
    """The bytes of state that its memory can hold; 0 if unknown."""
    waiting_for: PromotionObstacle | None = None
    """Why the leader has not promoted this non-voter yet. Only the leader knows it."""
    in_file: ClusterMember | None = None
    """Its addresses in the file that it was started with; None if it has not reported them."""
    report: bytes = b""
    """What it has announced on its current connection; see `Replica.announce`."""


class Replica(Protocol):
    """One Raft member, as the other layers of its node see it."""

    may_promote: Callable[[ClusterMember], bool]
    """Whether the voters can reach a new member. The leader does not promote it before."""

    @property
    def role(self) -> Role: ...

    @property
    def term(self) -> int: ...

    @property
    def leader(self) -> str | None:
        """The name of the leader as far as this node knows (maybe its own), else None."""

    # Leader work goes by this and not by `role`: before its barrier is applied, a leader's state
    # may lack committed entries.
    @property
    def leading_term(self) -> int | None:
        """The term in which this node is leader with its barrier applied, or None."""

    @property
    def applied_index(self) -> int: ...

    # Group commit sizes the next entries by this.
    @property
    def apply_s(self) -> float:
        """How long the latest entry took to apply, in seconds."""

    @property
    def commit_index(self) -> int: ...

    # `commit_index` never exceeds the local log, so it cannot show that a node lags. Readiness uses
    # this one.
    @property
    def known_commit_index(self) -> int:
        """The highest commit index that this node has heard of. It may exceed the local log."""

    @property
    def last_index(self) -> int: ...

    @property
    def quorum_seen(self) -> bool:
        """Whether this node is a leader with a live majority, or is in contact with a leader."""

    def peers(self) -> list[PeerStatus]:
        """Return the status of every other member, voting or not."""

    def announce(self, report: bytes) -> None:
        """Send a few KiB to the peers, now and whenever one connects. They may be lost."""

    @property
    def cluster_id(self) -> str:
        """The cluster's id. After the start, it is the one in the data directory."""

    @property
    def members(self) -> Members:
        """The members in effect: the latest change in the log, committed or not, else the file's.

        A node that lags gives the newer members that its peers report. On a new node, they may not
        list the node itself at first.
        """

    def add_member(self, name: str, raft: tuple[str, int], http: str) -> asyncio.Future[Members]:
        """Add a non-voter. The leader promotes it once it has caught up.

        This change and the next two wait for an earlier one to commit. Their futures complete
        with the members once the change is committed, also if it had been made before. They and
        `transfer_leadership` may raise:

        - NotLeader: nothing was changed; repeat the call on the leader.
        - ChangeRefused, UnknownMember: nothing was changed.
        - OutcomeUnknown: the change may or may not take effect; repeat the call.
        """

    def remove_member(self, name: str) -> asyncio.Future[Members]:
        """Remove a member.

        A leader that is asked to remove itself transfers leadership, and then raises NotLeader.
        """

    def move_member(
        self, name: str, raft: tuple[str, int] | None, http: str | None
    ) -> asyncio.Future[Members]:
        """Change a member's addresses. None keeps an address."""

    def transfer_leadership(self, name: str) -> asyncio.Future[Members]:
        """Make the voter `name` the leader. The future completes once this node follows it."""

    @property
    def standing(self) -> MemberStatus:
        """This node's member status."""

    @property
    def incarnation(self) -> int:
        """The random id of this node's data directory."""

    # `cluster_id` follows from names alone, so a cluster that is set up again has the same one.
    @property
    def founding_id(self) -> str:
        """Tells this cluster from any other, even of the same name; "" until it is known."""

    @property
    def obstacle(self) -> str | None:
        """Why this node cannot vote or no leader can be elected; None if all is well."""

    @property
    def room(self) -> DiskState:
        """The state of this node's disk space."""

    @property
    def free_bytes(self) -> int:
        """The free space on this node's disk at the last check."""

    def read(self, index: int, *, strong: bool) -> asyncio.Future[None]:
        """Return a future that completes when `index` is applied on this node.

        With `strong`, it also waits for everything that is committed now. It ends within
        `read_deadline_s`, and may raise:

        - TooManyReads: too many reads are waiting already.
        - NotConfirmed: no leader confirmed the commit index in time.
        - NotCaughtUp: this node did not apply the index in time.
        """

    def append(self, entry: bytes) -> int:
        """Append an entry to the leader's log, send it to the followers, and return its index.

        Raises:
            NotLeader, DiskFull: Nothing was written.
            OutcomeUnknown: The node halted part way.
            ValueError: The entry is empty or too large.
        """

    def announce_commit(self) -> None:
        """Tell the followers what is committed now, instead of waiting for an entry to carry it."""

    def halt(self, reason: str) -> None:
        """Stop this node permanently. The observers get the reason."""

    def add_observer(self, observer: Observer) -> None:
        """Observers are called in the order in which they were added."""


class Member(Replica, Protocol):
    """A replica with its life cycle and statistics, as its owner sees it."""

    stats: Stats
    observe_fsync: list[Callable[[float], None]]

    @property
    def waiting_reads(self) -> int:
        """The number of reads waiting for a read index or for entries to be applied."""

    # A leader steps down later than the others can elect a new one. Heartbeats extend leases
    # outside the log, so they must ask this first.
    def may_be_deposed(self) -> bool:
        """Return False if this node leads and has heard a majority too recently for an election."""

    async def start(self) -> None: ...

    async def stop(self) -> None: ...

    def take_snapshot(self) -> int: ...

    # An erase needs this, because erased values stay in the journal and in older snapshots.
    def compact(self, index: int) -> bool:
        """Work towards files that hold no entry up to an applied index, and no earlier state.

        Call it again and again, until it returns True.
        """


class Proposer(Protocol):
    """Receives the outcome of one operation: a future, or an object that acts synchronously."""

    def done(self) -> bool: ...

    def set_result(self, result: object, /) -> None: ...

    def set_exception(self, exception: BaseException, /) -> None: ...
