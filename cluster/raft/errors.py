"""The exceptions of the consensus layer.

ConsensusError
├── NotLeader           nothing was proposed; retry on the leader
├── LevelTooLow         nothing was proposed; not all nodes support the operation yet
├── Overloaded          nothing was proposed; too many operations wait, or for too long
├── Expired             nothing was proposed; the deadline passed in the queue
├── DiskFull            nothing was proposed; this node's disk is full
├── EntryTooLarge       nothing was proposed; the operation exceeds the size of an entry
├── SnapshotInProgress  no snapshot was started; one is already being taken
├── NotConfirmed        nothing was read; no leader confirmed the commit index
├── NotCaughtUp         nothing was read; this node has not applied that far
├── TooManyReads        nothing was read; too many reads are waiting
├── ChangeRefused       nothing was changed; the change of members or of the leader is not possible
│   └── UnknownMember   no member has that name
├── OutcomeUnknown      the operation may or may not be applied; retry with its request id
├── Corrupted           a file is unreadable or invalid; the node must not start
├── Misconfigured       the data directory belongs to another node or member list
│   └── HeldElsewhere   a process that shares no file locks with this one uses the data directory
└── Halted              the node has stopped itself (fail-stop)
    └── Removed         the node was removed from its cluster; it must not start
"""

from pathlib import Path


class ConsensusError(Exception):
    """The base of all errors that the consensus layer raises on purpose."""


# The API forwards a request that fails with this. So it must never be raised for an operation that
# is in the log, which could then be applied twice.
class NotLeader(ConsensusError):
    """This node is not the leader; nothing was proposed. `leader` names the leader, if known."""

    def __init__(self, leader: str | None) -> None:
        super().__init__(f"not the leader; the leader is {leader or 'unknown'}")
        # It is also None on a leader that refuses writes during a handover or a repair of log time.
        self.leader = leader


class LevelTooLow(ConsensusError):
    """A feature needs a higher feature level than the cluster's; nothing was proposed.

    `awaited` is what a raise waits for, unless a member is known to support too little.
    """

    def __init__(self, feature: str, needed: int, level: int, awaited: str = "") -> None:
        # With `awaited` the level may still rise by itself, so the API makes the client retry.
        # Without it, `Services.require_level` responds with a conflict.
        remedy = f" until {awaited}: retry" if awaited else ": upgrade every node"
        super().__init__(
            f"{feature} needs feature level {needed}; the cluster is at level {level}{remedy}"
        )
        self.awaited = awaited
        self.needed = needed
        self.level = level


class Overloaded(ConsensusError):
    """The proposal queue is full, or drains too slowly for new work; nothing was proposed."""

    def __init__(self, retry_after_ms: int = 0) -> None:
        super().__init__("the leader is overloaded: too many writes are waiting; retry later")
        self.retry_after_ms = retry_after_ms
        """When new work may be accepted again; 0 if that is not known."""


class Expired(ConsensusError):
    """The proposal's deadline passed before it was written to the log; it was not applied."""

    def __init__(self) -> None:
        super().__init__("the deadline passed before the proposal was written to the log")


# This is only the default of `RaftSettings.no_space_error`. A directory's node has its own text.
NO_SPACE_TO_LEAD = (
    "this node is low on disk space and no other node is the leader; free some space, or lower "
    "`process.min_free_mib`"
)


# The engine carries on after this, whereas an OSError halts it. So it may be raised only before
# anything has changed.
class DiskFull(ConsensusError):
    """The disk is full, or too low on space for a leader; nothing was written."""


class EntryTooLarge(ConsensusError):
    """One operation alone is larger than an entry may be; nothing was proposed."""

    def __init__(self, size: int, limit: int) -> None:
        super().__init__(f"the operation takes {size} bytes, an entry holds at most {limit}")


class SnapshotInProgress(ConsensusError):
    """This node is taking a snapshot already; `index` is its position."""

    def __init__(self, index: int) -> None:
        super().__init__(f"a snapshot at log index {index} is already in progress")


class NotConfirmed(ConsensusError):
    """No leader has confirmed what is committed; nothing was read."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"cannot confirm that this read is up to date: {reason}")
        self.reason = reason


class NotCaughtUp(ConsensusError):
    """This node did not apply the entry `index` in time; nothing was read."""

    def __init__(self, index: int, applied: int) -> None:
        super().__init__(f"this node has applied the log up to index {applied}, not yet {index}")


class TooManyReads(ConsensusError):
    """The limit on waiting reads is reached; nothing was read."""

    def __init__(self, waiting: int) -> None:
        super().__init__(f"{waiting} reads are already waiting; retry later")


class ChangeRefused(ConsensusError):
    """A change of the members or of the leader was not made. The message gives the reason."""


class UnknownMember(ChangeRefused):
    """No member has the name."""

    def __init__(self, name: str) -> None:
        super().__init__(f"node {name!r} is not a member of this cluster")


# A follower may hold the entry, and the next leader may commit it or truncate it.
class OutcomeUnknown(ConsensusError):
    """The proposal was written to the log, and whether it will be applied is not known."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"outcome unknown: {reason}")


class Corrupted(ConsensusError):
    """A file cannot be trusted; the node must not start with it."""

    def __init__(self, path: Path, reason: str) -> None:
        super().__init__(f"{path} is corrupted: {reason}")
        self.path = path
        self.reason = reason


class Misconfigured(ConsensusError):
    """The data directory does not match the configuration."""


class HeldElsewhere(Misconfigured):
    """A process that the file lock does not exclude uses the data directory."""


class Halted(ConsensusError):
    """The node has stopped itself, because continuing could violate a guarantee."""


class Removed(Halted):
    """The node was removed from its cluster, and its data directory must not be used again."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"node {name!r} was removed from the cluster; to use this machine again, empty its "
            "data directory and add it with `timeball cluster add`"
        )
