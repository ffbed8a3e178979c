"""Changing the members and the leader: requests, their checks, and automatic promotion.

The rules are those of the Raft dissertation, chapter 4, with its later correction:

- A change adds or removes at most one voter, and takes effect when it is appended.
- The leader appends one only when the previous change, and an entry of its own term, are committed.
- A leader never removes itself. It transfers leadership, and its successor removes it.

Requests wait in a queue for their turn. A change is refused unless a majority of the voters that it
leaves has responded since the request. Decision 0014 has the alternatives.

A non-voter is promoted only when its disk is admitted, its log is at most an election timeout
behind, it has copied the history, it supports the cluster's feature level, and every live voter has
found it at its HTTP address. If a leader fails while a change is not committed, the next election
may need a majority of both the old and the new voters.

Why changes are safe. Call two sets of voters *adjacent* if they are equal or differ by one node.
Any majorities of adjacent sets share a node.

Claim: if the leader of term T commits an entry e with a majority Q of the voters C, every later
leader holds e. Otherwise take the first later leader X that lacks e, elected by a majority M of the
voters D in its log. All leaders between the two hold e, so X's last entry is from term T or
earlier. By the second rule, every change in a log but the last is committed. That leaves three
cases.

- D is adjacent to C. Q and M share a node. It acknowledged e before it voted for X, since it would
  have refused e afterwards. Its log was therefore ahead of X's, and it did not vote for X.
- D is older. X lacks the committed change that followed D. That change was committed by voters
  adjacent to D, so the first case applies with it as e.
- D is on another branch: it follows the committed voters P, and so does a different change in the
  log of T's leader. D and C may then differ by two nodes or more. Of the two leaders that appended
  these changes, the later one first committed an entry of its own term with a majority of P (the
  second rule). T's leader holds that entry, so it is on that leader's branch, and X lacks it. P is
  adjacent to D, so the first case applies again.

D cannot be two changes ahead of C: the first of them would be committed before T, and so be in the
log of T's leader. The same cases show that a term has at most one leader, and that a majority's
reply to a read round rules out a newer leader.

The proof needs the shared node to remember its acknowledgement and its vote. `bootstrap` keeps that
true when its disk is replaced.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import Protocol

import msgspec

from timeball.cluster.raft.core.clock_monitor import ClockMonitor
from timeball.cluster.raft.core.context import Networked
from timeball.cluster.raft.core.leader import Leadership
from timeball.cluster.raft.core.progress import REPLICATING
from timeball.cluster.raft.errors import (
    ChangeRefused,
    ConsensusError,
    NotLeader,
    OutcomeUnknown,
    UnknownMember,
)
from timeball.cluster.raft.interface import PromotionObstacle
from timeball.cluster.raft.members import ClusterMember, Members
from timeball.cluster.raft.transport.messages import TimeoutNow

_logger = logging.getLogger(__name__)

DEADLINE_S = 5.0
"""Every request ends within this time."""
_POLL_S = 0.002
"""How often a waiting request is checked. Writes pause during a transfer, so it is short."""

Edit = Callable[[Members, int], Members]
"""Returns the members after a change at an index, or its argument if there is nothing to do."""


class Host(Networked, Protocol):
    """What changes need from the engine."""

    leadership: Leadership | None
    handing_over: bool
    clocks: ClockMonitor
    cluster_level: Callable[[], int]
    may_promote: Callable[[ClusterMember], bool]


class _Request(msgspec.Struct):
    """A change of the members or, without `edit`, a transfer of leadership to `successor`."""

    future: asyncio.Future[Members]
    asked_at: float
    edit: Edit | None
    successor: str | None = None
    written: Members | None = None
    term: int = 0
    """The term in which `written` was appended."""
    transfer_ends_at: float | None = None
    successor_called_at: float = float("-inf")
    """The call is repeated: a node that has just started ignores it until it knows the time."""


class Changes:
    """The requests of one node, and the promotions that it makes while it is the leader."""

    def __init__(self, engine: Host) -> None:
        self._engine = engine
        self._requests: deque[_Request] = deque()
        self._poll: asyncio.TimerHandle | None = None
        self._recent_commit = (0, float("-inf"))
        """A commit index and its time. A non-voter that holds it has caught up."""
        self.transferring = False
        """Whether writes are paused, so that a successor can catch up."""

    # Requests.

    def add(self, name: str, raft: tuple[str, int], http: str) -> asyncio.Future[Members]:
        """See `Replica.add_member`."""

        def edit(members: Members, index: int) -> Members:
            known = members.get(name)
            if known is None:
                return _place(
                    members,
                    ClusterMember(name, raft, http=http, votes=False, added_index=index),
                    index,
                )
            # An equal request succeeds, because callers repeat one whose outcome is unknown.
            if (known.raft, known.http) != (raft, http):
                raise ChangeRefused(
                    f"node {name!r} is already a member, with other addresses; move it instead"
                )
            return members

        return self._ask(edit)

    def remove(self, name: str, now_ms: Callable[[], int]) -> asyncio.Future[Members]:
        """See `Replica.remove_member`."""

        def edit(members: Members, index: int) -> Members:
            if members.voters == [name]:
                raise ChangeRefused(f"node {name!r} is the only voter; add another node first")
            if name in members:
                return members.without(name, index, now_ms())
            if members.removal(name) is None:
                raise UnknownMember(name)
            return members

        return self._ask(edit)

    def move(
        self, name: str, raft: tuple[str, int] | None, http: str | None
    ) -> asyncio.Future[Members]:
        """See `Replica.move_member`."""

        def edit(members: Members, index: int) -> Members:
            known = members.get(name)
            if known is None:
                raise UnknownMember(name)
            moved = msgspec.structs.replace(known, raft=raft or known.raft, http=http or known.http)
            return members if moved == known else _place(members, moved, index)

        return self._ask(edit)

    def transfer(self, name: str) -> asyncio.Future[Members]:
        """See `Replica.transfer_leadership`."""
        return self._ask(None, name)

    def _ask(self, edit: Edit | None, successor: str | None = None) -> asyncio.Future[Members]:
        engine = self._engine
        future: asyncio.Future[Members] = asyncio.get_running_loop().create_future()
        if engine.leadership is None:
            future.set_exception(NotLeader(engine.leader))
            return future
        self._requests.append(_Request(future, engine.clock(), edit, successor))
        with engine.guard():
            # Only replies after the request show that a voter is up, so they are asked for now.
            engine.leadership.beat_all()
            self._advance()
        return future

    def end(self) -> None:
        """Fail all requests, because the node is stopping or has halted."""
        while self._requests:
            written = self._requests[0].written is not None
            self._finish(OutcomeUnknown("the node has stopped") if written else NotLeader(None))

    def _on_poll(self) -> None:
        self._poll = None
        if self._engine.halted is None:
            with self._engine.guard():
                self._advance()

    def _advance(self) -> None:
        """Work on the oldest request, and on the next as each ends."""
        if self._requests and self._poll is None:
            self._poll = self._engine.loop.call_later(_POLL_S, self._on_poll)
        while self._requests:
            outcome: Members | ConsensusError | None
            try:
                outcome = self._step(self._requests[0], self._engine.clock())
            except (ChangeRefused, NotLeader, OutcomeUnknown) as error:
                outcome = error
            if outcome is None:
                return
            self._finish(outcome)

    def _finish(self, outcome: Members | ConsensusError) -> None:
        future = self._requests.popleft().future
        self.transferring = False
        if future.done():
            return
        if isinstance(outcome, Members):
            future.set_result(outcome)
        else:
            future.set_exception(outcome)

    def _step(self, request: _Request, now: float) -> Members | None:
        """Return the request's result, or None if it must wait. Raises its error."""
        engine = self._engine
        leadership = self._engine.leadership
        overdue = now - request.asked_at >= DEADLINE_S
        if request.written is not None:
            return self._await_commit(request, request.written, overdue)
        if request.transfer_ends_at is not None:
            return self._await_successor(request, now >= request.transfer_ends_at)
        if leadership is None or request.future.cancelled():
            raise NotLeader(engine.leader)
        if overdue:
            raise ChangeRefused("an earlier change has not been committed yet; try again later")
        if not self._may_change(leadership):
            return None
        if request.edit is None:
            return self._begin_transfer(leadership, request, now)
        members = request.edit(engine.members, engine.last_index + 1)
        silent = self._silent(leadership, members, request.asked_at)
        if len(members.voters) - len(silent) < members.quorum:
            # The replies to the heartbeats that `_ask` has sent may still be on their way.
            if now - request.asked_at < engine.settings.election_min_s:
                return None
            raise ChangeRefused(_lost_quorum(members, silent))
        if members is engine.members:
            return members
        if engine.name not in members:
            live = [name for name in members.voters if name not in silent]
            request.successor = max(live, key=lambda name: self._rank(leadership, name))
            return self._begin_transfer(leadership, request, now)
        request.written = members
        request.term = engine.term
        leadership.change_members(members)
        return None

    def _may_change(self, leadership: Leadership) -> bool:
        """Return whether this leader may append a change now."""
        engine = self._engine
        # A successor must have the whole log, so a further entry would delay the handover.
        if engine.handing_over or engine.clocks.handing_over:
            return False
        # `announced` says that an entry of this term, the barrier, is committed and applied.
        return leadership.announced and engine.members.index <= engine.commit_index

    def _silent(self, leadership: Leadership, members: Members, since: float) -> list[str]:
        """Return the voters of `members` that have not responded, as voters, since a time."""
        own = self._engine.name
        return [n for n in members.voters if n != own and not self._live(leadership, n, since)]

    def _live(self, leadership: Leadership, name: str, since: float) -> bool:
        progress = leadership.progress(name)
        # `last_response` begins as the time at which tracking began, which is no reply. Without
        # `votes` the disk was emptied and is not admitted yet, so it counts for no quorum.
        heard = progress.incarnation is not None and progress.last_response > since
        return heard and progress.votes and self._engine.connected(name)

    def _await_commit(self, request: _Request, written: Members, overdue: bool) -> Members | None:
        engine = self._engine
        # The next leader may commit the change or truncate it.
        if engine.leadership is None or engine.term != request.term:
            raise OutcomeUnknown("the leadership was lost")
        if engine.applied_index >= written.index:
            return written
        if overdue:
            raise OutcomeUnknown("the deadline passed before the change committed")
        return None

    # Transferring leadership.

    def _rank(self, leadership: Leadership, name: str) -> tuple[bool, bool, int]:
        progress = leadership.progress(name)
        return self._engine.clocks.peer_is_fit(name), progress.has_space, progress.match

    def _begin_transfer(
        self, leadership: Leadership, request: _Request, now: float
    ) -> Members | None:
        engine = self._engine
        name = request.successor
        assert name is not None
        if name == engine.name:
            return engine.members
        if name not in engine.members:
            raise UnknownMember(name)
        if name not in engine.members.voters:
            raise ChangeRefused(f"node {name!r} cannot lead: it is still catching up")
        if not engine.clocks.peer_is_fit(name):
            raise ChangeRefused(f"node {name!r} cannot lead: its clock is wrong")
        live = self._live(leadership, name, request.asked_at)
        if live and leadership.progress(name).state is REPLICATING:
            self.transferring = True
            request.transfer_ends_at = now + engine.settings.transfer_timeout_s
            return self._await_successor(request, overdue=False)
        if now - request.asked_at >= engine.settings.election_min_s:
            raise ChangeRefused(f"node {name!r} cannot lead: it is down, or still catching up")
        return None

    def _await_successor(self, request: _Request, overdue: bool) -> Members | None:
        """Call the successor once every write is applied, so that none has an unknown outcome."""
        engine = self._engine
        leadership = self._engine.leadership
        name = request.successor
        assert name is not None
        if leadership is None:
            # A removal of this node ends in NotLeader, so that it is repeated on the successor.
            if engine.leader == name and request.edit is None:
                return engine.members
            if engine.leader is not None or overdue:
                raise NotLeader(engine.leader)
        elif overdue or name not in engine.members:
            raise ChangeRefused(
                f"node {name!r} did not take over within {engine.settings.transfer_timeout_s:g} s;"
                " check its connection and its free disk space"
            )
        elif engine.clock() - request.successor_called_at >= engine.settings.probe_retry_s:
            held = min(leadership.progress(name).match, engine.applied_index)
            if held == engine.last_index:
                request.successor_called_at = engine.clock()
                engine.send(name, TimeoutNow(engine.term))
        return None

    # Promotion.

    def tick(self, leadership: Leadership, now: float) -> None:
        """Promote a non-voter that is ready."""
        engine = self._engine
        members = self._engine.members
        # The members have never changed, and all those in the file are voters.
        if not members.index:
            return
        timeout_s = engine.settings.election_min_s
        # The target stands still for a while: under load a follower is nearly always a little
        # behind.
        if now - self._recent_commit[1] >= timeout_s:
            self._recent_commit = (engine.commit_index, now)
        if self._requests or not self._may_change(leadership):
            return
        for member in members.nodes:
            is_candidate = not member.votes and engine.may_promote(member)
            if is_candidate and self.promotion_obstacle(leadership, member) is None:
                voter = msgspec.structs.replace(member, votes=True)
                _logger.info("node %s: promoting node %s to a voter", engine.name, member.name)
                leadership.change_members(members.with_member(voter, engine.last_index + 1))
                return

    def promotion_obstacle(
        self, leadership: Leadership, member: ClusterMember
    ) -> PromotionObstacle | None:
        """Return what a non-voter lacks to be promoted, if anything."""
        engine = self._engine
        progress = leadership.progress(member.name)
        silent = engine.clock() - progress.last_response >= engine.settings.election_min_s
        if silent or progress.incarnation is None or not engine.connected(member.name):
            return "connection"
        if progress.level is not None and progress.level < engine.cluster_level():
            return "upgrade"
        needed = max(self._recent_commit[0], member.added_index)
        if not progress.votes or progress.level is None or progress.match < needed:
            return "log"
        return None if progress.has_history else "history"


def _place(members: Members, member: ClusterMember, index: int) -> Members:
    """Return the members with `member` at its addresses, unless another member has one of them."""
    for other in members.nodes:
        same_http = bool(member.http) and other.http == member.http
        if other.name != member.name and (other.raft == member.raft or same_http):
            raise ChangeRefused(f"node {other.name!r} already has that address")
    return members.with_member(member, index)


def _lost_quorum(members: Members, silent: list[str]) -> str:
    voters = len(members.voters)
    return (
        f"the cluster would have no quorum: it would need {members.quorum} of {voters} voters, and "
        f"only {voters - len(silent)} would be up (down or catching up: {', '.join(silent)}); "
        "bring those back or remove them first"
    )
