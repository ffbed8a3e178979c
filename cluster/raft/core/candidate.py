"""Running for election, and responding to other candidates.

A node that hears no leader first asks whether it could win (pre-vote). A pre-vote changes no state,
so a partitioned or restarted node cannot depose a leader that the others still hear. If a majority
agrees, the node raises its term, votes for itself and requests votes.
"""

from __future__ import annotations

from typing import Protocol

from timeball.cluster.raft.core.bootstrap import Membership
from timeball.cluster.raft.core.clock_monitor import ClockMonitor
from timeball.cluster.raft.core.context import Networked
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


class Host(Networked, Protocol):
    """What elections need from the engine."""

    timer: ElectionTimer
    membership: Membership
    clocks: ClockMonitor

    @property
    def vote(self) -> str | None: ...

    @property
    def last_term(self) -> int: ...

    def save_term(self, term: int, vote: str | None) -> None: ...

    def become_candidate(self) -> None: ...

    def become_leader(self) -> None: ...

    def forget_leader(self) -> None: ...

    def has_live_leader(self) -> bool: ...


class Candidacy:
    """The part of the engine that runs for election and votes."""

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._ballot: Ballot | None = None
        self._asked_at = 0.0
        self._transfer = False

    def abandon(self) -> None:
        self._ballot = None

    def tick(self, now: float) -> None:
        engine = self._engine
        if engine.timer.due(now):
            if engine.membership.may_lead:
                self._start_pre_vote()
            else:
                engine.forget_leader()
                engine.timer.reset(now)
        elif self._ballot and now - self._asked_at >= engine.settings.probe_retry_s:
            self._ask()

    def _start_pre_vote(self) -> None:
        """Start a pre-vote after the election timeout.

        A node that is low on disk space does not run, because a leader must write everything. Nor
        does a node whose clock cannot be trusted.
        """
        engine = self._engine
        engine.timer.reset(engine.clock())
        engine.forget_leader()
        if engine.space.low:
            self.abandon()
            return
        if not engine.clocks.may_campaign(engine.clock()):
            self.abandon()
            return
        self._transfer = False
        self._ballot = Ballot(engine.term, engine.members.voters, engine.name, pre_vote=True)
        self._count()
        self._ask()

    def _campaign(self) -> None:
        """Raise the term and request votes. The node's own vote is durable before any is sent."""
        engine = self._engine
        engine.become_candidate()
        self._note_election(transfer=self._transfer)
        engine.timer.reset(engine.clock())
        self._ballot = Ballot(engine.term, engine.members.voters, engine.name, pre_vote=False)
        self._count()
        self._ask()

    def _note_election(self, *, transfer: bool) -> None:
        if not transfer and self._engine.term > 1:
            self._engine.stats.unplanned_elections += 1

    def _count(self) -> None:
        ballot = self._ballot
        if ballot is None or not ballot.won:
            return
        if ballot.pre_vote:
            self._campaign()
        else:
            self._ballot = None
            self._engine.become_leader()

    def _ask(self) -> None:
        ballot, engine = self._ballot, self._engine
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
        if not isinstance(message, PreVoteRequest):
            if isinstance(message, VoteRequest) and self._protects_live_leader(message):
                engine.send(peer, VoteReply(engine.term, granted=False))
                return False
            engine.step_down(message.term)
            if isinstance(message, VoteRequest):
                self._note_election(transfer=message.transfer)
        return True

    def _protects_live_leader(self, message: VoteRequest) -> bool:
        return not message.transfer and self._engine.has_live_leader()

    def _answer_lower_term(self, peer: str, message: Message) -> None:
        """Reject a request from an older term with the current term. Ignore stale replies."""
        engine = self._engine
        match message:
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
                self._on_reply(peer, message.granted and asked)
            case VoteRequest():
                self._on_vote_request(peer, message)
            case VoteReply():
                asked = self._ballot is not None and not self._ballot.pre_vote
                self._on_reply(peer, message.granted and asked)
            case TimeoutNow():
                votes = self._engine.membership.may_lead and not self._engine.space.low
                if not self._engine.clocks.fit:
                    return
                if peer == self._engine.leader and votes:
                    self._transfer = True
                    self._campaign()

    def _on_reply(self, peer: str, counts: bool) -> None:
        if counts and self._ballot is not None:
            self._ballot.grant(peer)
            self._count()

    def _would_vote(self, message: PreVoteRequest | VoteRequest) -> bool:
        """Return whether this node is a voter and the candidate's log is up to date."""
        engine = self._engine
        return engine.membership.votes and log_is_current(
            message.last_term, message.last_index, engine.last_term, engine.last_index
        )

    def _on_pre_vote_request(self, peer: str, message: PreVoteRequest) -> None:
        engine = self._engine
        granted = (
            self._would_vote(message)
            and not engine.has_live_leader()
            and not engine.space.full  # the vote could not be made durable
        )
        # A grant carries the requester's term, which may be higher; otherwise it would look stale.
        term = message.term if granted else engine.term
        engine.send(peer, PreVoteReply(term, message.term, granted))

    def _on_vote_request(self, peer: str, message: VoteRequest) -> None:
        engine = self._engine
        granted = (
            engine.vote in (None, peer)
            and engine.leadership is None
            and self._would_vote(message)
            and not self._protects_live_leader(message)
        )
        if granted:
            if engine.vote is None:
                engine.save_term(engine.term, peer)
            engine.timer.reset(engine.clock())
        engine.send(peer, VoteReply(engine.term, granted))
