"""Messages that describe the cluster, its nodes, its queue depths and what needs attention."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from timeball.client.messages.base import QUEUE_NAME, Answer, Request, Severity
from timeball.client.messages.executions import HistoryState

NodeRole = Literal["leader", "follower", "candidate"]
SeenRole = Literal[NodeRole, "unknown"]
DiskState = Literal["plenty", "low", "full"]
JoinStage = Literal["connecting", "snapshot", "log", "history", "upgrade"]
Standing = Literal["blank", "joining", "voter"]
"""The member status of a node: empty disk, catching up, or allowed to vote."""
NodeName = Annotated[str, Meta(pattern=QUEUE_NAME)]
NodeAddress = Annotated[str, Meta(max_length=300)]
"""`host:port`, as other nodes reach it."""


class NewMember(Request, frozen=True, kw_only=True, omit_defaults=True):
    """A node to add to the cluster. It gets its vote once it has caught up."""

    name: NodeName
    raft: NodeAddress
    http: NodeAddress


class MemberMove(Request, frozen=True, kw_only=True, omit_defaults=True):
    """New addresses for a member. One that is left out stays as it is."""

    raft: NodeAddress | None = None
    http: NodeAddress | None = None


class LeadershipTransfer(Request, frozen=True):
    """Names the member that is to become the leader."""

    name: NodeName


class JoinProgress(Answer, frozen=True, kw_only=True):
    """How far a member without a vote has caught up, as seen by the leader."""

    stage: JoinStage
    """What it waits for: contact, the state, recent entries, the archive, or a newer release."""
    percent: int | None = None
    """The progress of that stage, if it can be measured."""
    obstacle: str | None = None
    """Why other nodes cannot reach it although the leader replicates to it."""


class MemberView(Answer, frozen=True, kw_only=True):
    """One member of the cluster."""

    name: str
    raft: str
    http: str
    votes: bool
    progress: JoinProgress | None = None
    """None for a member that votes, unless it is getting a snapshot."""


class Membership(Answer, frozen=True, kw_only=True):
    """The members of the cluster, as the leader has them."""

    cluster: str
    cluster_id: str
    """Stays the same when the members change. A new node's configuration names it."""
    index: int
    """The log index of the latest change; 0 while the members are those of the configuration."""
    leader: str
    members: list[MemberView]
    removed: tuple[str, ...] = ()
    """The names of former members."""
    warnings: tuple[str, ...] = ()


class NodeView(Answer, frozen=True):
    """One node, as seen by the responding node."""

    name: str
    http_url: str
    role: SeenRole
    connected: bool
    match_index: int | None
    last_contact_ms: int | None
    standing: Standing | None = None
    """Its member status; None if it has not reported one."""
    supported_level: int | None = None
    """The highest feature level that it supports. A follower knows only its own."""
    clock_skew_ms: int | None = None
    """How far its wall clock is ahead of the responding node's time; None if not measured."""
    raft: str | None = None
    """The address at which other nodes reach it for replication."""
    votes: bool = True
    """False from when it is added until it has caught up."""
    progress: JoinProgress | None = None
    """How far it has caught up, if it is new or gets a snapshot. Only the leader knows this."""
    uses_old_addresses: bool = False
    """True from when it is moved until it is restarted with its new addresses."""
    compacted_index: int = 0
    """Data that was deleted up to this log index has left its disk; 0 if that is unknown."""


class Replacement(Answer, frozen=True, kw_only=True):
    """The catch-up progress of a node whose disk was replaced, as seen by the leader."""

    node: str
    connected: bool
    standing: Standing | None
    incarnation: int | None
    """Identifies its disk: a new disk has a new number. None until the node contacts the leader."""
    match_index: int
    """The highest log index known to be on its disk."""
    commit_index: int
    """The highest committed log index."""
    snapshot_percent: int | None
    """Progress of the snapshot transfer to it; None if there is no transfer."""
    quorum: int
    """The number of voters needed to commit an entry."""
    voters: list[str]
    """The other voters that are connected."""


class QueueView(Answer, frozen=True):
    """The depth of a queue. Figures that only the leader knows are null on other nodes."""

    name: str
    scheduled: int
    leased: int
    ready: int | None
    oldest_due_ms: int | None
    waiting_claims: int | None
    skipped: int = 0
    """Occurrences that were skipped by policy or withdrawn since the queue was created."""
    suspended: int = 0
    """How many of the `scheduled` executions are suspended."""


class ArchiveView(Answer, frozen=True, kw_only=True):
    """A node's archive of finished executions. `state` and `detail` are as in `HistoryStatus`."""

    state: HistoryState
    detail: str = ""
    bytes: int = 0
    max_bytes: int = 0
    executions: int = 0
    oldest_at: str | None = None
    """When the oldest archived execution finished."""
    complete_since_at: str | None = None
    """Some executions that finished before this time are missing for good."""


# A node that is cut off reports this although the others may have a leader. Clients compare the
# text.
NO_LEADER_TITLE = "The cluster has no leader"
"""The title of that finding in every release. A client then asks its other nodes."""
LONG_WAIT_MS = 30_000
"""A shorter wait is ordinary queueing, and gets no finding."""


class NodeProblem(Answer, frozen=True):
    """A condition of one node that needs an operator."""

    node: str
    kind: str
    """Such as `certificate` or `http_address`. Later releases may add kinds."""
    severity: Severity
    text: str


class ClusterPause(Answer, frozen=True):
    """A pause of the whole cluster, during which no job is delivered."""

    since_at: str
    running: int | None = None
    """The jobs that workers run, or have received and may still start. A durable task that only
    waits does not count, because it cannot go on. Null if the caller may not read the whole
    cluster."""


class ClusterPauseChanged(Answer, frozen=True):
    """The result of pausing or resuming the cluster."""

    status: Literal["changed", "unchanged"]
    pause: ClusterPause | None
    """The pause at the time of the response."""


class ClusterView(Answer, frozen=True, kw_only=True):
    """The state of the cluster, as seen by the responding node."""

    cluster: str
    node: str
    version: str
    core: str | None = None
    """The build that the responding node runs: "compiled" or "interpreted"."""
    role: NodeRole
    serving: bool
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    log_time_ms: int
    # Nodes differ during an upgrade, so a field that older ones do not send needs a default.
    feature_level: int = 1
    """Determines which features are enabled. It rises once every node supports a higher level."""
    state_digest: str | UnsetType = UNSET
    nodes: list[NodeView]
    queues: list[QueueView]
    totals: dict[str, int]
    obstacle: str | None = None
    """Explains why the node cannot vote or the cluster has no leader, or that log time is ahead."""
    log_time_ahead_ms: int = 0
    """How far log time is ahead of the responding node's time; 0 if it is not."""
    clock_warning: str | None = None
    """Names the nodes whose wall clocks disagree with the cluster's time."""
    security_warning: str | None = None
    """Names the nodes that listen beyond loopback although no API key is required."""
    disk_free_bytes: int | None = None
    """Free space on the responding node's data disk."""
    disk_state: DiskState | None = None
    """A node that is low on space does not lead. A full disk stops its journal."""
    archive: ArchiveView | None = None
    """The responding node's archive."""
    state_bytes: int | None = None
    """The size of the replicated state in memory."""
    state_budget_bytes: int | None = None
    """Its budget, if it has one."""
    memory_warning: str | None = None
    """Says that the state is close to its budget."""
    memory_problem: str | None = None
    """Says that the budget is full; on the leader, also that executions wait for room."""
    cluster_id: str | None = None
    """Stays the same when the members change."""
    members_index: int = 0
    """The log index of the latest change of members; 0 if there was none."""
    membership_warnings: tuple[str, ...] = ()
    """What is unwise about the members, such as an even number."""
    config_warning: str | None = None
    """Says how the responding node's configuration file differs from the stored members."""
    problems: tuple[NodeProblem, ...] = ()
    """The problems of all nodes; for a node that is down, those that it reported last."""
    last_backup_age_ms: int | UnsetType | None = UNSET
    """How long ago a backup was last confirmed as stored; null if none was. Absent if the caller
    may not read the whole cluster."""
    expiries: tuple[Finding, ...] = ()
    """The API keys in use that expire soon, and an overdue backup."""
    pause: ClusterPause | None = None
    """Set while the cluster is paused."""


class NodeStatus(Answer, frozen=True, kw_only=True):
    """One node's own view of the cluster, without the queues."""

    name: str
    http_url: str
    view: ClusterView | None
    problem: str | None = None
    """Why there is no `view`."""


class NodeStatusList(Answer, frozen=True):
    """The status of every node, gathered by the responding `node`."""

    node: str
    nodes: list[NodeStatus]


class SnapshotBegun(Answer, frozen=True, kw_only=True):
    """A node has started to write a snapshot that covers the log up to `index`."""

    node: str
    index: int


class Compaction(Answer, frozen=True, kw_only=True):
    """The nodes remove from their disks what was deleted up to the log index `index`."""

    index: int
    pending: list[str]
    """The nodes that have not finished. They go on, or begin when they return."""


class TimeRepaired(Answer, frozen=True):
    """The response to a time repair: log time is no longer ahead of the leader's clock."""

    rewound_ms: int
    """How far this request moved log time back; 0 if it was not ahead."""
    log_time_ms: int


class Finding(Answer, frozen=True):
    """One thing that needs attention. Its texts are plain, and may contain users' names."""

    severity: Severity
    title: str
    detail: str
    subject: str
    """`cluster`, `queues`, `limits`, `schedules`, `dead`, `executions`, `workers`, or others."""
    id: str | None = None
    """The name of the queue or limit, the job id of the schedule, or the id of the execution."""
    cause: str = ""
    """For jobs that wait: that of their `WaitReason`."""
    stuck_in: tuple[str, ...] = ()
    """The queues of stuck jobs, or of schedules whose runs are being held up."""


class FindingList(Answer, frozen=True):
    """Up to 100 of `total` findings, the most severe first."""

    findings: list[Finding]
    total: int
