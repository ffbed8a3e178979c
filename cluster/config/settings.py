"""The validated settings that the rest of a node reads."""

import socket
from pathlib import Path
from typing import NamedTuple

import msgspec

from timeball.cluster.config.address import Address
from timeball.cluster.config.schema import Archive, Auth, ConfigError, LimitsSection, Process, Tls
from timeball.cluster.raft.members import ClusterMember, Members
from timeball.cluster.raft.storage.metadata import cluster_id

UI_PATH = "/ui/"

DEVELOPMENT_STORE = "dev-store"
"""If this directory is beside the configuration file, it is the default store of local clients."""


class TlsFiles(NamedTuple):
    """The paths of one node's TLS files."""

    ca_file: Path
    cert_file: Path
    key_file: Path


class NodeSettings(msgspec.Struct, frozen=True):
    """One member of the cluster. `raft` and `http` are the addresses that others connect to."""

    name: str
    raft: Address
    http: Address
    raft_listen: Address | None = None
    http_listen: Address | None = None
    https: bool = False
    directory_url: str = ""
    """The address `dir:PATH`, if the node serves that in place of its ports."""

    @property
    def raft_bind(self) -> Address:
        """The address on which the node listens for other nodes."""
        return self.raft_listen or self.raft

    @property
    def http_bind(self) -> Address:
        """The address on which the node listens for HTTP requests."""
        return self.http_listen or self.http

    @property
    def http_url(self) -> str:
        """The base URL of the node's API."""
        return self.directory_url or f"{'https' if self.https else 'http'}://{self.http}"


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The whole configuration."""

    path: Path
    has_file: bool = True
    """False for the node of variables or of a directory. `path` is then only for messages."""
    name: str
    secret: bytes
    secret_file: Path | None = None
    nodes: tuple[NodeSettings, ...]
    """The members according to the file. After the first change, the stored members win."""
    cluster_id: str | None = None
    """None if the file does not say. A new cluster then derives it from the names."""
    join: bool = False
    """Whether a node with an empty data directory waits to be added, and never starts a cluster."""
    queues: frozenset[str] | None
    """The only queues that the cluster serves, or None for any."""
    limits: LimitsSection
    process: Process
    archive: Archive = Archive()
    tls: Tls | None = None
    auth: Auth | None = None
    """None if requests need no API key."""
    warnings: tuple[str, ...] = ()
    """Probable mistakes that do not prevent a start, each as ``key: explanation``."""

    def node(self, name: str) -> NodeSettings:
        """Return the member with that name. Raises ConfigError if there is none."""
        for node in self.nodes:
            if node.name == name:
                return node
        known = ", ".join(node.name for node in self.nodes)
        detail = f"no node is named {name!r}; the nodes are {known}"
        # `join` is set once the members have changed, so the file may be older or newer than the
        # node.
        if self.join:
            detail += "; this node was removed, or needs the file that `timeball cluster add` wrote"
        raise ConfigError(self.path, "nodes", detail)

    def includes_ipv6(self, listen: Address) -> bool:
        """Whether a listen address of IPv4 stands for IPv6 too, on this machine."""
        return self.process.dual_stack and listen.host == "0.0.0.0" and socket.has_dualstack_ipv6()

    def is_open(self, node: NodeSettings) -> bool:
        """Whether a node serves other machines without API keys, as `auth.enabled = false` asks."""
        return self.auth is None and not node.http_bind.is_loopback

    def allowed_hosts(self, node: NodeSettings) -> tuple[str, ...] | None:
        """Return the host names that a node serves besides its own, or None if it serves any."""
        listed = self.process.allowed_hosts
        if self.auth is not None or self.is_open(node) or node.directory_url:
            return listed
        # Only loopback protects this node, and a web page gets there by DNS rebinding.
        return listed or ()

    def nodes_on_host_of(self, name: str) -> int:
        """Return how many members have the same host as this one, including itself."""
        # Nodes on one host divide its memory among them; see `plan_memory`.
        own = self.node(name).raft
        addresses = [node.raft for node in self.nodes]
        return sum(
            one.host == own.host or (one.is_loopback and own.is_loopback) for one in addresses
        )

    def data_dir(self, node: str) -> Path:
        return self.path.parent / self.process.data_dir.replace("{node}", node)

    def tls_files(self, node: str) -> TlsFiles:
        """Return the paths of a node's TLS files. The configuration must have `[tls]`."""
        assert self.tls is not None
        paths = (self.tls.ca_file, self.tls.cert_file, self.tls.key_file)
        return TlsFiles(*(self.path.parent / path.replace("{node}", node) for path in paths))

    def own_cluster_id(self) -> str:
        """Return the id in the file, or else the one that a new cluster derives from the names."""
        return self.cluster_id or cluster_id(self.name, [node.name for node in self.nodes])

    def members(self) -> Members:
        """Return the file's nodes as consensus describes members."""
        return Members.first(
            ClusterMember(node.name, (node.raft.host, node.raft.port), str(node.http))
            for node in self.nodes
        )
