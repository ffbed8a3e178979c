"""The leader's side of Raft: replication, commit, snapshot transfer and stepping down.

A `Leadership` lives for one term, so no state from another term can be mistaken for current. The
leader may send entries before its own disk has them, but counts its own copy only up to the durable
index. It commits by counting only entries of its own term (Raft, §5.4.2).

A job's entry enters at `append`, is sent by `_replicate`, and is committed by `count` once replies
show it on a majority. A follower is *probed* until its log is known to match, is then sent entries
without waiting for replies, and *installs* a snapshot if it needs compacted ones. Further terms:

- The *barrier* is the empty entry with which a term begins. Once it is applied, the leader's state
  has every committed entry.
- A *notice* is an empty append that announces a commit, if no new entry does so first.
- A *round* is a number in each append. A majority that echoes it confirms a strong read.
- A *joining* disk is an empty one, such as a replacement. Its node may have voted or acknowledged
  with its earlier disk, so it counts for nothing until the leader *admits* it.
"""

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from timeball.cluster.raft.config import BROKEN_LINK_MIN_S
from timeball.cluster.raft.core.clock_monitor import ClockMonitor
from timeball.cluster.raft.core.context import Networked
from timeball.cluster.raft.core.flow_control import SendWindow
from timeball.cluster.raft.core.journal_sync import JournalSync, LeaderSyncPolicy
from timeball.cluster.raft.core.member_tracker import MemberTracker
from timeball.cluster.raft.core.progress import INSTALLING, REPLICATING, FollowerProgress
from timeball.cluster.raft.core.read_index import ReadIndex
from timeball.cluster.raft.core.read_waiters import ReadWaiters
from timeball.cluster.raft.core.snapshotter import Snapshotter
from timeball.cluster.raft.errors import Corrupted, Halted
from timeball.cluster.raft.members import Members
from timeball.cluster.raft.storage.memory_log import Entry
from timeball.cluster.raft.transport.messages import (
    Admission,
    Append,
    AppendReply,
    Message,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    Welcome,
)

_logger = logging.getLogger(__name__)


class Host(Networked, Protocol):
    """What a leader needs from the engine."""

    handing_over: bool
    clocks: ClockMonitor
    member_tracker: MemberTracker
    journal_sync: JournalSync
    snapshotter: Snapshotter
    read_waiters: ReadWaiters


class Leadership:
    """The leader's state for one term.

    `_progress` has exactly the other members. One counts toward a majority only if it is in
    `_voting`, which says that the member is a voter, and its `votes` is true, which says that its
    disk is.

    Example, with followers b and c: `append` sends entry 8, which this node has not synced. When b
    acknowledges it, `count` finds 8, 7 and 7, and commits nothing new. Entry 8 is committed when c
    acknowledges it too, or when this node's own sync ends.
    """

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._progress: dict[str, FollowerProgress] = {}
        self._voting: dict[str, FollowerProgress] = {}
        """The part of `_progress` that is about voters."""
        self.track_members()
        self.barrier_index = engine.last_index + 1
        self.announced = False
        """Whether the barrier entry is applied and observers have been notified."""
        self.read_index = ReadIndex(engine, self, engine.read_waiters.respond)
        self._sync_policy = LeaderSyncPolicy(engine, engine.journal_sync)
        self._message_key: tuple[int, int, int, int] | None = None
        """All that `_message` depends on, apart from its size limit."""
        self._message: tuple[Append, int]
        """The latest append with entries, and their size; see `_entries_from`."""
        self._notice: asyncio.Handle | None = None

    def begin(self) -> None:
        """Write the barrier: an empty entry whose commit also commits all earlier entries."""
        self.append(b"")

    def close(self) -> None:
        for progress in self._progress.values():
            progress.close()
        if self._notice is not None:
            self._notice.cancel()
        self._sync_policy.catch_up()  # a busy leader defers its syncs, and no tick follows now

    def change_members(self, members: Members) -> None:
        """Append a change. It applies before it is sent, so a removed node never receives it."""
        engine = self._engine
        engine.storage.append(Entry(members.encode(), members.index, engine.term))
        engine.member_tracker.refresh()
        self._sync_policy.catch_up()
        self.broadcast()
        self.read_index.conclude()  # the round in flight may have waited for a removed node

    def track_members(self) -> None:
        """Replicate to exactly the other members."""
        engine = self._engine
        before = self._progress
        limits = engine.settings.min_inflight_bytes, engine.settings.max_inflight_bytes
        self._progress = {
            peer: before.get(peer)
            or FollowerProgress(engine.last_index + 1, engine.clock(), SendWindow(*limits))
            for peer in engine.others
        }
        voters = engine.members.voters
        self._voting = {peer: one for peer, one in self._progress.items() if peer in voters}
        for peer in before.keys() - self._progress.keys():
            before[peer].close()

    def append(self, data: bytes) -> int:
        """Append an entry, send it to the followers, and return its index."""
        engine = self._engine
        index = engine.last_index + 1
        engine.storage.append(Entry(data, index, engine.term))
        self._sync_policy.written(len(data), followers_suffice=self._followers_suffice())
        self.broadcast()
        self._cancel_needless_notice()
        return index

    def _followers_suffice(self) -> bool:
        """Return whether caught-up voters form a majority without this node.

        A busy leader then defers its own sync, which takes CPU time from dispatch (decision 0023).
        """
        engine = self._engine
        caught_up = 0
        for peer, progress in self._voting.items():
            answers = progress.state is REPLICATING and engine.connected(peer)
            if answers and progress.votes and progress.match >= engine.commit_index:
                caught_up += 1
        return caught_up >= engine.members.quorum

    def progress(self, peer: str) -> FollowerProgress:
        return self._progress[peer]

    # Sending.

    def broadcast(self) -> None:
        """Send each follower the entries that it lacks, as far as flow control allows."""
        for peer in self._progress:
            self._advance(peer)

    def _advance(self, peer: str) -> None:
        engine = self._engine
        progress = self._progress[peer]
        if not engine.connected(peer):
            return
        if self._lacks_entries_for(progress):
            self._start_install(progress)
        if progress.state is INSTALLING:
            self._send_chunks(peer, progress)
        elif self._lacks_entries_for(progress):
            return  # there was no snapshot to send; a later heartbeat tries again
        elif progress.state is REPLICATING:
            self._replicate(peer, progress)
        elif progress.may_probe:
            self._send_empty(peer, progress)

    def _replicate(self, peer: str, progress: FollowerProgress) -> None:
        engine = self._engine
        while progress.next <= engine.last_index and progress.may_replicate:
            in_memory = progress.next > engine.log.held_index
            try:
                message, size = self._entries_from(progress.next, progress.window.message_bytes)
            except Corrupted as corruption:
                self._replace_with_snapshot(progress.next, corruption)
                self._advance(peer)
                return
            engine.send(peer, message)
            last = progress.next - 1 + len(message.entries)
            progress.sent(last, size, message.commit_index, engine.clock())
            if not in_memory:
                # A read of the journal blocks the loop. The reply or a new entry triggers the next.
                return

    def _replace_with_snapshot(self, index: int, corruption: Corrupted) -> None:
        """Handle an unreadable journal entry by sending a snapshot instead.

        The in-memory state already includes the entry and is intact. A new snapshot also lets the
        node delete the corrupted segment, which would prevent its next start.
        """
        engine = self._engine
        if index > engine.applied_index:
            # The state lacks the entry, so no snapshot of it could take the entry's place.
            raise Halted(str(corruption)) from corruption
        _logger.error("node %s: %s; replacing it with a snapshot", engine.name, corruption)
        engine.log.forget_to(index)
        # Without `again`, none would be taken if a snapshot of the applied index exists already.
        engine.snapshotter.begin(again=True)

    def _entries_from(self, start: int, max_bytes: int) -> tuple[Append, int]:
        """Return a message with at least one entry from `start` on, and its size in bytes.

        Followers at the same position get the same object, so it is encoded only once. This is safe
        because a leader's log only grows.
        """
        engine = self._engine
        key = (start, engine.last_index, engine.commit_index, self.read_index.number)
        if key != self._message_key or self._exceeds(max_bytes):
            settings = engine.settings
            entries = engine.storage.entries_from(
                start, settings.max_append_entries, min(max_bytes, settings.max_append_bytes)
            )
            size = sum(len(entry.data) for entry in entries)
            self._message = (self._append_message(start - 1, entries), size)
            self._message_key = key
        return self._message

    def _exceeds(self, max_bytes: int) -> bool:
        """Whether the last message is larger than `max_bytes`, and could be smaller."""
        message, size = self._message
        return size > max_bytes and len(message.entries) > 1

    def _lacks_entries_for(self, progress: FollowerProgress) -> bool:
        """Return whether the follower needs compacted entries and gets no snapshot yet."""
        if progress.state is INSTALLING:
            return False
        return progress.next - 1 < self._engine.log.base_index

    def _send_empty(self, peer: str, progress: FollowerProgress, *, notice: bool = False) -> None:
        engine = self._engine
        prev = progress.next - 1
        engine.send(peer, self._append_message(prev, [], notice=notice))
        progress.sent(prev, 0, engine.commit_index, engine.clock())

    def _append_message(self, prev: int, entries: list[Entry], *, notice: bool = False) -> Append:
        engine = self._engine
        prev_term = engine.log.term_at(prev) if prev else 0  # all logs agree at index 0
        assert prev_term is not None
        return Append(
            term=engine.term,
            prev_index=prev,
            prev_term=prev_term,
            commit_index=engine.commit_index,
            entries=[(entry.term, entry.data) for entry in entries],
            round=self.read_index.number,
            notice=notice,
        )

    def _heartbeat(self, peer: str, progress: FollowerProgress, now: float) -> None:
        """Send an empty append, which resets the follower's election timer and repeats a probe.

        It refers to the last entry sent. Its reply therefore reveals lost entries and replaces lost
        acknowledgements.
        """
        if progress.state is INSTALLING:
            # Every log agrees at index 0, so this is accepted and says nothing new.
            self._engine.send(peer, self._append_message(0, []))
            progress.sent_at = now
            if now - progress.snapshot_moved_at >= progress.window.horizon_s:
                self._query_snapshot(peer, progress, now)
        else:
            self._send_empty(peer, progress)

    def tick(self, now: float) -> None:
        """Send heartbeats and retries, and step down if the quorum is lost."""
        engine = self._engine
        settings = self._engine.settings
        if not self.has_quorum(now):
            # It can commit nothing, and its clients and workers should look for another leader.
            self._call_successor()
            engine.step_down(engine.term)
            return
        self._sync_policy.tick(now)
        for peer, progress in self._progress.items():
            if now - progress.sent_at >= settings.heartbeat_s:
                self._beat(peer, progress, now)

    def rest_until(self, now: float) -> float:
        """Return until when an idle node may skip its ticks: the next heartbeat or sync.

        That is `now` unless every follower is responsive, since only a tick notices a lost quorum.
        """
        engine = self._engine
        heartbeat_s = self._engine.settings.heartbeat_s
        until = self._sync_policy.due_at()
        for peer, progress in self._progress.items():
            if not engine.connected(peer) or now - progress.last_response > 2 * heartbeat_s:
                return now
            until = min(until, progress.sent_at + heartbeat_s)
        return until

    def beat_all(self) -> None:
        """Send a heartbeat to every follower, so that each replies."""
        # A strong read and a change of the members need replies that are newer than their request.
        now = self._engine.clock()
        for peer, progress in self._progress.items():
            self._beat(peer, progress, now)

    def _beat(self, peer: str, progress: FollowerProgress, now: float) -> None:
        if not self._engine.connected(peer):
            return
        self._welcome(peer, progress)
        if self._lacks_entries_for(progress):
            self._advance(peer)
        else:
            self._heartbeat(peer, progress, now)

    def has_quorum(self, now: float) -> bool:
        """Return whether a majority of voters has responded recently.

        A disconnected follower starts an election sooner, so it counts for a shorter time.
        """
        settings = self._engine.settings
        connected = self._engine.connected

        def heard(peer: str) -> bool:
            linked = connected(peer)
            timeout_s = settings.leader_fallback_s if linked else settings.broken_link_max_s
            return now - self._progress[peer].last_response < timeout_s

        return self.majority(heard)

    def may_be_deposed(self, now: float) -> bool:
        """Return whether a majority has been silent for long enough to elect another leader.

        That is sooner than this node steps down. A worker's heartbeat extends its lease outside
        the log, so in between it would get time that a new leader does not honour.
        """
        since = now - BROKEN_LINK_MIN_S
        return not self.majority(lambda peer: self._progress[peer].last_response > since)

    def majority(self, counts: Callable[[str], bool]) -> bool:
        """Return whether this node and the voters for which `counts` is true form a majority."""
        heard = sum(progress.votes and counts(peer) for peer, progress in self._voting.items())
        return heard + 1 >= self._engine.members.quorum

    # Receiving.

    def connected(self, peer: str) -> None:
        # The peer may have restarted with a shorter log or another release, so it is probed again.
        if peer in self._progress:
            self._progress[peer].restart(self._engine.last_index + 1)
            self._advance(peer)

    def introduced(self, peer: str, incarnation: int, votes: bool) -> None:
        """Record the disk that a peer has announced on a new connection."""
        if peer in self._progress and not self._progress[peer].returned(incarnation, votes):
            _logger.error(
                "node %s: ignoring node %s: it was started with an old data directory that has "
                "since been replaced; stop it, empty that directory and start it again",
                self._engine.name,
                peer,
            )

    def receive(self, peer: str, message: Message) -> bool:
        """Handle a reply to the leader. Return False for any other message."""
        if peer not in self._progress:
            return False
        match message:
            case AppendReply():
                self._on_append_reply(peer, message)
            case SnapshotReply():
                self._on_snapshot_reply(peer, message)
            case _:
                return False
        return True

    def _on_append_reply(self, peer: str, reply: AppendReply) -> None:
        engine = self._engine
        progress = self._progress[peer]
        if not self._recognise(progress, reply):
            return
        progress.last_response = engine.clock()
        # The cluster's feature level rises only to what every node reports. A non-voter is promoted
        # only once it has copied the history.
        progress.level = reply.level
        progress.has_history = reply.has_history
        progress.has_space = reply.has_space
        self.read_index.heard(peer, reply.round)
        if not reply.accepted:
            if progress.refused(reply, self._next_try(reply)):
                if progress.reveals_rollback(reply):
                    self._warn_of_rollback(peer)
                self._advance(peer)
            return
        assert reply.index <= engine.last_index, f"{peer} acknowledged beyond the end of the log"
        # Only news beyond the commit index can commit more, so most second replies need no count.
        if progress.accepted(reply.index) and reply.index > engine.commit_index:
            self.count()
        if progress.catching_up and progress.match >= engine.commit_index:
            progress.catching_up = False
        # The count may have ended this leadership, through a halt or an observer.
        if engine.leadership is self:
            self._admit(peer, progress)
            self._advance(peer)

    def _warn_of_rollback(self, peer: str) -> None:
        _logger.warning(
            "node %s: node %s has lost log entries that it had acknowledged, as if it was started "
            "from an older snapshot or copy of its disk. It is getting them again, but with "
            "another node down this can lose jobs. Never put back an older copy: start the node "
            "with an empty data directory instead (see docs/guides/runbook.md#lose-a-disk)",
            self._engine.name,
            peer,
        )

    def _recognise(self, progress: FollowerProgress, reply: AppendReply | SnapshotReply) -> bool:
        """Return whether the reply is from the peer's current disk.

        For a joining disk, write the entry that it must reach before it may vote. That entry
        follows everything that the node's previous disk can have taken part in. Once a majority of
        the other nodes holds it, no candidate can win with a vote from the previous disk.
        """
        engine = self._engine
        if not progress.recognise(reply.incarnation, reply.votes, engine.last_index + 1):
            return False
        # A successor needs the whole log, so a further entry would delay the handover.
        if not progress.votes and progress.join_index is None and not engine.handing_over:
            progress.join_index = self.append(b"")
        return True

    def _added_index(self, peer: str) -> int:
        member = self._engine.members.get(peer)
        assert member is not None
        return member.added_index

    def _welcome(self, peer: str, progress: FollowerProgress) -> None:
        """Send a joining disk the index of the change that added its node; see `member_tracker`."""
        if not progress.votes and (added_index := self._added_index(peer)):
            self._engine.send(peer, Welcome(self._engine.term, added_index))

    def _admit(self, peer: str, progress: FollowerProgress) -> None:
        """Make a joining disk a voter once it holds its join entry and that entry is committed."""
        engine = self._engine
        index = progress.join_index
        if progress.admissible and index is not None and engine.commit_index >= index:
            assert progress.incarnation is not None
            admission = Admission(
                term=engine.term,
                incarnation=progress.incarnation,
                index=index,
                founders=engine.storage.metadata.founders,
                added_index=self._added_index(peer),
            )
            engine.send(peer, admission)

    def _next_try(self, refusal: AppendReply) -> int:
        """Return the next index to probe, from the term that the follower reported (Raft, §5.3)."""
        log = self._engine.log
        if refusal.hint_term == 0:
            return refusal.hint_index  # its log is merely shorter, and ends before this
        index = log.last_index_up_to_term(refusal.index - 1, refusal.hint_term)
        if log.term_at(index) == refusal.hint_term:
            return index + 1  # both logs have that term, so they agree up to its end in this one
        return refusal.hint_index

    def count(self) -> None:
        """Commit the highest entry of this term that a majority of voters holds durably."""
        engine = self._engine
        quorum = self._engine.members.quorum
        held = [progress.match if progress.votes else 0 for progress in self._voting.values()]
        # Counted from the highest, the value at the quorum's place is one that a majority has.
        index = sorted([*held, engine.storage.durable_index])[-quorum]
        # If this node's own sync would commit more, the policy soon stops waiting for the
        # followers.
        once_synced = sorted([*held, engine.last_index])[-quorum]
        self._sync_policy.counted(decisive=once_synced > index)
        # An entry of an earlier term can still be overwritten, even if a majority has it.
        if index > engine.commit_index and engine.log.term_at(index) == engine.term:
            self._expect_notice(index)
            engine.commit(index)

    def _expect_notice(self, index: int) -> None:
        """Schedule a commit notice, in case no new entry carries the commit index first.

        It is delayed because each message costs a follower a wakeup, and under load none is needed.
        """
        if self._notice is None and self._progress:
            delay = self._engine.settings.commit_notice_s
            self._notice = self._engine.loop.call_later(delay, lambda: self._send_notices(index))

    def hurry_notice(self) -> None:
        """Send a scheduled notice in the next loop iteration, unless an entry comes first."""
        # Group commit asks for this after a lone write, whose client may be waiting at a follower.
        if self._notice is not None:
            self._notice.cancel()
            self._notice = self._engine.loop.call_soon(
                self._send_notices, self._engine.commit_index
            )

    def _cancel_needless_notice(self) -> None:
        """Cancel the notice if an entry has already carried the commit index to every follower."""
        notice = self._notice
        index = self._engine.commit_index
        if notice is not None and all(one.commit_sent >= index for one in self._progress.values()):
            notice.cancel()
            self._notice = None

    def _send_notices(self, index: int) -> None:
        """Notify followers that have not seen this commit. Later commits get their own timer."""
        self._notice = None
        engine = self._engine
        if engine.leadership is not self or engine.halted is not None:
            return
        with engine.guard():
            for peer, progress in self._progress.items():
                notified = progress.commit_sent >= index
                ready = progress.state is REPLICATING and engine.connected(peer)
                if ready and not notified and not self._lacks_entries_for(progress):
                    # A joining disk gets an ordinary append: its reply is the occasion to admit it.
                    self._send_empty(peer, progress, notice=progress.votes)
            if engine.commit_index > index:
                self._expect_notice(engine.commit_index)

    # Snapshots.

    def retained_index(self) -> int | None:
        """The index after which the log must be kept for followers that are catching up, if any.

        A transfer that outlasts the next snapshot would otherwise be followed by another, for
        ever. A follower that is disconnected, or too far behind, holds nothing back.
        """
        engine = self._engine
        settings = self._engine.settings
        needed = [
            progress.needed_index
            for peer, progress in self._progress.items()
            if progress.catching_up and engine.connected(peer)
        ]
        bytes_after = engine.storage.journal.bytes_after
        return min(
            (index for index in needed if bytes_after(index) <= settings.max_catch_up_bytes),
            default=None,
        )

    def _start_install(self, progress: FollowerProgress) -> None:
        engine = self._engine
        try:
            snapshot = engine.storage.snapshots.newest()
        except Corrupted as corruption:
            _logger.error("node %s: %s", engine.name, corruption)
            engine.storage.snapshots.quarantine(corruption.path)
            snapshot = None
        if snapshot is not None and snapshot.position.index < engine.log.base_index:
            snapshot.close()  # the log does not continue from it
            snapshot = None
        if snapshot is None:
            # The in-memory state is intact: take a new snapshot, to be sent when it is ready.
            engine.snapshotter.begin(again=True)
        else:
            progress.become_installing(snapshot, engine.clock())

    def _send_chunks(self, peer: str, progress: FollowerProgress) -> None:
        engine = self._engine
        snapshot = progress.snapshot
        window = progress.window
        assert snapshot is not None
        chunk_bytes = engine.settings.snapshot_chunk_bytes
        max_unacked = engine.settings.snapshot_window_chunks * chunk_bytes
        end = min(snapshot.size, progress.snapshot_acked + max_unacked)
        while progress.snapshot_sent < end and window.has_room:
            try:
                data = snapshot.read(progress.snapshot_sent, min(chunk_bytes, window.message_bytes))
            except Corrupted as corruption:
                _logger.error("node %s: %s", engine.name, corruption)
                engine.snapshotter.replace_newest(corruption)
                progress.become_probing(engine.last_index + 1)
                return
            self._send_chunk(peer, progress, data)
            progress.snapshot_sent += len(data)
            progress.snapshot_moved_at = progress.sent_at = engine.clock()
            window.sent(progress.snapshot_sent, len(data), progress.sent_at)

    def _query_snapshot(self, peer: str, progress: FollowerProgress, now: float) -> None:
        """Ask how much of the snapshot has arrived, with an empty chunk.

        Silence does not distinguish a slow link from a loss, so nothing is sent again yet. The
        query travels behind the chunks in flight: if they arrive, they are acknowledged first.
        """
        self._send_chunk(peer, progress, b"")
        progress.snapshot_queried = True
        progress.snapshot_moved_at = now

    def _send_chunk(self, peer: str, progress: FollowerProgress, data: bytes) -> None:
        engine = self._engine
        snapshot = progress.snapshot
        assert snapshot is not None
        chunk = SnapshotChunk(
            term=engine.term,
            index=snapshot.position.index,
            last_term=snapshot.position.term,
            size=snapshot.size,
            offset=progress.snapshot_sent,
            data=data,
        )
        engine.send(peer, chunk)

    def _on_snapshot_reply(self, peer: str, reply: SnapshotReply) -> None:
        engine = self._engine
        progress = self._progress[peer]
        if not self._recognise(progress, reply):
            return
        now = engine.clock()
        progress.last_response = now
        snapshot = progress.snapshot
        if snapshot is None or snapshot.position.index != reply.index:
            return  # a late reply about an earlier transfer
        if reply.installed:
            progress.installed(reply.index)
            self.count()
        elif reply.received == 0 and progress.snapshot_sent == snapshot.size:
            engine.snapshotter.recheck_newest()  # the complete snapshot was rejected
            progress.become_probing(engine.last_index + 1)
            return
        elif reply.received > progress.snapshot_acked:
            progress.snapshot_advanced(reply.received, now)
        elif reply.received < progress.snapshot_acked or progress.snapshot_queried:
            # The follower has started again, or the query has overtaken chunks: they are lost.
            progress.rewind_snapshot(reply.received, now)
        if engine.leadership is self:
            self._advance(peer)

    # Handing over.

    def _call_successor(self) -> None:
        """Ask the most up-to-date follower to start an election at once.

        This helps when the leader can send but not receive: followers that still hear it would
        otherwise start their election timeout only now.
        """
        able = [peer for peer, progress in self._voting.items() if progress.has_space]
        reached = [peer for peer in able if self._engine.connected(peer)]
        if reached:
            furthest = max(reached, key=lambda peer: self._progress[peer].match)
            self._engine.send(furthest, TimeoutNow(self._engine.term))

    def hand_over(self) -> bool:
        """Ask a caught-up follower that may lead to start an election. Return False if none is.

        One that lacks an entry could lose the election. One that is low on disk space would ignore
        the request, and one with a wrong clock would write wrong times into the log.
        """
        engine = self._engine
        for peer, progress in self._voting.items():
            ready = progress.votes and progress.has_space and progress.match == engine.last_index
            if ready and engine.connected(peer) and engine.clocks.peer_is_fit(peer):
                engine.send(peer, TimeoutNow(engine.term))
                return True
        return False
