"""The Raft engine of one member: role changes, message routing, and the apply loop.

One event loop drives the engine with messages, proposals and a periodic tick. Disk writes run in a
separate thread (see `journal_sync`). A follower applies entries after it has synced them, because
the leader waits for its acknowledgement but nothing waits for its state.

The engine's parts do not import `Engine`. Each declares a `Host` protocol with what it uses. The
rest of the node sees only `raft.interface`.
"""

import asyncio
import logging
import random
from collections.abc import Awaitable, Callable
from types import TracebackType

from timeball.cluster.raft.config import RaftSettings
from timeball.cluster.raft.core.bootstrap import Membership
from timeball.cluster.raft.core.candidate import Candidacy
from timeball.cluster.raft.core.changes import Changes
from timeball.cluster.raft.core.clock_monitor import ClockMonitor, Clocks
from timeball.cluster.raft.core.context import STOPPED
from timeball.cluster.raft.core.disk_monitor import DiskMonitor
from timeball.cluster.raft.core.election import ElectionTimer
from timeball.cluster.raft.core.follower import Follower
from timeball.cluster.raft.core.journal_sync import JournalSync
from timeball.cluster.raft.core.leader import Leadership
from timeball.cluster.raft.core.member_tracker import MemberTracker
from timeball.cluster.raft.core.pysyncobj_adapter import PySyncObjAdapter
from timeball.cluster.raft.core.read_waiters import ReadWaiters
from timeball.cluster.raft.core.snapshotter import Snapshotter
from timeball.cluster.raft.errors import DiskFull, Halted, NotLeader, OutcomeUnknown
from timeball.cluster.raft.interface import StateMachine, Stats
from timeball.cluster.raft.members import MEMBERS_PREFIX, ClusterMember, Members
from timeball.cluster.raft.observer import Observer
from timeball.cluster.raft.storage.memory_log import Entry, MemoryLog
from timeball.cluster.raft.storage.snapshots import Snapshot
from timeball.cluster.raft.storage.storage import Storage
from timeball.cluster.raft.transport.interface import Network
from timeball.cluster.raft.transport.messages import Append, AppendReply, Aside, Message

_logger = logging.getLogger(__name__)

_REPLICATION = (Append, AppendReply)
"""Nearly all messages. They skip the handlers that cannot apply to them."""

_TIMER_SLACK_S = 0.001
"""An event loop's timer may fire this much early."""


class _FailStopGuard:
    """Halts the node on any exception, because a half-finished state change is unsafe.

    DiskFull is the exception: it is raised before anything has changed. The interrupted action is
    then treated like a lost message, and the protocol retries it.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def __enter__(self) -> None:
        return

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None
    ) -> bool:
        if not isinstance(error, Exception):
            return False
        if isinstance(error, DiskFull):
            self._engine.disk_monitor.on_disk_full(error)
            return True
        self._engine.halt(f"{type(error).__name__}: {error}")
        # These are expected faults, which the halt reports. Any other is a bug, and is raised so
        # that its traceback is logged.
        return isinstance(error, OSError | Halted)


class Engine(PySyncObjAdapter):
    """One member's Raft state machine.

    `storage` must be open and loaded into `machine`. `network` must not be started yet.
    """

    def __init__(
        self,
        name: str,
        members: Members,
        storage: Storage,
        machine: StateMachine,
        settings: RaftSettings,
        clock: Callable[[], float],
        rng: random.Random,
        network: Network,
        loop: asyncio.AbstractEventLoop,
        observers: list[Observer],
        stats: Stats,
        clocks: Clocks | None = None,
        *,
        join: bool = False,
    ) -> None:
        self.name = name
        self.members = storage.members_at(storage.log.last_index) or members
        """The latest members in the log, else the file's. Every quorum is a majority of these."""
        self.storage = storage
        self.machine = machine
        self.settings = settings
        self.clock = clock
        self.stats = stats
        self.halted: str | None = None
        self.state_capacity = 0
        """The bytes of state that this node can hold; 0 if unknown. It is reported to all peers."""
        self.level = 1
        """The highest feature level that this node supports. It is reported to the leader."""
        self.leadership: Leadership | None = None
        self.known_commit_index = 0
        """The highest commit index heard from a leader. It may exceed the local log."""
        self.handing_over = False
        self.disk_monitor = DiskMonitor(self)
        self.space = self.disk_monitor.space
        self.fsync_observers: list[Callable[[float], None]] = []
        self.on_aside: Callable[[str, bytes], None] | None = None
        self.before_snapshot: Callable[[], Awaitable[None]] | None = None
        self.may_apply: Callable[[], bool] = lambda: True
        self.history_caught_up: Callable[[], bool] = lambda: True
        self.cluster_level: Callable[[], int] = lambda: 1
        self.may_promote: Callable[[ClusterMember], bool] = lambda _: True
        """See `Consensus`, for these six."""
        self._network = network
        self.loop = loop
        self._observers = observers
        self._connected: set[str] = set()
        self._guard = _FailStopGuard(self)
        self._applying = False
        self._held = False
        """Whether `may_apply` has said no. The next tick asks again."""
        self._apply_scheduled = False
        self._apply_until: float | None = None
        self.apply_s = 0.0
        self.journal_sync = JournalSync(self)
        self.timer = ElectionTimer(settings, rng)
        self._candidacy = Candidacy(self)
        self._follower = Follower(self)
        self.member_tracker = MemberTracker(self, members, join=join)
        self.changes = Changes(self)
        self.membership = Membership(self)
        self.clocks = ClockMonitor(self, clocks)
        self.read_waiters = ReadWaiters(self, rng.getrandbits(48))
        self.snapshotter = Snapshotter(self)
        self.snapshotter.stagger_among(self.members)
        # This comes last, because pysyncobj's constructor reads every attribute and property.
        super().__init__(name, storage, network, self._follower.receiving)
        # The commit index is volatile: beyond the snapshot, it is learned from the next leader.
        self._set_commit_index(storage.position.index)
        self._set_applied_index(storage.position.index)
        self.timer.reset(clock())

    @property
    def last_index(self) -> int:
        return self.storage.log.last_index

    @property
    def last_term(self) -> int:
        return self.storage.log.last_term

    @property
    def log(self) -> MemoryLog:
        return self.storage.log

    @property
    def others(self) -> list[str]:
        """The other members, voting or not."""
        return [node.name for node in self.members.nodes if node.name != self.name]

    def connected(self, peer: str) -> bool:
        return peer in self._connected

    def introduce(self, peer: str) -> None:
        """Send a peer this node's member status."""
        self.membership.connected(peer)

    # Changes of the members.

    def use_members(self, members: Members) -> None:
        """Count by `members` from now on: a change was appended, truncated or installed."""
        self.members = members
        # A ballot counts by the voters that it began with.
        self._candidacy.abandon()
        self.clocks.members_changed()
        self.snapshotter.stagger_among(members)
        if self.leadership is not None:
            self.leadership.track_members()

    def publish_members(self, newest: Members, directory: Members) -> None:
        """Pass `newest` to the observers, and `directory` to the network."""
        self._notify(lambda observer: observer.on_members(newest))
        self._network.set_members(directory)

    def leave(self, reason: str) -> None:
        """Halt, because this node was removed from the cluster."""
        self._notify(lambda observer: observer.on_removed(reason))
        self.halt(reason, logging.INFO)

    # Role changes.

    def save_term(self, term: int, vote: str | None) -> None:
        """Store the term and vote durably. On DiskFull neither changes."""
        self.storage.save_vote(term, vote)
        self._set_term(term, vote)

    def become_candidate(self) -> None:
        assert self.leadership is None
        self.save_term(self.term + 1, self.name)
        self._set_role("candidate", leader=None)
        self.stats.elections += 1

    def become_leader(self) -> None:
        assert self.role == "candidate"
        assert self.vote == self.name
        assert self.membership.may_lead
        self._set_role("leader", leader=self.name)
        self.stats.leaderships += 1
        _logger.info("node %s: elected leader in term %d", self.name, self.term)
        self.leadership = Leadership(self)
        self.leadership.begin()

    def step_down(self, term: int, vote: str | None = None) -> None:
        """Become a follower in `term`, with no known leader. A new term is stored with `vote`."""
        if term > self.term:
            self.save_term(term, vote)
        self._candidacy.abandon()
        self._set_role("follower", leader=None)
        self.timer.reset(self.clock())
        self.disk_monitor.lost_leadership()
        leadership = self.leadership
        self.leadership = None
        if leadership is not None:
            _logger.info("node %s: stepped down as leader in term %d", self.name, self.term)
            leadership.close()
            self.read_waiters.lost("this node is no longer the leader")
            # Observers have heard of this leadership only if its barrier was applied.
            if leadership.announced:
                self._notify(lambda observer: observer.on_leadership(None))

    def follow(self, leader: str) -> None:
        """Record that a message has arrived from the leader of the current term."""
        if self.leadership is not None:
            raise Halted(f"nodes {leader} and {self.name} are both leader in term {self.term}")
        if self.leader != leader:  # a candidate has no leader
            self._candidacy.abandon()
            self._set_role("follower", leader=leader)
            self.membership.follow()
        self.timer.heard_leader(self.clock())

    def forget_leader(self) -> None:
        self._set_leader(None)
        self.timer.forget_leader()

    def has_live_leader(self) -> bool:
        """Return whether a leader appears to be alive, in which case votes are refused."""
        now = self.clock()
        if self.leadership is not None:
            return self.leadership.has_quorum(now)
        return self.timer.hears_leader(now)

    # Events.

    def guard(self) -> _FailStopGuard:
        """Return the context manager that must enclose every state change."""
        return self._guard

    def _on_tick(self) -> None:
        if self.halted is not None:
            return
        with self.guard():
            now = self.clock()
            self.membership.tick(now)
            self.disk_monitor.tick(now)
            self.clocks.tick(now)
            if self.leadership is not None:
                self.leadership.tick(now)
            else:
                self._candidacy.tick(now)
            if self.leadership is not None:
                self.changes.tick(self.leadership, now)
            if self._held:
                self._apply_soon()
            self.read_waiters.tick(now)
            self.journal_sync.tick(now)

    def next_tick_s(self) -> float:
        """Return the time until the next tick: `tick_s`, or up to a heartbeat while all is well.

        An only member whose log is at rest has nothing to do but check its disk.
        """
        now = self.clock()
        settings = self.settings
        if self.leader is None or self.space.low or not (self.clocks.fit and self.membership.votes):
            return settings.tick_s
        if self.leadership is not None:
            if not (self.others or self.storage.unmarked or self.applied_index < self.last_index):
                return min(settings.disk_check_s, settings.mark_after_s) + _TIMER_SLACK_S
            rest_s = min(self.leadership.rest_until(now) - now, settings.heartbeat_s)
            return max(rest_s + _TIMER_SLACK_S, settings.tick_s)
        resting = self.timer.rest(now, settings.heartbeat_s)
        return settings.heartbeat_s if resting else settings.tick_s

    def _on_message(self, peer: str, message: Message) -> None:
        if self.halted is not None:
            return
        if isinstance(message, Aside):
            if self.on_aside is not None and not self.member_tracker.screen(peer, message):
                self.on_aside(peer, message.data)
            return
        with self.guard():
            # The steps before `agree_on_term` handle what is valid in any term. They also keep a
            # removed node's higher term from deposing the leader.
            replication = type(message) in _REPLICATION
            if (
                not replication or self.member_tracker.committed.removed
            ) and self.member_tracker.screen(peer, message):
                return
            if not replication and self.clocks.receive(peer, message):
                return
            if self.membership.introduced(peer, message):
                return
            if not self._candidacy.agree_on_term(peer, message):
                return
            if self.leadership is not None and self.leadership.receive(peer, message):
                return
            if self._follower.receive(peer, message):
                return
            if self.membership.admitted(peer, message):
                return
            if self.read_waiters.receive(peer, message):
                return
            self._candidacy.receive(peer, message)

    def _on_connected(self, peer: str) -> None:
        self._connected.add(peer)
        if self.halted is not None:
            return
        with self.guard():
            self.membership.connected(peer)
            if self.leadership is not None:
                self.leadership.connected(peer)

    def _on_disconnected(self, peer: str) -> None:
        self._connected.discard(peer)
        self.membership.disconnected(peer)
        self.member_tracker.disconnected(peer)
        self.clocks.disconnected(peer)
        if self.leader == peer:
            self._set_leader(None)
            self.timer.lost_link_to_leader(self.clock())

    def append(self, data: bytes) -> int:
        """Append an entry to the leader's log, send it to the followers, and return its index.

        Raises:
            NotLeader, DiskFull: Nothing was written.
            OutcomeUnknown: The node halted part way. A follower may already hold the entry, and
                another leader may commit it.
        """
        if self.leadership is not None and self.space.low:
            raise DiskFull("the leader's disk is almost full")
        # The log stands still, so that a successor can catch up. No leader is named, because
        # callers would be sent back to this node.
        if self.clocks.handing_over or self.changes.transferring:
            raise NotLeader(None)
        if self.leadership is None or self.handing_over or self.halted is not None:
            raise NotLeader(None if self.leader == self.name else self.leader)
        with self.guard():
            return self.leadership.append(data)
        # This is reached only if the guard has swallowed an error.
        raise OutcomeUnknown("the node halted while writing the entry")

    def write(self, entry: Entry) -> None:
        """Append an entry to the log and the journal, and schedule a sync."""
        self.storage.append(entry)
        self.journal_sync.sync_soon()

    def acknowledge_durable(self) -> None:
        """Act on newly durable entries: acknowledge them, or as leader count them."""
        self._follower.durable()
        if self.leadership is not None:
            self.leadership.count()
        self._apply_soon()

    # Commit, application, snapshots.

    def commit(self, index: int) -> None:
        """Advance the commit index to `index` and apply the entries.

        A follower with a sync in flight applies them later, in `acknowledge_durable`, so that its
        acknowledgement is sent first.
        """
        if index > self.commit_index:
            assert index <= self.last_index
            self._set_commit_index(index)
            if self.leadership is not None or not self.journal_sync.busy:
                self._apply_committed()

    def _apply_committed(self) -> None:
        """Apply committed entries, each exactly once, within the budget of one loop iteration."""
        if self._applying:
            return  # an observer proposed: the running loop applies that too
        if self.machine.is_unloaded:
            return  # the snapshot that is being loaded covers them
        self._applying = True
        self._held = False
        try:
            limit = self.applied_index + self.settings.max_apply_per_iteration
            ends = self._apply_deadline()
            while self.applied_index < min(self.commit_index, limit) and self.halted is None:
                if self.clock() >= ends:
                    break
                # The archive holds the log back while its buffer of unwritten rows is full.
                if not self.may_apply():
                    self._held = True
                    break
                self._apply(self.storage.entry(self.applied_index + 1))
            self.snapshotter.consider()
        finally:
            self._applying = False
        self.read_waiters.applied()
        if not self._held:
            self._apply_soon()

    def _apply_deadline(self) -> float:
        """Return when applying must stop. All callers in a loop iteration share the deadline."""
        if self._apply_until is None:
            # A long backlog must not keep heartbeats waiting until an election begins.
            self._apply_until = self.clock() + self.settings.max_apply_s
            self.loop.call_soon(self._reset_apply_deadline)
        return self._apply_until

    def _reset_apply_deadline(self) -> None:
        self._apply_until = None

    def _apply_soon(self) -> None:
        """Schedule the remaining committed entries for the next loop iteration."""
        if self.applied_index < self.commit_index and not self._apply_scheduled:
            self._apply_scheduled = True
            self.loop.call_soon(self._apply_next_batch)

    def _apply_next_batch(self) -> None:
        self._apply_scheduled = False
        if self.halted is None:
            with self.guard():
                self._apply_committed()

    def _apply(self, entry: Entry) -> None:
        if not entry.data:
            self._set_applied_index(entry.index)
        elif entry.data.startswith(MEMBERS_PREFIX):
            self._set_applied_index(entry.index)
            self.member_tracker.refresh()
        else:
            began = self.clock()
            applied = self.machine.apply(entry.index, entry.data)
            self.apply_s = self.clock() - began
            # To skip the entry would make this node's state differ from the others'.
            if applied.halt is not None:
                raise Halted(f"log entry {entry.index} cannot be applied: {applied.halt}")
            # This precedes the observers, so that an error of theirs cannot apply it twice.
            self._set_applied_index(entry.index)
            self.snapshotter.grown_bytes += len(entry.data)
            self.snapshotter.replay_s += self.apply_s
            self.stats.entries_applied += 1
            for observer in self._observers:
                observer.on_applied(entry.index, entry.term, entry.data, applied)
        # Only now does the state have all that earlier leaders committed, so leader work may begin.
        if self.leadership is not None and self.leadership.barrier_index == entry.index:
            self.leadership.announced = True
            term = self.term
            self._notify(lambda observer: observer.on_leadership(term))
            if self.leadership is not None:
                self.leadership.read_index.begin()

    def _notify(self, call: Callable[[Observer], None]) -> None:
        for observer in self._observers:
            call(observer)

    def install(self, snapshot: Snapshot) -> None:
        """Continue from a received snapshot that is already verified and loaded."""
        index = snapshot.position.index
        assert index > self.applied_index
        self.snapshotter.abandon()
        self.storage.install(snapshot)
        self._set_commit_index(index)
        self._set_applied_index(index)
        self.snapshotter.grown_bytes = 0
        self.snapshotter.replay_s = 0.0
        self.stats.last_snapshot_index = index
        self.stats.snapshots_installed += 1
        self.member_tracker.refresh()
        self._notify(lambda observer: observer.on_installed(index))
        self.read_waiters.applied()

    def compact(self, index: int) -> bool:
        """See `interface.Member`."""
        if self.halted is None:
            with self.guard():
                self._follower.drop_stale_snapshot()
                return self.snapshotter.compact(index)
        return False

    # Shutdown and failures.

    async def stop(self) -> None:
        """End all work, so that no callback or late message uses the storage once it is closed."""
        self.halted = self.halted or STOPPED
        self.changes.end()
        self.read_waiters.end()
        self._follower.abandon()
        self.snapshotter.abandon()
        await self.snapshotter.ended()

    def cancel_if_halted(self) -> None:
        """Cancel the calling task if the node has halted: it must not touch any file."""
        if self.halted is not None:
            raise asyncio.CancelledError

    def halt(self, reason: str, log_level: int = logging.CRITICAL) -> None:
        """Stop permanently: nothing more is sent, applied, accepted or written."""
        if self.halted is not None:
            return
        self.halted = reason
        _logger.log(log_level, "node %s: halted: %s", self.name, reason)
        leadership = self.leadership
        self.leadership = None
        self._candidacy.abandon()
        self._set_role("follower", leader=None)
        if leadership is not None:
            leadership.close()
            if leadership.announced:
                self._notify(lambda observer: observer.on_leadership(None))
        self._notify(lambda observer: observer.on_halt(reason))
        self.changes.end()
        self.read_waiters.end()
