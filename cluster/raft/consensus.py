"""Assembles one Raft member from its storage, engine, network, timer and observers."""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from operator import attrgetter
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.core.clock_monitor import Clocks
from timeball.cluster.raft.core.context import STOPPED
from timeball.cluster.raft.core.engine import Engine
from timeball.cluster.raft.errors import ChangeRefused, Corrupted, Halted, NotLeader
from timeball.cluster.raft.interface import (
    DiskState,
    MemberStatus,
    PeerStatus,
    Role,
    StateMachine,
    Stats,
)
from timeball.cluster.raft.members import MEMBERS_PREFIX, ClusterMember, Members
from timeball.cluster.raft.observer import Observer
from timeball.cluster.raft.storage.filesystem import Disk, RealDisk
from timeball.cluster.raft.storage.metadata import MAX_INCARNATION, founding_id
from timeball.cluster.raft.storage.metadata import cluster_id as derive_cluster_id
from timeball.cluster.raft.storage.storage import Storage
from timeball.cluster.raft.transport.interface import Network
from timeball.cluster.raft.transport.messages import Aside
from timeball.cluster.raft.transport.tcp import TcpNetwork
from timeball.cluster.raft.transport.tls import PeerTls
from timeball.cluster.runtime.idle import IdlePacer
from timeball.cluster.runtime.timers import Handle

_logger = logging.getLogger(__name__)


def _of_engine(path: str) -> Any:
    """Return a read-only property that reads an attribute of the running engine."""
    return property(attrgetter(f"_running.{path}"))


class Consensus:
    """One member of a Raft cluster; see `interface.Member` for its methods.

    Args:
        members: The members in the configuration file, including this node. Stored members win.
        secret: The shared secret that peers authenticate with.
        clock: Returns monotonic time in seconds.
        listen: The address to listen on. Default: this node's address in `members`.
        cluster_id: The id in the configuration file. Without it, an empty data directory derives
            the id from the names of the cluster and of `members`.
        join: Never start a new cluster from an empty data directory; wait to be added.
        history_caught_up: Returns whether this node has copied the history. A new member is not
            promoted before.
        cluster_level: Returns the cluster's feature level. A member that supports less is not
            promoted.
        level: The highest feature level that this node supports.
        state_capacity: The bytes of state that this node can hold; 0 if unknown.
        network: Replaces TCP, for simulation.
        disk: Replaces the real file system, for simulation.
        clocks: Enables the comparison of wall clocks between members, and dates removals.
        tls: Enables mutual TLS between members.
    """

    role: Role = _of_engine("role")
    term: int = _of_engine("term")
    leader: str | None = _of_engine("leader")
    applied_index: int = _of_engine("applied_index")
    apply_s: float = _of_engine("apply_s")
    commit_index: int = _of_engine("commit_index")
    last_index: int = _of_engine("last_index")
    room: DiskState = _of_engine("space.room")
    free_bytes: int = _of_engine("space.free_bytes")
    waiting_reads: int = _of_engine("read_waiters.waiting")

    def __init__(
        self,
        node_name: str,
        members: Members,
        data_dir: Path,
        secret: bytes,
        machine: StateMachine,
        settings: RaftSettings,
        *,
        clock: Callable[[], float],
        rng: random.Random,
        listen: tuple[str, int] | None = None,
        cluster_id: str | None = None,
        join: bool = False,
        history_caught_up: Callable[[], bool] = lambda: True,
        cluster_level: Callable[[], int] = lambda: 1,
        level: int = 1,
        state_capacity: int = 0,
        network: Network | None = None,
        disk: Disk | None = None,
        clocks: Clocks | None = None,
        tls: PeerTls | None = None,
        pacer: IdlePacer | None = None,
    ) -> None:
        settings.validate()
        if node_name not in members:
            raise ValueError(f"this node, {node_name!r}, is not among the members")
        self._name = node_name
        self._members = members
        self._data_dir = data_dir
        self._join = join
        self._history_caught_up = history_caught_up
        self._cluster_level = cluster_level
        addresses = {node.name: node.raft for node in members.nodes}
        addresses[node_name] = listen or addresses[node_name]
        self._machine = machine
        self._settings = settings
        self._clock = clock
        self._rng = rng
        self._level = level
        self._state_capacity = state_capacity
        self._clocks = clocks
        self.cluster_id = cluster_id or derive_cluster_id(settings.cluster, members.names)
        self._id_is_derived = cluster_id is None
        self._network = network or TcpNetwork(
            node_name,
            addresses,
            self.cluster_id,
            secret,
            settings,
            clock,
            rng,
            founding=lambda: founding_id(self._storage.metadata.founders),
            tls=tls,
            on_rival=self._on_rival,
        )
        self._storage = Storage(disk or RealDisk(), data_dir, settings)
        self._observers: list[Observer] = []
        self._engine: Engine | None = None
        self._pacer = pacer or IdlePacer()
        self._ticker: Handle | None = None
        self._started = False
        self.observe_fsync: list[Callable[[float], None]] = []
        """Callbacks that receive the duration of each journal sync in seconds."""
        self.on_aside: Callable[[str, bytes], None] | None = None
        """Receives what peers send with `send_aside`. Set it, and the next two, before `start`."""
        self.before_snapshot: Callable[[], Awaitable[None]] | None = None
        """Awaited before a snapshot is published: a restart does not apply its entries again."""
        self.may_apply: Callable[[], bool] = lambda: True
        """Asked before each entry is applied. While it says no, the entries wait in the log."""
        self.may_promote: Callable[[ClusterMember], bool] = lambda _: True
        self._report = b""
        self.stats = Stats()

    def add_observer(self, observer: Observer) -> None:
        assert self._engine is None, "observers are added before the node starts"
        self._observers.append(observer)

    async def start(self) -> None:
        """Load the data directory and join the cluster.

        Raises:
            Corrupted, Misconfigured: The data directory must not be used.
            Removed: This node was removed from the cluster.
            Halted: The data directory needs a newer release.
            OSError: A file cannot be read, or the Raft address cannot be bound.
        """
        loop = asyncio.get_running_loop()
        try:
            self._storage.open(
                self.cluster_id, self._name, self._machine, derived=self._id_is_derived
            )
            self._storage.identify(self._rng.randrange(1, MAX_INCARNATION))
        except Corrupted as corruption:
            _logger.critical("node %s: cannot start: %s", self._name, corruption)
            self._storage.close()
            raise
        except BaseException:
            self._storage.close()
            raise
        # A derived id depends on the members in the file, which may have changed. The stored one
        # wins.
        self.cluster_id = self._storage.metadata.cluster_id
        if isinstance(self._network, TcpNetwork):
            self._network.cluster_id = self.cluster_id
        self._engine = Engine(
            self._name,
            self._members,
            self._storage,
            self._machine,
            self._settings,
            self._clock,
            self._rng,
            self._network,
            loop,
            self._observers,
            self.stats,
            self._clocks,
            join=self._join,
        )
        self._engine.fsync_observers = self.observe_fsync
        self._engine.on_aside = self.on_aside
        self._engine.before_snapshot = self.before_snapshot
        self._engine.level = self._level
        self._engine.state_capacity = self._state_capacity
        self._engine.may_apply = self.may_apply
        self._engine.history_caught_up = self._history_caught_up
        self._engine.cluster_level = self._cluster_level
        self._engine.may_promote = self.may_promote
        self._engine.membership.announce(self._report)
        try:
            self._engine.member_tracker.refresh()
            await self._network.start(self._engine.receiver)
        except BaseException:
            self._storage.close()
            raise
        self._started = True
        self._tick()

    def lead_alone(self) -> None:
        """End an only member's waits for other nodes. Call it only if the node has no Raft port.

        A node with a port must wait: if its disk was emptied, its former cluster may still dial it.
        """
        engine = self._running
        if not engine.others:
            engine.membership.expect_no_peer()
            engine.timer.expire()
            engine.tick()

    def _tick(self) -> None:
        engine = self._running
        engine.tick()
        if engine.halted is None:
            self._ticker = self._pacer.call_later(engine.next_tick_s(), self._tick)

    async def stop(self) -> None:
        """Try to hand over leadership, then leave the cluster. Safe to call twice."""
        engine = self._engine
        if engine is None or not self._started:
            return
        # This comes first, because a transfer needs the ticks and the network.
        await self._hand_over(engine)
        self._started = False
        if self._ticker is not None:
            self._ticker.cancel()
        if engine.halted is None:
            with engine.guard():
                engine.journal_sync.sync_now()
            with engine.guard():  # separate, so that it also runs after DiskFull
                engine.step_down(engine.term)
                self._storage.mark()
        await engine.stop()
        await self._network.stop()
        engine.close()

    async def _hand_over(self, engine: Engine) -> None:
        """Transfer leadership to a caught-up follower, within `transfer_timeout_s`."""
        if engine.leadership is None or len(engine.members.voters) == 1:
            return
        # The leader appends no change of the members from now on.
        engine.handing_over = True
        deadline = self._clock() + self._settings.transfer_timeout_s
        asked = False
        while engine.leadership is not None and self._clock() < deadline:
            asked = asked or engine.leadership.hand_over()
            await asyncio.sleep(self._settings.tick_s)

    def halt(self, reason: str) -> None:
        """Stop this node permanently, because continuing could violate a guarantee."""
        self._running.halt(reason)

    def _on_rival(self, peer: str) -> None:
        self.halt(
            f"this node started a new cluster from an empty data directory, but node {peer} counts "
            "it as a member of an existing one. The jobs that this node has accepted exist only in "
            f"{self._data_dir}: do not delete it. To rejoin, move it aside, and start this node "
            "with the cluster's current configuration file (`join = true`). To run those jobs, "
            "start a separate node with the moved directory, on other ports; see "
            "docs/guides/nodes.md#a-rebuilt-node-started-a-second-cluster. To keep only the new "
            f"cluster, stop node {peer} and its peers"
        )

    @property
    def _running(self) -> Engine:
        assert self._engine is not None, "the node has not started"
        return self._engine

    def announce_commit(self) -> None:
        if (leadership := self._running.leadership) is not None:
            leadership.hurry_notice()

    def append(self, entry: bytes) -> int:
        if not entry or len(entry) > self._settings.max_entry_bytes:
            raise ValueError(f"an entry has 1 to {self._settings.max_entry_bytes} bytes")
        # The engine recognizes a change by this prefix alone. No MessagePack value starts with it.
        if entry.startswith(MEMBERS_PREFIX):
            raise ValueError("an entry must not start like a change of the members")
        if not self._started:
            raise NotLeader(None)
        return self._running.append(entry)

    @property
    def members(self) -> Members:
        return self._members if self._engine is None else self._engine.member_tracker.newest

    def add_member(self, name: str, raft: tuple[str, int], http: str) -> asyncio.Future[Members]:
        # A single node on loopback may run without either, which is safe only while it is alone.
        if isinstance(self._network, TcpNetwork) and not self._network.can_authenticate:
            reason = "nodes cannot authenticate each other: configure [tls] or a cluster secret"
            refused: asyncio.Future[Members] = asyncio.get_running_loop().create_future()
            refused.set_exception(ChangeRefused(reason))
            return refused
        return self._running.changes.add(name, raft, http)

    def remove_member(self, name: str) -> asyncio.Future[Members]:
        # A removal is dated, so that peers can refuse that name's earlier certificates.
        now_ms = (lambda: 0) if self._clocks is None else self._clocks.guarded.now_ms
        return self._running.changes.remove(name, now_ms)

    def move_member(
        self, name: str, raft: tuple[str, int] | None, http: str | None
    ) -> asyncio.Future[Members]:
        return self._running.changes.move(name, raft, http)

    def transfer_leadership(self, name: str) -> asyncio.Future[Members]:
        return self._running.changes.transfer(name)

    def announce(self, report: bytes) -> None:
        self._report = report
        if self._started and self.halted is None:
            with self._running.guard():
                self._running.membership.announce(report)

    def aside_peers(self) -> dict[str, bool | None]:
        """Return whether each peer accepts `send_aside`; None for one that is not connected."""
        engine = self._running
        return {peer: engine.membership.accepts_asides(peer) for peer in self._peer_names()}

    @property
    def connections(self) -> int:
        """How often a peer has connected. Each restart of one raises it."""
        # The archive watches it, since a peer that returns may have records that were given up as
        # lost.
        return self._running.membership.connections

    def send_aside(self, peer: str, data: bytes) -> None:
        """Send bytes to a peer's `on_aside`, over the authenticated connection. They may be lost.

        Nothing is sent to a peer that has no `on_aside`.
        """
        engine = self._running
        if self._started and engine.halted is None and engine.membership.accepts_asides(peer):
            engine.send(peer, Aside(0, data))

    def read(self, index: int, *, strong: bool) -> asyncio.Future[None]:
        """Wait until this node's state is fresh enough for a read; see `interface.Replica`."""
        return self._running.read_waiters.wait(index, strong)

    def take_snapshot(self) -> int:
        """Start a snapshot of the applied state, and return the log index that it covers.

        Raises:
            SnapshotInProgress: A snapshot is already being taken.
            Halted: The node has stopped.
        """
        if self.halted is not None or not self._started:
            raise Halted("this node has stopped")
        return self._running.snapshotter.ask()

    def compact(self, index: int) -> bool:
        """See `interface.Member`."""
        return self._started and self._running.compact(index)

    @property
    def leading_term(self) -> int | None:
        leadership = self._running.leadership
        return self._running.term if leadership is not None and leadership.announced else None

    @property
    def known_commit_index(self) -> int:
        return max(self._running.known_commit_index, self._running.commit_index)

    @property
    def halted(self) -> str | None:
        """The reason why the node has halted, or None."""
        reason = self._running.halted
        # The engine also halts at an orderly stop, which is no fault.
        return None if reason == STOPPED else reason

    @property
    def quorum_seen(self) -> bool:
        engine = self._running
        if engine.leadership is not None:
            return engine.leadership.has_quorum(self._clock())
        return engine.leader is not None and engine.timer.hears_leader(self._clock())

    def may_be_deposed(self) -> bool:
        """Return whether another member may lead; see `interface.Member`."""
        leadership = self._running.leadership
        return leadership is None or leadership.may_be_deposed(self._clock())

    def _peer_names(self) -> list[str]:
        return [name for name in self.members.names if name != self._name]

    def peers(self) -> list[PeerStatus]:
        engine = self._running
        now = self._clock()
        statuses = []
        for peer in self._peer_names():
            match_index = age = share = level = waiting_for = None
            member = engine.members.get(peer)
            if engine.leadership is not None and member is not None:
                progress = engine.leadership.progress(peer)
                match_index = progress.match
                age = now - progress.last_response
                share = progress.snapshot_share
                # A peer that is away may return with an older release, so it must block a raise.
                level = progress.level if engine.connected(peer) else None
                if not member.votes:
                    waiting_for = engine.changes.promotion_obstacle(engine.leadership, member)
            standing, incarnation = engine.membership.of(peer)
            connected = engine.connected(peer)
            skew = engine.clocks.skew_ms(peer)
            status = PeerStatus(peer, connected, match_index, age, standing, incarnation, share)
            status = replace(status, level=level, clock_skew_ms=skew, waiting_for=waiting_for)
            if (said := engine.membership.introduction(peer)) is not None:
                status = replace(
                    status,
                    state_capacity=said.state_capacity,
                    in_file=said.in_file,
                    report=said.report,
                )
            statuses.append(status)
        return statuses

    @property
    def standing(self) -> MemberStatus:
        return self._storage.metadata.standing

    @property
    def incarnation(self) -> int:
        return self._storage.metadata.incarnation

    @property
    def founding_id(self) -> str:
        metadata = self._storage.metadata
        # A blank disk may yet join any cluster, or start one.
        return "" if metadata.standing == "blank" else founding_id(metadata.founders)

    @property
    def obstacle(self) -> str | None:
        engine = self._running
        if engine.space.low and engine.leader is None:
            return engine.membership.obstacle() or self._settings.no_space_error
        return engine.membership.obstacle()
