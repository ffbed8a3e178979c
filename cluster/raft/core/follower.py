"""The follower's side of Raft: receiving entries and snapshots from the leader.

Every write reaches a follower as an `Append`, and is committed once a majority has acknowledged it.
The engine has already checked the sender's term when it calls `receive`.

Entries that the log already holds are left alone, because a delayed, shorter append must not remove
later entries that were acknowledged. The log is truncated only at a real conflict, and never at or
below the commit index. An entry is acknowledged only after it has been synced.

A reply echoes the leader's *round*, a counter by which the leader confirms for strong reads that it
still leads. A *notice* is an append that only announces a commit, and needs no reply. A follower
that is too far behind for the leader's log gets a snapshot, in chunks.

If memory may not hold two states, the follower *unloads* its own once it has verified the whole
file. That install can no longer be abandoned. Until it ends, the node accepts no entry or chunk,
applies nothing, takes no snapshot and does not run for election. It could not win anyway, since it
lacks a committed entry. Its files change only in the last step, so it votes by its log as before,
and a crash or a halt brings back its own state.
"""

import asyncio
import logging
from collections.abc import Iterable
from typing import NamedTuple, Protocol

from timeball.cluster.raft.core.bootstrap import Membership
from timeball.cluster.raft.core.context import Networked
from timeball.cluster.raft.core.election import ElectionTimer
from timeball.cluster.raft.core.journal_sync import JournalSync
from timeball.cluster.raft.core.member_tracker import MemberTracker
from timeball.cluster.raft.core.read_waiters import ReadWaiters
from timeball.cluster.raft.core.snapshotter import Snapshotter
from timeball.cluster.raft.errors import Corrupted, DiskFull, Halted
from timeball.cluster.raft.storage.filesystem import raising_disk_full
from timeball.cluster.raft.storage.memory_log import Entry
from timeball.cluster.raft.storage.snapshots import Snapshot, SnapshotPosition
from timeball.cluster.raft.transport.messages import Append, AppendReply, Message, SnapshotChunk

_logger = logging.getLogger(__name__)


class Host(Networked, Protocol):
    """What a follower needs from the engine."""

    known_commit_index: int
    timer: ElectionTimer
    membership: Membership
    member_tracker: MemberTracker
    journal_sync: JournalSync
    snapshotter: Snapshotter
    read_waiters: ReadWaiters

    def follow(self, leader: str) -> None: ...

    def write(self, entry: Entry) -> None: ...

    def install(self, snapshot: Snapshot) -> None: ...


class _Acknowledgement:
    """An acknowledgement to send to a leader once the journal is synced."""

    def __init__(self, leader: str, term: int, durable: int) -> None:
        self.leader = leader
        self.term = term
        self.durable = durable
        """A partial acknowledgement is sent only for an index above this."""
        self.index = 0
        self.round = 0


class _Transfer(NamedTuple):
    """Identifies the snapshot file that is arriving. Chunks of two files must never be mixed."""

    leader: str
    last_index: int
    last_term: int
    size: int


class Follower:
    """The part of the engine that receives from a leader.

    - `_pending` is the one acknowledgement that waits for a sync. It covers all appends since the
      last one, so a busy follower replies once for each sync.
    - `_installation` is set only while the complete file of `_incoming` is being loaded.

    Example: entry 7 arrives, and its sync begins. 8 arrives meanwhile, and `_pending.index` becomes
    8. When the sync ends, `durable` acknowledges 7 and keeps `_pending`. The next sync covers 8.
    """

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._pending: _Acknowledgement | None = None
        self._incoming: _Transfer | None = None
        self._installation: asyncio.Task[None] | None = None
        self._reassure_at = 0.0
        """When to next notify the leader that this node is alive, though slow to respond."""

    def receive(self, peer: str, message: Message) -> bool:
        """Handle an append or a snapshot chunk. Return False for any other message."""
        match message:
            case Append():
                self._on_append(peer, message)
            case SnapshotChunk():
                self._on_chunk(peer, message)
            case _:
                return False
        return True

    def receiving(self, peer: str) -> None:
        """Count the parts of a message from the leader as heartbeats, and respond to them.

        One large entry can occupy a slow link for longer than an election timeout, and the real
        heartbeats wait behind it. The response acknowledges nothing.
        """
        engine = self._engine
        if engine.leader != peer or engine.halted is not None:
            return
        engine.timer.heard_leader(engine.clock())
        self._reassure(peer)

    def _reassure(self, leader: str) -> None:
        """Notify the leader that this node is alive, so that it keeps its quorum.

        The reply is a refusal at index 0, which the leader takes as stale: it changes no progress.
        """
        engine = self._engine
        now = engine.clock()
        if now >= self._reassure_at:
            self._reassure_at = now + engine.settings.heartbeat_s
            engine.send(leader, engine.membership.append_reply(False, 0))

    def _on_append(self, peer: str, message: Append) -> None:
        engine = self._engine
        engine.follow(peer)
        # Readiness and the metrics measure this node's lag by it. The commit index cannot show
        # that lag, because it never passes the entries that this log is known to share.
        engine.known_commit_index = max(engine.known_commit_index, message.commit_index)
        # An unloaded node is bound to install a snapshot, which would delete what it acknowledged.
        if engine.space.full or engine.machine.is_unloaded:
            # Every log agrees at index 0, so this refusal only says that the node is alive. Silence
            # would make the leader step down if all its followers' disks were full.
            engine.send(peer, engine.membership.append_reply(False, 0, round_number=message.round))
            return
        refusal = self._refusal(message)
        if refusal is not None:
            engine.send(peer, refusal)
            return
        log = engine.storage.log
        revision = log.changes_revision
        self._take(message)
        if log.changes_revision != revision:
            # A change of the members counts as soon as it is in the log, and until it is truncated.
            engine.member_tracker.refresh()
        matched = message.prev_index + len(message.entries)
        if not message.notice:
            self._acknowledge(peer, matched, message.round)
        # Beyond `matched`, this log may still have entries of an earlier leader.
        engine.commit(min(message.commit_index, matched))

    def _refusal(self, message: Append) -> AppendReply | None:
        """Return a rejection if the log lacks the preceding entry, otherwise None."""
        engine = self._engine
        log = self._engine.log
        prev = message.prev_index
        membership = engine.membership
        if prev > log.last_index:
            return membership.append_reply(
                False, prev, hint_index=log.last_index + 1, round_number=message.round
            )
        held = log.term_at(prev)
        if held is None or held == message.prev_term:
            return None  # a compacted entry is committed, so it matches
        if prev <= engine.commit_index:
            # Raft rules this out, so a disk has lost data. Going on would let the states diverge.
            raise Halted(f"the leader's entry {prev} differs from the committed one")
        # With this hint the leader skips the whole conflicting term, instead of one entry a probe.
        first = log.first_index_of_term(prev, floor=engine.commit_index)
        return membership.append_reply(
            False, prev, hint_index=first, hint_term=held, round_number=message.round
        )

    def _take(self, message: Append) -> None:
        """Write the entries that the log lacks, in place of any that conflict with them."""
        engine = self._engine
        log = self._engine.log
        index = message.prev_index
        for term, data in message.entries:
            index += 1
            held = log.term_at(index)
            if held == term or index <= log.base_index:
                continue
            if held is not None:
                if index <= engine.commit_index:
                    raise Halted(f"the leader's entry {index} differs from the committed one")
                engine.storage.truncate_from(index)
            engine.write(Entry(data, index, term))

    def _acknowledge(self, leader: str, index: int, round_number: int) -> None:
        """Acknowledge the entries up to `index` as soon as they are durable."""
        pending = self._pending
        term = self._engine.term
        if pending is None or (pending.leader, pending.term) != (leader, term):
            durable = self._engine.storage.durable_index
            pending = self._pending = _Acknowledgement(leader, term, durable)
        pending.index = max(pending.index, index)
        pending.round = max(pending.round, round_number)
        if self._engine.storage.unsynced:
            self._engine.journal_sync.sync_soon()
            # Even a heartbeat's reply waits for the sync, so a slow disk would look like a dead
            # node.
            if self._engine.journal_sync.is_slow:
                self._reassure(leader)
        else:
            self.durable()

    def durable(self) -> None:
        """Acknowledge the durable entries. Those received during the sync wait for the next."""
        pending = self._pending
        self._pending = None
        engine = self._engine
        if pending is None or pending.term != engine.term:
            return  # in a later term, another leader may have replaced the entries
        index = min(pending.index, engine.storage.durable_index)
        if index < pending.index:
            # Acknowledge the synced part, or a steady stream of entries would never get a reply.
            self._pending = pending
            if index <= pending.durable:
                return
            pending.durable = index
        reply = engine.membership.append_reply(True, index, round_number=pending.round)
        engine.send(pending.leader, reply)

    def _on_chunk(self, peer: str, message: SnapshotChunk) -> None:
        engine = self._engine
        engine.follow(peer)
        if engine.machine.is_unloaded:
            return  # nothing may cancel the installation; the leader polls until it has ended
        if engine.space.full:
            self._drop_incoming()
            return
        if self._already_has(message):
            self._drop_incoming()
            engine.commit(message.index)  # a snapshot covers only committed entries
            engine.journal_sync.sync_now()  # the leader counts `installed` as durable
            self._answer(peer, message, message.size, installed=True)
            return
        if self._is_installing(message.index):
            # A complete snapshot is valid under any leader. Leaders that are low on space take
            # turns faster than a large one is loaded.
            return
        try:
            received = self._take_chunk(peer, message)
        except DiskFull:
            self._drop_incoming()
            raise
        if received < message.size:
            self._answer(peer, message, engine.storage.snapshots.incoming_size)
            return
        self._installation = engine.loop.create_task(self._install(peer, message))
        # The leader polls with empty chunks until it gets a reply.

    def _is_installing(self, index: int) -> bool:
        """Return whether a snapshot that covers `index` is being loaded."""
        incoming = self._incoming
        if self._installation is None or incoming is None:
            return False
        return incoming.last_index >= index

    def _already_has(self, message: SnapshotChunk) -> bool:
        """Return whether the node already has what the snapshot covers.

        Installing it then would set the state back, or remove later entries that were acknowledged.
        """
        engine = self._engine
        if message.index <= engine.applied_index:
            return True
        return engine.log.term_at(message.index) == message.last_term

    def _take_chunk(self, peer: str, message: SnapshotChunk) -> int:
        """Store the chunk if it is the next one. Return the number of bytes received so far."""
        store = self._engine.storage.snapshots
        identity = _Transfer(peer, message.index, message.last_term, message.size)
        if message.size > self._engine.settings.max_snapshot_bytes:
            _logger.error("rejected a snapshot of %d bytes: larger than the limit", message.size)
            return 0
        if identity != self._incoming:
            self.abandon()
            with raising_disk_full():
                store.incoming_start()
            self._incoming = identity
        # Any other chunk is a repeat or follows a lost one. The reply says where to continue.
        is_next = message.offset == store.incoming_size
        if is_next and message.offset + len(message.data) <= message.size:
            with raising_disk_full():
                store.incoming_append(message.data)
        return store.incoming_size

    async def _install(self, peer: str, message: SnapshotChunk) -> None:
        """Load the received snapshot in the background, then switch to it in one step.

        Loading yields, so that the node keeps responding to heartbeats. Entries may therefore
        arrive meanwhile, or the node may be elected. Nothing is awaited from the last check to the
        switch.
        """
        engine = self._engine
        storage = self._engine.storage
        remains: Iterable[None] = ()
        with engine.guard():
            try:
                with raising_disk_full():
                    await storage.run_in_thread(storage.snapshots.incoming_sync)
                self._engine.cancel_if_halted()
                snapshot = storage.snapshots.incoming_snapshot()
                if snapshot.position != SnapshotPosition(message.index, message.last_term):
                    raise Corrupted(snapshot.path, f"it is for {snapshot.position}")
                if not engine.machine.fits_beside(snapshot.size):
                    for _ in snapshot.chunks():  # a damaged file must not cost the state
                        await self._yield_to_loop()
                    if not await self._is_still_needed(message):
                        return
                    _logger.info("node %s: unloads its state for the snapshot", engine.name)
                    engine.snapshotter.abandon()
                    for _ in engine.machine.unload():
                        await self._yield_to_loop()
                loading = engine.machine.loading()
                for chunk in snapshot.chunks():
                    loading.add(chunk)
                    await self._yield_to_loop()
                if engine.machine.is_unloaded:
                    await self._clear_mark_once_there_is_space()
                if not await self._is_still_needed(message):
                    return
                # The install deletes the journal segment by segment. With the high-water mark still
                # set, a crash midway would look like lost entries, and the node would not start.
                # This write is the last step that may raise DiskFull, so it precedes any change.
                storage.clear_mark()
                remains = loading.finish()
            except NotImplementedError as error:
                # It is valid, but from a newer release. Receiving it again would not help.
                raise Halted(f"the leader's snapshot cannot be loaded: {error}") from error
            except DiskFull:
                self._engine.cancel_if_halted()
                self._end_installation()
                raise
            except (Corrupted, ValueError) as error:
                if engine.machine.is_unloaded:
                    raise Halted(
                        f"the leader's snapshot cannot be loaded: {error}; restart this node"
                    ) from error
                _logger.error(
                    "node %s: rejected the snapshot from the leader: %s", engine.name, error
                )
                self._end_installation()
                self._answer(peer, message, 0)  # the leader checks its file, and starts again
                return
            engine.install(snapshot)
            self._end_installation()
            self._answer(peer, message, message.size, installed=True)
        for _ in remains:  # each step frees a part of the previous state
            await self._yield_to_loop()

    async def _is_still_needed(self, message: SnapshotChunk) -> bool:
        """Wait until no thread renames or deletes our files. End the installation if it is moot."""
        engine = self._engine
        while engine.snapshotter.changing_files:
            await engine.snapshotter.ended()
            engine.cancel_if_halted()
        if self._already_has(message) or engine.leadership is not None:
            assert not engine.machine.is_unloaded, "its log has stood still"
            self._end_installation()
            return False
        return True

    async def _clear_mark_once_there_is_space(self) -> None:
        """An unloaded node has no state to go back to, so it waits for a full disk."""
        engine = self._engine
        while True:
            with engine.guard():
                engine.storage.clear_mark()
                return
            await asyncio.sleep(engine.settings.disk_check_s)
            engine.cancel_if_halted()

    async def _yield_to_loop(self) -> None:
        await asyncio.sleep(0)
        # The node may have halted meanwhile, and must then touch no file.
        self._engine.cancel_if_halted()

    def abandon(self) -> None:
        """Cancel the snapshot installation in progress, if any."""
        if self._installation is not None:
            self._installation.cancel()
            self._installation = None

    def drop_stale_snapshot(self) -> None:
        """Delete a partly received snapshot that the applied entries have overtaken."""
        if self._incoming is not None and self._incoming.last_index <= self._engine.applied_index:
            self._drop_incoming()

    def _end_installation(self) -> None:
        self._installation = None
        self._drop_incoming()

    def _drop_incoming(self) -> None:
        self.abandon()
        self._incoming = None
        self._engine.storage.snapshots.incoming_drop()

    def _answer(
        self, peer: str, message: SnapshotChunk, received: int, installed: bool = False
    ) -> None:
        reply = self._engine.membership.snapshot_reply(message.index, received, installed)
        self._engine.send(peer, reply)
