"""Bootstrapping a new cluster, and readmitting a member whose disk was replaced.

Votes and acknowledgements are promises made by a disk, not by a node name. Each disk therefore has
a random id, its *incarnation*, and a member status:

    blank ──(all members are blank, and know it)──▶ voter        a new cluster is bootstrapped
    blank ──(it meets a leader or a voter)──▶ joining
    joining ──(the leader admits it)──▶ voter                    or it learns that it is a founder

Bootstrap: each blank member reports which blank disks it sees. Suppose a member sees all of them,
and every other member reports the same set. At the time of the earliest report no disk held any
data, so starting a new cluster loses nothing. The member stores that set (the *founders*), becomes
a voter, and sends the set to the others. A founder that learns of this late has taken part in
nothing meanwhile, so it may become a voter at any time.

In detail, let T be the time of the earliest report. Every disk existed by T, because the sender had
seen it, and was still blank at T, because each said so at T or later. A member stores the founders
before it announces that it is a voter, so the change is atomic. A founder that has lost its disk
since is not among them, and joins instead.

Restore: a node that was restored from a backup is blank, but holds a snapshot and knows its
*origin*. It bootstraps only with, and joins only, nodes of the same origin. Their logs all begin
with that snapshot.

Joining: a node takes no part in a bootstrap if its file says `join` or it has heard of a change of
the members, unless it was restored. A node that is alone in its file first waits for an election
timeout. If it was emptied after its cluster grew, the other members dial it meanwhile.

Until the first change of the members, a node runs for election only if its file lists exactly the
founders. An edited file therefore never makes a quorum. The handshake compares a hash of the
founders, so disks of two clusters never communicate, even with the same names and credentials. A
node that has started a second cluster halts at its first contact with a member of the real one.

Readmission (`Leadership._recognise`): the leader of term T first hears from the joining disk B2 of
node B. It writes an empty entry e, and admits B2 once e is committed and B2 has acknowledged
everything up to e. B2 accepts the admission only from the leader of its term, for its own
incarnation, and with its journal durable up to e. Neither B2 nor the previous disk B1 counts toward
e, because B1 was gone before e was written.

The proof in `changes` can fail only where B is the shared node, with one promise on each disk.

- B1 voted for X, in a term above T. Apply the claim to e. In its first case the shared node is in
  e's majority, so it is not B. In the other cases it may be B, but then B1 acknowledged an earlier
  entry that X lacks, and would have refused X. So X cannot win without e. Nor can it get e: it was
  in a higher term before e was written. The forgotten vote elects no one, and B2 may vote again in
  that term. This is why e must be a new entry: the current commit index with a confirmed quorum is
  not enough in an idle cluster of five.
- B1 acknowledged an entry, and B2 votes. No leader above T was elected before e was written, as it
  would lack e. So whatever B1 helped to commit is in the log before e, and B2 holds it. That
  includes every committed change, so B2 counts by members that are at least as new as B1's
  committed ones.
- B1 voted in a term up to T. Any other candidate of that term lacks e, so B2 refuses it.

Nothing here assumes that the members stay the same meanwhile, or that B is a voter. The argument
also holds for several emptied disks while the others are a majority. With fewer, nothing is
committed and no leader is elected, so two voters tolerate no emptied disk. Decision 0014 has the
alternatives.
"""

import logging
from collections.abc import Callable
from typing import Protocol

from timeball.cluster.raft.core.context import Networked
from timeball.cluster.raft.core.member_tracker import MemberTracker
from timeball.cluster.raft.interface import MemberStatus
from timeball.cluster.raft.storage.metadata import BLANK, JOINING, ORIGIN, VOTER
from timeball.cluster.raft.transport.messages import (
    Admission,
    AppendReply,
    Introduction,
    Message,
    SnapshotReply,
    Welcome,
)

_logger = logging.getLogger(__name__)


class Host(Networked, Protocol):
    """What the member status needs from the engine."""

    level: int
    state_capacity: int
    member_tracker: MemberTracker
    on_aside: Callable[[str, bytes], None] | None
    history_caught_up: Callable[[], bool]


class Membership:
    """Tracks the member status of this node and its peers."""

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._storage = engine.storage
        self._seen: dict[str, Introduction] = {}
        """The latest introduction from each connected peer."""
        self.connections = 0
        self._contacted_at = engine.clock()
        """When a peer last connected, or else when this node started."""
        self._report = b""
        self._sent_founders: dict[str, int] = {}
        self._introduced_at = float("-inf")
        self._obstacle: str | None = None
        self._obstacle_since = 0.0
        self._obstacle_logged = False

    # Status.

    @property
    def votes(self) -> bool:
        """Whether this node has a disk whose votes and acknowledgements can count.

        Whether they do is decided by the members in the candidate's or the leader's log.
        """
        return self._storage.metadata.standing == VOTER

    @property
    def may_lead(self) -> bool:
        """Whether this node may run for election."""
        engine = self._engine
        return self.votes and engine.name in engine.members.voters and not self._file_is_ahead

    @property
    def _file_is_ahead(self) -> bool:
        """Whether the members come from a file that lists others than the founders.

        A majority of those need not overlap with a majority of the real members.
        """
        members = self._engine.members
        founders = self._storage.metadata.founders.keys() - {ORIGIN}
        return not members.index and bool(founders) and founders != set(members.names)

    @property
    def _joins(self) -> bool:
        """Whether this node knows that its cluster exists already."""
        member_tracker = self._engine.member_tracker
        # Restored nodes start a new cluster, although their file may still say `join`.
        return (member_tracker.join or member_tracker.committed.index > 0) and self._origin is None

    @property
    def _origin(self) -> int | None:
        """The hash of the restored state that this node's log begins with, if any."""
        return self._storage.metadata.founders.get(ORIGIN)

    def of(self, peer: str) -> tuple[MemberStatus | None, int | None]:
        """Return a peer's member status and incarnation, or None for each if unknown."""
        leadership = self._engine.leadership
        seen = self._seen.get(peer)
        if leadership is not None and peer in self._engine.others:
            progress = leadership.progress(peer)
            if progress.incarnation is not None:
                return VOTER if progress.votes else JOINING, progress.incarnation
        return (None, None) if seen is None else (seen.standing, seen.incarnation)

    def accepts_asides(self, peer: str) -> bool | None:
        """Return whether a peer may be sent an `Aside`; None until it has introduced itself."""
        seen = self._seen.get(peer)
        return None if seen is None else seen.accepts_asides

    def introduction(self, peer: str) -> Introduction | None:
        """Return what a connected peer has said of itself last; None if nothing."""
        return self._seen.get(peer)

    def obstacle(self) -> str | None:
        """Explain why no leader can be elected or this node cannot vote; None if all is well."""
        engine = self._engine
        standing = self._storage.metadata.standing
        newest = engine.member_tracker.newest
        if engine.name not in newest or (standing == BLANK and self._joins):
            if engine.leader is None:
                return (
                    "this node waits to be contacted by its cluster; check that it was added with "
                    "`timeball cluster add`, and that the other nodes can reach it"
                )
            return "this node is new and cannot vote until it has caught up"
        members = newest.voters
        standings = {peer: self.of(peer)[0] for peer in members}
        standings[engine.name] = standing
        without = [name for name in members if standings[name] in (BLANK, JOINING)]
        if standing == BLANK and (unrestored := self._restore_obstacle()):
            return unrestored
        if standing == BLANK and not any(known == VOTER for known in standings.values()):
            missing = [name for name in members if standings[name] != BLANK]
            return (
                "this node's data directory is empty; it starts a new cluster once all nodes are "
                f"up, or joins an existing one; waiting for nodes: {', '.join(missing)}"
            )
        if len(members) - len(without) < newest.quorum:
            listed = ", ".join(f"{name} ({standings[name]})" for name in without)
            return (
                f"no leader can be elected: {len(without)} of {len(members)} nodes cannot vote "
                f"because their data is empty or incomplete: {listed}; put back the data "
                "directories of a majority (see docs/guides/runbook.md)"
            )
        absent = [name for name in members if name != engine.name and not engine.connected(name)]
        can_vote = set(members) - {*without, *absent}
        if without and engine.leader is None and len(can_vote) < newest.quorum:
            return (
                f"no leader can be elected: nodes with a new data directory ({', '.join(without)}) "
                "cannot vote until they have caught up, because that could lose jobs; start or "
                f"reconnect these nodes: {', '.join(absent)} (see docs/guides/runbook.md)"
            )
        if standing != VOTER:
            return "this node has a new data directory and cannot vote until it has caught up"
        if self._file_is_ahead:
            return (
                "this node cannot lead: its configuration file lists other nodes than its data; "
                "change the members with `timeball cluster add` and `remove`, not in the file"
            )
        return None

    def _restore_obstacle(self) -> str | None:
        """Explain why a blank node cannot bootstrap, if a restore is involved."""
        if self._origin is not None:
            found = self._founders()
            missing = [name for name in self._engine.members.names if name not in found]
            return (
                f"this node was restored from a backup (restore id {self._origin:012x}); the "
                "cluster starts once all nodes run with that restore id; waiting for nodes: "
                f"{', '.join(missing)}"
            )
        if any(s.standing == BLANK and ORIGIN in s.founders for s in self._seen.values()):
            return (
                "this node's data directory is empty, but other nodes were restored from a backup; "
                "stop this node, remove its data directory, and run `timeball restore` for it"
            )
        return None

    # Sending.

    def append_reply(
        self,
        accepted: bool,
        index: int,
        hint_index: int = 0,
        hint_term: int = 0,
        round_number: int = 0,
    ) -> AppendReply:
        """Build a reply that includes this node's incarnation, vote status and feature level."""
        engine = self._engine
        who = (self._storage.metadata.incarnation, self.votes, engine.level)
        promoted = not engine.members.index or engine.name in engine.members.voters
        # The leader promotes a new member only after it has copied the history of finished jobs.
        history = promoted or engine.history_caught_up()
        has = (history, not engine.space.low)
        return AppendReply(
            engine.term, accepted, index, hint_index, hint_term, round_number, *who, *has
        )

    def snapshot_reply(self, index: int, received: int, installed: bool) -> SnapshotReply:
        """Build a reply to a snapshot chunk, with this node's incarnation and vote status."""
        who = (self._storage.metadata.incarnation, self.votes)
        return SnapshotReply(self._engine.term, index, received, installed, *who)

    def _founders(self) -> dict[str, int]:
        """Return the founders or, on a blank disk, the blank disks of the same origin so far."""
        own = self._storage.metadata
        if own.standing != BLANK or self._joins:
            return own.founders
        blank = {
            peer: seen.incarnation
            for peer, seen in self._seen.items()
            if seen.standing == BLANK and seen.founders.get(ORIGIN) == self._origin
            if peer in self._engine.members
        }
        return {**own.founders, **blank, own.node: own.incarnation}

    def _introduce(self, *peers: str) -> None:
        engine = self._engine
        own = self._storage.metadata
        answers_clock_probes = True
        accepts = (answers_clock_probes, engine.on_aside is not None, engine.state_capacity)
        committed = engine.member_tracker.committed
        known = (
            own.added_index,
            committed if committed.index else None,
            engine.member_tracker.in_file,
        )
        status = (own.incarnation, own.standing, self._founders())
        word = Introduction(engine.term, *status, *accepts, *known, self._report)
        for peer in peers:
            if engine.connected(peer):
                engine.send(peer, word)

    def _introduce_to_all(self) -> None:
        self._sent_founders = self._founders()
        self._introduced_at = self._engine.clock()
        self._introduce(*dict.fromkeys([*self._engine.others, *self._seen]))

    def announce(self, report: bytes) -> None:
        """Send a report to the peers, now and with each later introduction."""
        self._report = report
        self._introduce(*self._seen)

    def connected(self, peer: str) -> None:
        self.connections += 1
        self._contacted_at = self._engine.clock()  # a bootstrap waits for the peer's introduction
        self._introduce(peer)

    def expect_no_peer(self) -> None:
        """Let a node that is alone in its file bootstrap without waiting to be dialled."""
        self._contacted_at = float("-inf")

    def disconnected(self, peer: str) -> None:
        # The peer may return with another disk, so its report must not count for a bootstrap.
        self._seen.pop(peer, None)

    def tick(self, now: float) -> None:
        """Repeat the introduction until this node is a voter, since messages may be lost."""
        if not self.votes:
            self._try_bootstrap()
        if not self.votes and now - self._introduced_at >= self._engine.settings.probe_retry_s:
            self._introduce_to_all()
        self._log_obstacle(now)

    def _log_obstacle(self, now: float) -> None:
        """Log an obstacle once, after it has lasted longer than a normal start."""
        obstacle = None if self.votes and self._engine.leader is not None else self.obstacle()
        if obstacle != self._obstacle:
            self._obstacle = obstacle
            self._obstacle_since = now
            self._obstacle_logged = False
        lasts = now - self._obstacle_since >= self._engine.settings.leader_fallback_s
        if obstacle is not None and lasts and not self._obstacle_logged:
            self._obstacle_logged = True
            _logger.warning("node %s: %s", self._engine.name, obstacle)

    # Receiving.

    def introduced(self, peer: str, message: Message) -> bool:
        """Handle an introduction. Return whether the message is dealt with.

        A restored node drops all other messages until it knows that they come from its cluster.
        """
        if not isinstance(message, Introduction):
            return self._storage.metadata.standing == BLANK and self._origin is not None
        self._seen[peer] = message
        if self._engine.leadership is not None:
            votes = message.standing == VOTER
            self._engine.leadership.introduced(peer, message.incarnation, votes)
        if self.votes:
            # A voter does not repeat its introduction by itself, and this peer needs the founders.
            if message.standing != VOTER:
                self._introduce(peer)
        elif message.standing == VOTER:
            self._learn(message.founders)
        else:
            self._try_bootstrap()
            if self._founders() != self._sent_founders:
                self._introduce_to_all()
        return True

    def _try_bootstrap(self) -> None:
        """Become a voter if all members are blank and all report the same set of disks."""
        own = self._storage.metadata
        founders = self._founders()
        agreed = all(
            peer in self._seen and self._seen[peer].founders == founders
            for peer in self._engine.others
        )
        complete = all(name in founders for name in self._engine.members.names)
        if not self._engine.others and self._origin is None:
            waited_s = self._engine.clock() - self._contacted_at
            complete = complete and waited_s >= self._engine.settings.election_min_s
        if own.standing == BLANK and complete and agreed:
            _logger.info("node %s: bootstrapped a new cluster", own.node)
            self._become_voter(founders)

    def _learn(self, founders: dict[str, int]) -> None:
        """Adopt the founders reported by a voter."""
        own = self._storage.metadata
        # These founders are of another bootstrap, and so of another cluster.
        if own.standing != BLANK and own.founders and own.founders != founders:
            return
        if self._origin not in (None, founders.get(ORIGIN)):
            return
        # A disk that a change has added is no founder, and votes only after its admission.
        if founders.get(own.node) == own.incarnation and not own.added_index:
            _logger.info("node %s: joined the new cluster as a founding member", own.node)
            self._become_voter(founders)
        elif own.standing == BLANK or own.founders != founders:
            self._storage.save_status(JOINING, founders)

    def follow(self) -> None:
        """Leave the blank status before storing anything from a leader."""
        if self._storage.metadata.standing == BLANK:
            # A blank disk could found a new cluster, whose proof assumes that it holds no data.
            self._storage.save_status(JOINING, {})

    def admitted(self, peer: str, message: Message) -> bool:
        """Handle a welcome or an admission of this term. Return False for any other message."""
        if isinstance(message, Welcome):
            if not self.votes:
                # With this index, the node can tell its own removal from that of an earlier node of
                # its name.
                self._storage.save_added_index(message.added_index)
            return True
        if not isinstance(message, Admission):
            return False
        engine = self._engine
        mine = message.incarnation == self._storage.metadata.incarnation
        held = message.index <= self._storage.durable_index
        if peer == engine.leader and mine and held and not self.votes:
            _logger.info("node %s: caught up with leader %s, now a voter", engine.name, peer)
            self._storage.save_added_index(message.added_index)
            self._become_voter(message.founders)
        return True

    def _become_voter(self, founders: dict[str, int]) -> None:
        """Become a voter, durably, before announcing it."""
        self._storage.save_status(VOTER, founders)
        self._introduce_to_all()
