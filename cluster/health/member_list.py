"""The cluster's nodes as the rest of a node sees them: their URLs, progress, health and warnings.

Consensus stores the members. The configuration file only says who they were at first, and where
this node listens.
"""

import asyncio
import logging
import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from timeball.client.messages import JoinProgress
from timeball.cluster.config import Address, ConfigError, NodeSettings, Settings, load_settings
from timeball.cluster.config.address import parse_address
from timeball.cluster.health.node_health import Found, HealthMonitor
from timeball.cluster.raft.interface import PeerStatus, Replica
from timeball.cluster.raft.members import ClusterMember, Members
from timeball.cluster.raft.observer import Observer

_log = logging.getLogger(__name__)

SETTLE_S = 2.0
"""The file is compared this long after the latest change: a new node replays earlier ones."""

_MARKER_TEXT = (
    "This Timeball node shares a cluster with other nodes. While this file exists, the node\n"
    "does not start a new cluster from an empty data directory.\n"
)


class MemberList(Observer):
    """Follows the stored members. `on_change` is called with the new `nodes`."""

    def __init__(self, settings: Settings, name: str, replica: Replica, *, reread: bool) -> None:
        """With `reread`, the configuration file may be corrected while the node runs."""
        self._settings = settings
        self.name = name
        self._me = settings.node(name)
        self._replica = replica
        self._reread = reread and settings.has_file
        self._in_file = settings.nodes
        self._file_version: tuple[int, int, int] | None = None
        self._file_is_valid = True
        self.nodes = settings.nodes
        """Every member. This node is among them even while it replays changes that precede it."""
        self._urls = {node.name: node.http_url for node in settings.nodes}
        self.on_change: list[Callable[[Iterable[NodeSettings]], None]] = []
        self._timer: asyncio.TimerHandle | None = None
        self._logged: str | None = None
        self.health = HealthMonitor(name, replica, self.url)
        self.health.sources.append(self._file_problems)

    def url(self, name: str) -> str | None:
        """Return the base URL at which a member, or a former one, was last known."""
        return self._urls.get(name)

    def votes(self, name: str) -> bool:
        """Whether a node is a member that is not waiting for its promotion."""
        member = self._replica.members.get(name)
        return member is not None and member.votes

    def on_members(self, members: Members) -> None:
        """Use the new addresses from now on."""
        self._follow(members, always_notify=False)

    def on_failed(self, index: int) -> None:  # noqa: ARG002
        """Read the members again, and repeat the callbacks: some may have missed the change."""
        self._follow(self._replica.members, always_notify=True)

    def _follow(self, members: Members, *, always_notify: bool) -> None:
        nodes = self._settings.nodes
        # The index is 0 until the first change of the members. Until then, the file decides.
        if members.index:
            nodes = tuple(map(self._as_node, members.nodes))
            nodes += () if self._me.name in members else (self._me,)
        if always_notify or nodes != self.nodes:
            self.nodes = nodes
            self._urls |= {node.name: node.http_url for node in nodes}
            self._urls[self._me.name] = self._me.http_url  # a move takes effect at its restart
            for callback in self.on_change:
                callback(nodes)
        self.stop()
        if members.index:
            self._timer = asyncio.get_running_loop().call_later(SETTLE_S, self._log_stale_file)

    def stop(self) -> None:
        """Cancel the pending comparison with the file."""
        if self._timer is not None:
            self._timer.cancel()

    def _as_node(self, member: ClusterMember) -> NodeSettings:
        """Describe a member. Only the file knows on which interfaces it listens."""
        # The stored members have no scheme, and all nodes share the file's `[tls]`.
        https = self._me.https
        stored = NodeSettings(
            member.name, Address(*member.raft), parse_address(member.http), https=https
        )
        return next((node for node in self._settings.nodes if _same(node, stored)), stored)

    # The configuration file.

    def config_warning(self) -> str | None:
        """Say how this node's configuration differs from the stored members; None if it agrees."""
        members = self._replica.members
        me = self._me
        if not members.index or me.name not in members:
            return None
        stored = {node.name: node for node in self.nodes}
        moved = not _same(me, stored[me.name])
        if differences := list(_differences(self._nodes_in_file(), stored)):
            effect = "the stored members are in effect"
            if moved:
                effect = "this node still listens on its old addresses, where no other node looks"
            return (
                f"the configuration file of node {me.name} is out of date: "
                f"{', '.join(differences)}; {effect}; run `timeball cluster update-config`, and "
                f"copy the file to this node{'; then restart it' if moved else ''}"
            )
        if moved:
            return f"node {me.name} has new addresses, but still uses the old ones: restart it"
        return None

    def _nodes_in_file(self) -> tuple[NodeSettings, ...]:
        if self._reread:
            try:
                status = self._settings.path.stat()
                # The metrics and the health monitor ask often, so only a changed file is parsed.
                version = (status.st_ino, status.st_ctime_ns, status.st_size)
                if version != self._file_version:
                    self._file_version = version
                    self._file_is_valid = True
                    self._in_file = load_settings(self._settings.path).nodes
            except (OSError, ConfigError) as error:
                _log.debug("comparing the members with the file as it was last read: %s", error)
                self._file_is_valid = False
        return self._in_file

    def _file_problems(self) -> Iterator[Found]:
        self._nodes_in_file()
        if not self._file_is_valid:
            text = "it could not restart with its configuration file: run `timeball config check`"
            yield "configuration", "warning", text

    def _log_stale_file(self) -> None:
        warning = self.config_warning()
        if warning is not None and warning != self._logged:
            _log.warning("%s: %s", self._settings.path, warning)
        self._logged = warning

    # The members.

    def uses_old_addresses(self, peer: PeerStatus | None) -> bool:
        """Whether a peer, or else this node, was moved and has not restarted with its new file."""
        members = self._replica.members
        used = self._settings.members().get(self.name) if peer is None else peer.in_file
        stored = None if used is None or not members.index else members.get(used.name)
        if used is None or stored is None:
            return False
        return (used.raft, used.http) != (stored.raft, stored.http)

    def progress(self, peer: PeerStatus | None) -> JoinProgress | None:
        """Return how far a new member, or one that gets a snapshot, is. Only the leader knows."""
        if peer is None or self._replica.role != "leader":
            return None
        if self.votes(peer.name) and not (peer.connected and peer.snapshot_share is not None):
            return None
        if peer.waiting_for == "connection" or not peer.connected:
            return JoinProgress(stage="connecting")
        obstacle = None if self.votes(peer.name) else self.health.promotion_obstacle(peer.name)
        if obstacle and (peer.waiting_for is None or self.health.address_failure(peer.name)):
            return JoinProgress(stage="connecting", obstacle=obstacle)
        if peer.snapshot_share is not None:
            return JoinProgress(stage="snapshot", percent=int(100 * peer.snapshot_share))
        if peer.waiting_for in ("history", "upgrade"):
            return JoinProgress(stage=peer.waiting_for)
        percent = 100 * (peer.match_index or 0) // max(1, self._replica.last_index)
        return JoinProgress(stage="log", percent=percent)

    def warnings(self) -> tuple[str, ...]:
        """Return what is unwise about the members, once those without a vote have got it."""
        found = []
        if (size := len(self.nodes)) % 2 == 0:
            found.append(
                f"{size} nodes survive no more failures than {size - 1}: when all have a vote, a "
                f"write needs {size // 2 + 1} of them; add or remove a node"
            )
        local = [node.name for node in self.nodes if node.raft.is_loopback]
        if 0 < len(local) < size:
            found.append(
                f"other machines cannot reach the loopback address of node {', '.join(local)}: "
                "change it with `timeball cluster move`"
            )
        return tuple(found)


class JoinMarker:
    """Remembers, outside the data directory, that a node's cluster has changed its members.

    A first node whose file was never updated cannot tell an emptied data directory from a first
    start, and would start a second, empty cluster. The marker makes it act as if the file said
    `join = true`.

    It is a file beside the configuration and one beside the data directory; either is enough. The
    configuration's directory is often read-only, and the other may be lost with the disk. So the
    systemd unit names a third, on the system's disk, in `TIMEBALL_JOIN_MARKER`.
    """

    def __init__(self, settings: Settings, name: str) -> None:
        config = settings.path.absolute()
        data = settings.data_dir(name).absolute()
        self._paths = [Path(f"{config}.{name}.join"), Path(f"{data}.join")]
        if third := os.environ.get("TIMEBALL_JOIN_MARKER"):
            self._paths.append(Path(third))

    def found(self) -> list[Path]:
        """Return the files that exist and can be seen."""
        return [path for path in self._paths if path.is_file()]

    def update(self, nodes: Iterable[NodeSettings]) -> None:
        """Write the files where that is possible, or delete them once the node is alone again."""
        # A node without peers has nobody to join, so it must be able to start from an empty disk.
        alone = len(list(nodes)) == 1
        for path in self._paths:
            try:
                if alone:
                    path.unlink(missing_ok=True)
                elif not path.exists():
                    path.write_text(_MARKER_TEXT)
            except OSError as error:
                _log.debug("cannot update %s: %s", path, error)


def _same(one: NodeSettings, other: NodeSettings) -> bool:
    return (one.name, one.raft, one.http) == (other.name, other.raft, other.http)


def _differences(in_file: Iterable[NodeSettings], stored: dict[str, NodeSettings]) -> Iterator[str]:
    listed = {node.name: node for node in in_file}
    for name in sorted({*listed, *stored}):
        if name not in listed:
            yield f"it lacks node {name}"
        elif name not in stored:
            yield f"node {name} is not a member"
        elif not _same(listed[name], stored[name]):
            yield f"node {name} has moved to {stored[name].raft} and {stored[name].http}"
