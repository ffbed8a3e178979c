"""Running for election, and responding to other candidates.

A node that hears no leader first asks whether it could win (pre-vote). A pre-vote changes no state,
so a partitioned or restarted node cannot depose a leader that the others still hear. If a majority
agrees, the node raises its term, votes for itself and requests votes.

A vote may take longer than an election timeout, because the voter must sync it. So a timeout does
not end an election: the candidate counts late votes until its next pre-vote succeeds.

A follower also asks if its leader is *stuck*: it is heard, but commits nothing. Such a leader may
owe its quorum to a node with a full disk, while this follower reaches a majority that can write.
"""

from typing import Protocol

from timeball.cluster.raft.core.bootstrap import Membership
from timeball.cluster.raft.core.clock_monitor import ClockMonitor
from timeball.cluster.raft.core.context import Networked
from timeball.cluster.raft.core.disk_monitor import DiskMonitor
from timeball.cluster.raft.core.election import Ballot, ElectionTimer, log_is_current
from timeball.cluster.raft.transport.messages import (
    Append,
    Message,
    PreVoteReply,
    PreVoteRequest,
    SnapshotChunk,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)

_STUCK_TIMEOUTS = 4
"""A leader is stuck once an entry has waited for a commit for this many election timeouts."""
_YIELD_TIMEOUTS = 2
"""After a split vote, the worse candidate starts no pre-vote for this many election timeouts."""


class Host(Networked, Protocol):
    """What elections need from the engine."""

    timer: ElectionTimer
    membership: Membership
    clocks: ClockMonitor
    disk_monitor: DiskMonitor

    @property
    def vote(self) -> str | None: ...

    @property
    def last_term(self) -> int: ...

    def save_term(self, term: int, vote: str | None) -> None: ...

    def step_down(self, term: int, vote: str | None = None) -> None: ...

    def become_candidate(self) -> None: ...

    def become_leader(self) -> None: ...

    def forget_leader(self) -> None: ...

    def has_live_leader(self) -> bool: ...


class Candidacy:
    """The part of the engine that runs for election and votes."""

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._ballot: Ballot | None = None
        """The pre-vote or the election for which this node is sending requests."""
        self._election: Ballot | None = None
        """The votes for this node in the current term. It outlasts its requests."""
        self._voted_at = float("-inf")
        """When this node last gave its vote to another."""
        self._blocked_peer_at = float("-inf")
        """When this node last refused a pre-vote because of its longer log or a stuck leader."""
        self._yields_until = float("-inf")
        self._commit_index = 0
        self._stuck_at = float("inf")
        """When the leader counts as stuck, unless it commits beyond `_commit_index`."""
        self._asked_at = 0.0
        self._transfer = False

    def abandon(self) -> None:
        self._ballot = None
        self._election = None
        self._yields_until = float("-inf")

    def tick(self, now: float) -> None:
        engine = self._engine
        self._watch_commits(now)
        if engine.timer.due(now):
            engine.timer.reset(now)
            engine.forget_leader()
            self._start_pre_vote()
        elif now >= self._stuck_at:
            if now - self._asked_at >= engine.settings.election_max_s:
                self._start_pre_vote()
        elif engine.leader is not None:
            self.abandon()  # the leader is no longer stuck
        elif now - self._asked_at >= engine.settings.probe_retry_s:
            self._ask()

    def _watch_commits(self, now: float) -> None:
        engine = self._engine
        waits = engine.leader is not None and engine.commit_index < engine.last_index
        if not waits or engine.commit_index != self._commit_index:
            self._commit_index = engine.commit_index
            self._stuck_at = now + _STUCK_TIMEOUTS * engine.settings.election_max_s

    def _start_pre_vote(self) -> None:
        """Start a pre-vote, if this node's status, disk and clock allow it to run."""
        engine = self._engine
        # `_election` is kept, so that a vote which a slow disk has delayed still counts.
        self._ballot = None
        # A joining disk may lack what its node has acknowledged, and a non-voter is in no quorum.
        if not engine.membership.may_lead:
            return
        if engine.machine.is_unloaded:
            return
        if engine.clock() < self._yields_until:
            return
        if not self._has_space_to_run():
            return
        if not engine.clocks.may_campaign(engine.clock()):
            return
        self._ballot = Ballot(engine.term, engine.members.voters, engine.name, pre_vote=True)
        # An only voter has won already, and no reply would come to count it.
        self._count()
        self._ask()

    def _has_space_to_run(self) -> bool:
        """A node that is low on space runs only while it keeps another node from winning.

        As leader it accepts no writes: it sends its entries to the others, and hands over. If all
        nodes are low, none asks for votes, so none runs.
        """
        engine = self._engine
        if not engine.space.low:
            return True
        if engine.clock() < engine.disk_monitor.yields_until:
            return False
        blocks_peer = engine.clock() - self._blocked_peer_at < engine.settings.election_max_s
        return blocks_peer and not engine.space.full

    def _campaign(self, *, transfer: bool = False) -> None:
        """Raise the term and request votes. The node's own vote is durable before any is sent."""
        engine = self._engine
        engine.become_candidate()
        self._transfer = transfer
        self._note_election(transfer=transfer)
        engine.timer.reset(engine.clock())
        self._election = Ballot(engine.term, engine.members.voters, engine.name, pre_vote=False)
        self._ballot = self._election
        self._count()
        self._ask()

    def _note_election(self, *, transfer: bool) -> None:
        # Operators are warned of these, so a new cluster's first election is left out.
        if not transfer and self._engine.term > 1:
            self._engine.stats.unplanned_elections += 1

    def _count(self) -> None:
        if self._election is not None and self._election.won:
            self.abandon()
            self._engine.become_leader()
        elif self._ballot is not None and self._ballot.won:
            self._campaign()

    def _ask(self) -> None:
        ballot = self._ballot
        engine = self._engine
        if ballot is None:
            return
        self._asked_at = engine.clock()
        log = (engine.last_index, engine.last_term)
        for peer in ballot.unanswered():
            if ballot.pre_vote:
                engine.send(peer, PreVoteRequest(engine.term, *log))
            else:
                engine.send(peer, VoteRequest(engine.term, *log, self._transfer))

    def agree_on_term(self, peer: str, message: Message) -> bool:
        """Adopt a higher term or reject a lower one. Return whether to process the message.

        A pre-vote request never raises the term: it only asks about one.
        """
        engine = self._engine
        if message.term == engine.term:
            return True
        if message.term < engine.term:
            self._answer_lower_term(peer, message)
            return False
        if isinstance(message, VoteRequest):
            if self._protects_live_leader(message):
                engine.send(peer, VoteReply(engine.term, granted=False))
                return False
            # One write stores both the term and the vote, which halves the wait for the disk.
            vote = peer if self._would_vote(message) else None
            engine.step_down(message.term, vote)
            self._note_election(transfer=message.transfer)
        elif not isinstance(message, PreVoteRequest):
            engine.step_down(message.term)
        return True

    def _protects_live_leader(self, message: VoteRequest) -> bool:
        # Otherwise a node that has only lost its own link could depose a working leader. In a
        # transfer, that leader has asked for the election.
        return not message.transfer and self._engine.has_live_leader()

    def _answer_lower_term(self, peer: str, message: Message) -> None:
        """Reject a request from an older term with the current term. Ignore stale replies."""
        engine = self._engine
        match message:
            # The term in the reply makes a deposed leader step down.
            case Append():
                engine.send(peer, engine.membership.append_reply(False, message.prev_index))
            case SnapshotChunk():
                engine.send(peer, engine.membership.snapshot_reply(message.index, 0, False))
            case VoteRequest():
                engine.send(peer, VoteReply(engine.term, granted=False))
            case PreVoteRequest():
                engine.send(peer, PreVoteReply(engine.term, message.term, granted=False))

    def receive(self, peer: str, message: Message) -> None:
        match message:
            case PreVoteRequest():
                self._on_pre_vote_request(peer, message)
            case PreVoteReply():
                ballot = self._ballot
                asked = ballot is not None and ballot.pre_vote and ballot.term == message.asked_term
                if message.granted and asked:
                    self._on_grant(peer, ballot)
            case VoteRequest():
                self._on_vote_request(peer, message)
            case VoteReply():
                if message.granted:
                    self._on_grant(peer, self._election)
            case TimeoutNow():
                # A successor with little space or a wrong clock would only hand over again. It
                # skips the pre-vote, which nodes that hear the leader refuse.
                votes = self._engine.membership.may_lead and not self._engine.space.low
                if not self._engine.clocks.fit:
                    return
                if self._engine.machine.is_unloaded:
                    return
                if peer == self._engine.leader and votes:
                    self._campaign(transfer=True)

    def _on_grant(self, peer: str, ballot: Ballot | None) -> None:
        if ballot is not None:
            assert ballot.term == self._engine.term, "a new term abandons both ballots"
            ballot.grant(peer)
            self._count()

    def _would_vote(self, message: PreVoteRequest | VoteRequest) -> bool:
        """Return whether this node is a voter and the candidate's log is up to date."""
        engine = self._engine
        return engine.membership.votes and log_is_current(
            message.last_term, message.last_index, engine.last_term, engine.last_index
        )

    def _on_pre_vote_request(self, peer: str, message: PreVoteRequest) -> None:
        engine = self._engine
        now = engine.clock()
        if not self._would_vote(message) or now >= self._stuck_at:
            self._blocked_peer_at = now
        # Requests queue up while a vote is synced. Granting one would depose the winner at once.
        has_just_voted = now - self._voted_at < engine.settings.election_min_s
        granted = (
            self._would_vote(message)
            and not has_just_voted
            and not engine.has_live_leader()
            and not engine.space.full  # the vote could not be made durable
        )
        # A grant carries the requester's term, which may be higher; otherwise it would look stale.
        term = message.term if granted else engine.term
        engine.send(peer, PreVoteReply(term, message.term, granted))

    def _on_vote_request(self, peer: str, message: VoteRequest) -> None:
        engine = self._engine
        # The same candidate gets the vote again, because it repeats a request whose reply is lost.
        granted = (
            engine.vote in (None, peer)
            and engine.leadership is None
            and self._would_vote(message)
            and not self._protects_live_leader(message)
        )
        if granted:
            if engine.vote is None:
                engine.save_term(engine.term, peer)
            self._voted_at = engine.clock()
            engine.timer.reset(self._voted_at)
        elif self._election is not None:
            self._yield_to_better_rival(peer, message)
        engine.send(peer, VoteReply(engine.term, granted))

    def _yield_to_better_rival(self, rival: str, request: VoteRequest) -> None:
        """Let only one of two candidates of a term run next.

        Random timeouts do not separate them if storing a vote takes longer than a timeout.
        """
        engine = self._engine
        theirs = (request.last_term, request.last_index, rival)
        if theirs > (engine.last_term, engine.last_index, engine.name):
            self._yields_until = engine.clock() + _YIELD_TIMEOUTS * engine.settings.election_max_s
