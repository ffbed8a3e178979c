"""The tables and keys of the configuration file, with their types, ranges and defaults.

docs/reference/settings.md gives the meaning of each key; a test keeps it complete.
"""

from __future__ import annotations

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


class ConfigSection(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Base class of the file's tables."""


class LimitsSection(ConfigSection, frozen=True):
    """`[limits]`: limits of the replicated state. The leader's values apply to the cluster."""

    keep_finished: Annotated[int, Meta(ge=0, le=100_000_000)] = 10_000
    keep_finished_ms: Annotated[int, Meta(ge=0, le=366 * 86_400_000)] = 7 * 86_400_000
    keep_finished_bytes: Annotated[int, Meta(ge=0, le=10**12)] = 268_435_456
    keep_dead: Annotated[int, Meta(ge=0, le=100_000_000)] = 10_000
    keep_dead_bytes: Annotated[int, Meta(ge=0, le=10**12)] = 268_435_456
    compact_every_ms: Annotated[int, Meta(ge=60_000, le=366 * 86_400_000)] = 12 * 3_600_000
    keep_audit_ms: Annotated[int, Meta(ge=1_000, le=3_660 * 86_400_000)] = DEFAULT_RETENTION.keep_ms
    keep_audit_bytes: Annotated[int, Meta(ge=65_536, le=2**30)] = DEFAULT_RETENTION.max_bytes
    idempotency_window_ms: Annotated[int, Meta(ge=1_000, le=366 * 86_400_000)] = 86_400_000
    idempotency_max_window_ms: Annotated[int, Meta(ge=1_000, le=366 * 86_400_000)] = 30 * 86_400_000
    idempotency_keys: Annotated[int, Meta(ge=1, le=100_000_000)] = 1_000_000
    idempotency_keys_held: Annotated[int, Meta(ge=1, le=100_000_000)] = 1_000_000
    claim_memory_ms: Annotated[int, Meta(ge=1_000, le=3_600_000)] = 60_000
    claim_memory: Annotated[int, Meta(ge=1, le=10_000_000)] = 100_000
    request_memory_ms: Annotated[int, Meta(ge=1_000, le=86_400_000)] = 600_000
    request_memory: Annotated[int, Meta(ge=1, le=10_000_000)] = 200_000
    max_pending: Annotated[int, Meta(ge=1, le=100_000_000)] = 2_000_000
    max_state_bytes: Annotated[int, Meta(ge=0, le=10**12)] = 0
    queue_share_pct: Annotated[int, Meta(ge=1, le=100)] = 90
    catch_up_per_s: Annotated[int, Meta(ge=0, le=1_000_000)] = 200

    def for_state(self) -> ClusterSettings:
        """Return these limits as a new leader writes them to the log. The budget is separate."""
        names = ClusterSettings.__struct_fields__
        return ClusterSettings(**{name: getattr(self, name) for name in names})


class Process(ConfigSection, frozen=True):
    """`[process]`: settings that may differ between nodes."""

    data_dir: FilePath = "data/{node}"
    log_level: LogLevel = "info"
    commit_spacing_ms: Annotated[int, Meta(ge=0, le=1_000)] = 7
    commit_entry_items: Annotated[int, Meta(ge=250, le=4_096)] = 1_000
    election_timeout_ms: Annotated[int, Meta(ge=400, le=3_000)] = 400
    min_free_mib: Annotated[int, Meta(ge=1, le=1_000_000)] = 256
    memory_mib: Annotated[int, Meta(ge=0, le=1_000_000)] = 0
    connections_per_peer: Annotated[int, Meta(ge=1, le=10_000)] = 4_000
    event_streams: Annotated[int, Meta(ge=0, le=10_000)] = 64
    event_history: Annotated[int, Meta(ge=0, le=100_000_000)] = 100_000
    event_history_bytes: Annotated[int, Meta(ge=0, le=10**12)] = 67_108_864
    drain_ms: Annotated[int, Meta(ge=0, le=60_000)] = 3_000
    allowed_origins: tuple[str, ...] = ()
    allowed_hosts: tuple[str, ...] | None = None


class Archive(ConfigSection, frozen=True):
    """`[archive]`: what a node keeps of finished executions. Nodes may differ."""

    enabled: bool = True
    keep_ms: Annotated[int, Meta(ge=1_000, le=3_660 * 86_400_000)] = 7 * 86_400_000
    max_bytes: Annotated[int, Meta(ge=1_048_576, le=10**13)] = 4 * 1024**3
    keep_runs: Annotated[int, Meta(ge=0, le=1_000)] = 30


class Tls(ConfigSection, frozen=True):
    """`[tls]`: certificates for HTTP and Raft. In each path, `{node}` is the node's name."""

    ca_file: FilePath = "ca.pem"
    cert_file: FilePath = "certs/{node}.pem"
    key_file: FilePath = "certs/{node}.key"
    mode: Literal["accept", "prefer", "require"] = "require"
    """A running cluster moves to TLS with one rolling restart per value, in this order."""

    @property
    def accepts_plain(self) -> bool:
        """Whether the node's ports also accept connections without TLS."""
        return self.mode != "require"

    @property
    def dials_tls(self) -> bool:
        """Whether the node uses TLS to connect to other nodes."""
        return self.mode != "accept"


class StaticKey(ConfigSection, frozen=True):
    """`[[auth.keys]]`: an API key that is valid for as long as it is in the file."""

    name: Name
    role: ApiKeyRole
    sha256: str


class Grant(ConfigSection, frozen=True):
    """`[[auth.sso.grants]]`: one role in some queues, for groups or for people."""

    role: Literal["submit", "read", "operate", "admin"]
    groups: tuple[Text, ...] = ()
    people: tuple[Text, ...] = ()
    queues: tuple[str, ...] = ()
    limits: tuple[str, ...] = ()


class SingleSignOn(ConfigSection, frozen=True):
    """`[auth.sso]`: which tokens of a proxy identify people, and what those people may do."""

    issuer: Text
    audience: Text
    keys_file: FilePath
    header: str = "Authorization"
    name_claim: Text = "email"
    groups_claim: Text = "groups"
    sign_out_url: str | None = None
    grants: tuple[Grant, ...] = ()
    trusted_clients: tuple[Text, ...] = ()


class Auth(ConfigSection, frozen=True):
    """`[auth]`: whether requests need an API key."""

    enabled: bool = True
    keys: tuple[StaticKey, ...] = ()
    sso: SingleSignOn | None = None


class NodeTable(ConfigSection, frozen=True):
    """`[[nodes]]`: one member of the cluster."""

    name: Name
    raft: str
    http: str
    raft_listen: str | None = None
    http_listen: str | None = None


class ConfigFile(ConfigSection, frozen=True):
    """The whole file."""

    name: Name
    nodes: list[NodeTable]
    cluster_id: str | None = None
    join: bool = False
    secret: str | None = None
    secret_file: FilePath | None = None
    queues: list[QueueName] | None = None
    limits: LimitsSection = LimitsSection()
    process: Process = Process()
    archive: Archive = Archive()
    tls: Tls | None = None
    auth: Auth | None = None
