"""Follows the members through the log, and keeps removed nodes out.

Elections and commits use the latest members in this node's own log. A node that has missed changes
also needs to know whom to dial and whom to refuse, so every introduction carries the newest
committed members that its sender knows. Those never decide a quorum.

A removed node gets no more entries, not even its removal. Any peer that knows the removal to be
committed drops its messages and responds with `RemovalNotice`. A name may be added again, so each
disk stores the index of the change that added it: a removal applies to disks added before it.

If a removed node got its removal, its log would be the longest although it may not run, so it could
block an election that needs its vote. It stores the notice, halts, and refuses to start again. A
certificate that was issued before the removal is refused too. A shared secret cannot be revoked for
one node.

A node runs for election only if it is a voter in its own log. It grants votes and accepts entries
whatever its log says, because the log may be behind. It accepts a peer that it has not heard of, if
that peer authenticates.
"""

from contextlib import suppress
from typing import Protocol

from timeball.cluster.raft.core.context import Networked
from timeball.cluster.raft.errors import DiskFull, Removed
from timeball.cluster.raft.members import Members
from timeball.cluster.raft.storage.metadata import VOTER
from timeball.cluster.raft.transport.messages import Introduction, Message, RemovalNotice


class Host(Networked, Protocol):
    """What the member tracker needs from the engine."""

    def use_members(self, members: Members) -> None: ...

    def publish_members(self, newest: Members, directory: Members) -> None: ...

    def leave(self, reason: str) -> None: ...


class MemberTracker:
    """One node's knowledge of the members."""

    def __init__(self, engine: Host, first: Members, *, join: bool) -> None:
        self._engine = engine
        self._first = first
        self.in_file = first.get(engine.name)
        """This node as its file describes it. It uses those addresses until it is restarted."""
        self.join = join
        """Whether the file says that this node joins an existing cluster."""
        self.committed = first
        """The newest members known to be committed, from the log or from a peer."""
        self.newest = first
        """The members in the log, or `committed` if the log has not reached them."""
        self._introductions: dict[str, Introduction] = {}

    def refresh(self, heard: Members | None = None) -> None:
        """Follow the log after it has changed, or its commit index has. `heard` is from a peer."""
        engine = self._engine
        storage = self._engine.storage
        first = self._first
        latest = storage.members_at(storage.log.last_index) or first
        # A change is appended only when the one before it is committed.
        logged = storage.members_at(max(engine.commit_index, latest.index - 1)) or first
        committed = max(self.committed, logged, heard or first, key=lambda members: members.index)
        newest = committed if committed.index > latest.index else latest
        if latest is not engine.members:
            engine.use_members(latest)
        if (committed, newest) != (self.committed, self.newest):
            self.committed = committed
            self.newest = newest
            engine.publish_members(newest, self._directory())
            for peer in self._introductions:
                # A removed node that is silent would otherwise not learn of its removal.
                self._rejects(peer)

    def _directory(self) -> Members:
        """Return the nodes to connect to. Until its removal is committed, a node may still lead."""
        newest = self.newest
        committed = self.committed
        leaving = [node for node in committed.nodes if node.name not in newest]
        nodes = Members.first([*newest.nodes, *leaving]).nodes
        # The network refuses removed nodes' certificates, so it gets no removal that may be undone.
        return Members(nodes, committed.removed, newest.index)

    def disconnected(self, peer: str) -> None:
        self._introductions.pop(peer, None)

    def screen(self, peer: str, message: Message) -> bool:
        """Return whether the message is dealt with: it is from a removed node, or removes this."""
        if isinstance(message, Introduction):
            self._introductions[peer] = message
            if self._rejects(peer):
                return True
            if message.members is not None:
                self.refresh(message.members)
            return False
        if isinstance(message, RemovalNotice):
            self._on_notice(peer, message)
            return True
        return bool(self.committed.removed) and self._rejects(peer)

    def _rejects(self, peer: str) -> bool:
        """Send a notice, and return True, unless the peer's disk is known not to be removed.

        A disk that is not a voter has promised nothing, so it may serve a name that is added again.
        """
        removal = self.committed.removal(peer)
        seen = self._introductions.get(peer)
        # A peer that has not introduced itself is refused. If the notice is not about its disk, it
        # responds with an introduction.
        if removal is None or (seen is not None and seen.added_index > removal.index):
            return False
        added_again = peer in self.newest
        if added_again and seen is not None and seen.standing != VOTER:
            return False
        self._engine.send(peer, RemovalNotice(0, removal.index, added_again))
        return True

    def _on_notice(self, peer: str, notice: RemovalNotice) -> None:
        engine = self._engine
        own = self._engine.storage.metadata
        if own.added_index > notice.index:
            engine.introduce(peer)  # the notice is about an earlier node of this name
            return
        if own.standing != VOTER and notice.added_again:
            return
        # A disk that has never been a member stores nothing, so it stays usable for a later
        # addition.
        if own.standing == VOTER or own.added_index:
            with suppress(DiskFull):  # a peer repeats the notice after a restart
                engine.storage.save_removal()
        elif self.join:
            return  # a new disk that waits for its name to be added again
        engine.leave(str(Removed(engine.name)))
