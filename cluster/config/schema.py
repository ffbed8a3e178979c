"""The tables and keys of the configuration file, with their types, ranges, defaults and meanings.

`make format` writes them into docs/reference/settings.md, with the first paragraph of each field's
docstring.
"""

from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from timeball.client.messages import ApiKeyRole, QueueName
from timeball.client.runtime.logs import LogLevel
from timeball.cluster.state.schema.audit import DEFAULT_RETENTION
from timeball.cluster.state.schema.settings import ClusterSettings

Name = QueueName
Text = Annotated[str, Meta(min_length=1)]
# A path with a NUL would raise ValueError when it is used, far from the key that has it.
FilePath = Annotated[str, Meta(pattern=r"\A[^\x00]+\Z")]
"""Absolute, or relative to the directory of the configuration file."""


class ConfigError(Exception):
    """The configuration is invalid. The message names the file, the key and the remedy."""

    def __init__(self, path: str | Path, field: str, detail: str) -> None:
        place = f"{field}: " if field else ""
        super().__init__(f"{path}: {place}{detail}")
        self.path = str(path)
        self.field = field
        self.detail = detail


# Unknown keys are refused, so that a misspelled one does not silently leave its default.
class ConfigSection(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Base class of the file's tables."""


class LimitsSection(ConfigSection, frozen=True):
    """`[limits]`: limits of the replicated state. The leader's values apply to the cluster."""

    keep_finished: Annotated[int, Meta(ge=0, le=100_000_000)] = 10_000
    """Number of finished executions to keep in memory. The archive keeps more."""
    keep_finished_ms: Annotated[int, Meta(ge=0, le=366 * 86_400_000)] = 7 * 86_400_000
    """How long to keep a finished execution."""
    keep_finished_bytes: Annotated[int, Meta(ge=0, le=10**12)] = 268_435_456
    """Total size of the payloads, results and errors of finished executions to keep."""
    keep_dead: Annotated[int, Meta(ge=0, le=100_000_000)] = 10_000
    """Number of dead letters to keep in memory while the archive takes the others."""
    keep_dead_bytes: Annotated[int, Meta(ge=0, le=10**12)] = 268_435_456
    """The same limit for their total size."""
    compact_every_ms: Annotated[int, Meta(ge=60_000, le=366 * 86_400_000)] = 12 * 3_600_000
    """How often the nodes remove deleted data from their disks, as `timeball cluster compact`
    does."""
    backup_every_ms: Annotated[int, Meta(ge=0, le=366 * 86_400_000)] | None = None
    """How often you take a backup. The cluster warns if one is late by a twelfth of this, and 0
    turns that off. Default: from the third backup on, their longest pause in five weeks, and at
    least a day."""
    keep_audit_ms: Annotated[int, Meta(ge=1_000, le=3_660 * 86_400_000)] = DEFAULT_RETENTION.keep_ms
    """How long the [audit log](docs/guides/security.md#audit-log) keeps an entry. A change applies
    from the next entry on."""
    keep_audit_bytes: Annotated[int, Meta(ge=65_536, le=2**30)] = DEFAULT_RETENTION.max_bytes
    """Total size of the audit log, which also takes at most 1/32 of the memory budget."""
    idempotency_window_ms: Annotated[int, Meta(ge=1_000, le=366 * 86_400_000)] = 86_400_000
    """How long an idempotency key is held if the request sets no window. At most
    `idempotency_max_window_ms`."""
    idempotency_max_window_ms: Annotated[int, Meta(ge=1_000, le=366 * 86_400_000)] = 30 * 86_400_000
    """The longest window that a request may set."""
    idempotency_keys: Annotated[int, Meta(ge=1, le=100_000_000)] = 1_000_000
    """Has no effect: only the memory budget limits the keys that have a window."""
    idempotency_keys_held: Annotated[int, Meta(ge=1, le=100_000_000)] = 1_000_000
    """Maximum number of keys held until their job ends. Further creates with such a key get 429."""
    claim_memory_ms: Annotated[int, Meta(ge=1_000, le=3_600_000)] = 60_000
    """How long a claim can be repeated with its request id."""
    claim_memory: Annotated[int, Meta(ge=1, le=10_000_000)] = 100_000
    """Number of leases remembered for such repeats."""
    request_memory_ms: Annotated[int, Meta(ge=1_000, le=86_400_000)] = 600_000
    """How long another write can be repeated with its request id."""
    request_memory: Annotated[int, Meta(ge=1, le=10_000_000)] = 200_000
    """Number of created jobs, and separately of other writes, remembered for such repeats. Those
    of the last 30 s stay even beyond it."""
    max_pending: Annotated[int, Meta(ge=1, le=100_000_000)] = 50_000_000
    """Maximum number of pending executions and steps of running workflows. Further creates get
    429."""
    max_state_bytes: Annotated[int, Meta(ge=0, le=10**12)] = 0
    """The [memory budget](docs/guides/memory.md) of the state. 0 derives it from the memory of the
    smallest node."""
    queue_share_pct: Annotated[int, Meta(ge=1, le=100)] = 90
    """How much a queue without a quota may take of the room that the others leave, of both
    `max_pending` and the memory budget."""
    catch_up_per_s: Annotated[int, Meta(ge=0, le=1_000_000)] = 200
    """Catch-up runs per second for all recurring jobs together, after a burst of ten times as many.
    0 means no limit."""

    def for_state(self) -> ClusterSettings:
        """Return these limits as a new leader writes them to the log. The budget is separate."""
        # These are replicated, because all nodes must apply the same limits.
        names = ClusterSettings.__struct_fields__
        return ClusterSettings(**{name: getattr(self, name) for name in names})


class Process(ConfigSection, frozen=True):
    """`[process]`: settings that may differ between nodes."""

    data_dir: FilePath = "data/{node}"
    """The directory for the journal, snapshots and archive. `{node}` is replaced by the node's
    name, and is required if nodes share a host."""
    log_level: LogLevel = "info"
    """The lowest level that is logged."""
    commit_spacing_ms: Annotated[int, Meta(ge=0, le=1_000)] = 7
    """Minimum time between log entries on a busy leader. Higher values save CPU time and add
    latency. An idle cluster writes immediately.

    The leader waits two fifths of this after a nearly empty or a full entry, and usually not at all
    after an entry with one item. Completions of scheduled jobs that block no other job wait four
    times as long, up to 30 ms.
    """
    commit_entry_items: Annotated[int, Meta(ge=250, le=4_096)] = 1_000
    """Number of jobs, leases and reports in a full log entry. The leader lowers it, down to 250, if
    applying an entry takes more than 4 ms.

    Leases and reports may exceed it by twice this value, so that they outpace new jobs.
    """
    election_timeout_ms: Annotated[int, Meta(ge=400, le=3_000)] = 400
    """A silent leader is replaced after one to two times this. [Raise
    it](docs/guides/nodes.md#elections-keep-repeating) for nodes that stall."""
    min_free_mib: Annotated[int, Meta(ge=1, le=1_000_000)] = 256
    """With less free space on the data disk, the node does not lead."""
    memory_mib: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    """The [memory](docs/guides/memory.md) that the node may use. 0 means the lowest of its physical
    memory, cgroup limit and resource limits."""
    dual_stack: bool = False
    """Whether the listen address `0.0.0.0` includes IPv6, on a machine that has it. `timeball init`
    sets this for nodes with DNS names."""
    connections_per_peer: Annotated[int, Meta(ge=1, le=10_000)] = 4_000
    """Maximum HTTP connections from one address (IPv6: one /64 network). All clients behind one
    proxy share it."""
    event_streams: Annotated[int, Meta(ge=0, le=10_000)] = 64
    """Maximum number of open event streams."""
    event_history: Annotated[int, Meta(ge=0, le=100_000_000)] = 100_000
    """Number of recent events kept in memory for clients that resume a stream."""
    event_history_bytes: Annotated[int, Meta(ge=0, le=10**12)] = 67_108_864
    """Total size of those events."""
    drain_ms: Annotated[int, Meta(ge=0, le=60_000)] = 3_000
    """How long a stopping node waits for requests in flight."""
    allowed_origins: tuple[str, ...] = ()
    """Origins whose web pages may call the API, such as `https://app.example.com`. Browser requests
    from any other origin get 403."""
    allowed_hosts: tuple[str, ...] | None = None
    """Host names under which the node may be reached, to stop [DNS
    rebinding](docs/reference/access.md#browsers). Default: only local names for a node without API
    keys on loopback, and otherwise any."""


class Archive(ConfigSection, frozen=True):
    """`[archive]`: what a node keeps of finished executions. Nodes may differ."""

    enabled: bool = True
    """`false` turns the archive off and leaves its files. The node then knows only what `[limits]`
    keeps in memory."""
    keep_ms: Annotated[int, Meta(ge=1_000, le=3_660 * 86_400_000)] = 7 * 86_400_000
    """How long to keep a finished execution, unless it is a dead letter or its queue sets
    `archive_keep_ms`."""
    max_bytes: Annotated[int, Meta(ge=1_048_576, le=10**13)] = 4 * 1024**3
    """Size of the archive. At this size it [deletes old history, or refuses new
    jobs](docs/reference/archive.md#retention)."""
    keep_runs: Annotated[int, Meta(ge=0, le=1_000)] = 30
    """Number of latest runs of each recurring job that outlive `keep_ms` and a flood of other
    jobs."""


class Tls(ConfigSection, frozen=True):
    """`[tls]`: certificates for HTTP and Raft. In each path, `{node}` is the node's name."""

    ca_file: FilePath = "ca.pem"
    """The CA certificates that the node trusts, in PEM format."""
    cert_file: FilePath = "certs/{node}.pem"
    """The node's certificate, followed by any intermediates."""
    key_file: FilePath = "certs/{node}.key"
    """The node's unencrypted private key."""
    mode: Literal["accept", "prefer", "require"] = "require"
    """`accept` and `prefer` also accept plain connections. To [move a running cluster to
    TLS](docs/guides/tls.md#move-a-running-cluster-to-tls), restart the nodes with `accept`, then
    `prefer`, then `require`."""

    @property
    def accepts_plain(self) -> bool:
        """Whether the node's ports also accept connections without TLS."""
        return self.mode != "require"

    @property
    def dials_tls(self) -> bool:
        """Whether the node uses TLS to connect to other nodes."""
        # Nodes restart one by one, so all must accept TLS before the first one dials with it.
        return self.mode != "accept"


class StaticKey(ConfigSection, frozen=True):
    """`[[auth.keys]]`: an API key that is valid for as long as it is in the file."""

    name: Name
    """Identifies the key in errors and events."""
    role: ApiKeyRole
    """What the key [may do](docs/guides/security.md#roles)."""
    sha256: str
    """The SHA-256 digest of the key, as 64 hex digits."""


class Grant(ConfigSection, frozen=True):
    """`[[auth.sso.grants]]`: one role in some queues, for groups or for people."""

    role: Literal["submit", "read", "operate", "admin"]
    """What these groups and people [may do](docs/guides/security.md#roles)."""
    groups: tuple[Text, ...] = ()
    """Exact names of groups."""
    people: tuple[Text, ...] = ()
    """Names of people. The case of ASCII letters is ignored. `"*"` is everyone who has a valid
    token."""
    queues: tuple[str, ...] = ()
    """Queue names, or prefixes followed by `*`. Empty means all queues."""
    limits: tuple[str, ...] = ()
    """The [named limits](docs/reference/access.md#named-limits) that a grant with `queues` may
    use."""


class SingleSignOn(ConfigSection, frozen=True):
    """`[auth.sso]`: which tokens of a proxy identify people, and what those people may do."""

    issuer: Text
    """A token's `iss` must equal it."""
    audience: Text
    """A token's `aud` must include it."""
    keys_file: FilePath
    """The issuer's public keys, as a JSON Web Key Set. Reloaded when it changes."""
    header: str = "Authorization"
    """The header in which the proxy sends the token."""
    name_claim: Text = "email"
    """The claim that names the person, in `people`, the UI and the audit log."""
    groups_claim: Text = "groups"
    """The claim with the person's groups. Dots select a nested claim."""
    sign_out_url: str | None = None
    """Where the UI's "Sign out" leads."""
    grants: tuple[Grant, ...] = ()
    trusted_clients: tuple[Text, ...] = ()
    """Client ids, besides `audience`, to which a token may have been issued. A token names its
    client in `azp`, `client_id`, `appid` or `cid`. If it has none of these, each `aud` counts as a
    client."""


class Auth(ConfigSection, frozen=True):
    """`[auth]`: whether requests need an API key."""

    enabled: bool = True
    """`false` serves every caller as an admin, without a key. A file without `[auth]` is valid only
    if its nodes listen on loopback."""
    keys: tuple[StaticKey, ...] = ()
    sso: SingleSignOn | None = None


class NodeTable(ConfigSection, frozen=True):
    """`[[nodes]]`: one member of the cluster."""

    name: Name
    """The node's name. It cannot be changed later."""
    raft: str
    """The `host:port` at which other nodes reach this node. Keep it on a private network."""
    http: str
    """The `host:port` at which clients and other nodes reach this node's API."""
    raft_listen: str | None = None
    """The `host` or `host:port` on which the node listens for other nodes, if that is not
    `raft`."""
    http_listen: str | None = None
    """The `host` or `host:port` on which the node listens for HTTP requests, if that is not
    `http`."""


class ConfigFile(ConfigSection, frozen=True):
    """The whole file."""

    name: Name
    """The cluster's name. A node rejects peers and data directories with another name. It cannot be
    changed later."""
    nodes: list[NodeTable]
    cluster_id: str | None = None
    """The id that `timeball cluster status` shows. Without it, a new cluster derives one from its
    name and the names of its first nodes, and keeps it when the members change."""
    join: bool = False
    """Whether a node with an empty data directory joins the existing cluster `cluster_id`, and
    never starts a new one. `timeball cluster add` sets both keys."""
    secret: str | None = None
    """The shared secret with which nodes authenticate each other. At least 16 characters. Not
    needed by a single node on loopback, or when `tls.mode` is `require`."""
    secret_file: FilePath | None = None
    """A file that contains the secret, instead of `secret`. At most 4,096 bytes; surrounding
    whitespace is ignored."""
    queues: list[QueueName] | None = None
    """The only queues that the cluster serves. Without it, any queue is created by its first
    job."""
    limits: LimitsSection = LimitsSection()
    process: Process = Process()
    archive: Archive = Archive()
    tls: Tls | None = None
    auth: Auth | None = None
