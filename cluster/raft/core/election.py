"""Election rules that need no engine: quorum, log comparison, vote counting and the timer.

Votes are counted per member, so a repeated reply counts once and a non-member's reply never counts.
A member that hears from a leader refuses to vote against it (Raft dissertation, §4.2.3 and §9.6),
unless that leader requested the election.
"""

import random
from collections.abc import Collection

from timeball.cluster.raft.config import RaftSettings


def quorum(members: int) -> int:
    """Return the size of a majority."""
    return members // 2 + 1


def log_is_current(last_term: int, last_index: int, own_term: int, own_index: int) -> bool:
    """Whether a candidate's log is at least as up to date as one's own (Raft, §5.4.1)."""
    # The term comes first: a longer log may end in entries that a later leader has replaced.
    return (last_term, last_index) >= (own_term, own_index)


class Ballot:
    """The votes granted in one pre-vote or election."""

    def __init__(self, term: int, voters: Collection[str], own: str, pre_vote: bool) -> None:
        assert own in voters
        self.term = term
        self.pre_vote = pre_vote
        self._voters = frozenset(voters)
        self._granted = {own}

    def grant(self, voter: str) -> None:
        if voter in self._voters:
            self._granted.add(voter)

    @property
    def won(self) -> bool:
        return len(self._granted) >= quorum(len(self._voters))

    def unanswered(self) -> list[str]:
        # Those that have refused are asked again, as they may stop hearing their leader soon. The
        # order is fixed so that a seeded simulation repeats.
        return sorted(self._voters - self._granted)


class ElectionTimer:
    """The election timeout. The caller passes in the time."""

    def __init__(self, settings: RaftSettings, rng: random.Random) -> None:
        self._settings = settings
        self._rng = rng
        self._timeout_s = settings.election_max_s
        """How long to wait for a leader. It is drawn per election, not per message."""
        self._last_contact = float("-inf")
        self._last_check: float | None = None
        self._excused = False
        self.deadline = float("inf")

    def reset(self, now: float) -> None:
        """Draw a new random timeout, starting now."""
        low = self._settings.election_min_s
        high = self._settings.election_max_s
        # Equal timeouts would make the nodes run together, and split the vote again and again.
        self._timeout_s = self._rng.uniform(low, high)
        self._wait(now)

    def _wait(self, now: float) -> None:
        self.deadline = now + self._timeout_s
        self._excused = False

    def expire(self) -> None:
        """Make the next check start an election, even if that check is late."""
        self.deadline = float("-inf")
        self._excused = True

    def heard_leader(self, now: float) -> None:
        self._last_contact = now
        self._wait(now)

    def lost_link_to_leader(self, now: float) -> None:
        """Forget the leader and shorten the timeout, because the connection to it broke."""
        # A closed connection usually means that the leader's process has ended. If it lives, the
        # others still hear it and refuse the pre-vote, so the short timeout deposes nobody.
        self._last_contact = float("-inf")
        low = self._settings.broken_link_min_s
        high = self._settings.broken_link_max_s
        self.deadline = min(self.deadline, now + self._rng.uniform(low, high))

    def forget_leader(self) -> None:
        self._last_contact = float("-inf")

    def hears_leader(self, now: float) -> bool:
        """Return whether a leader was heard within the minimum election timeout."""
        return now - self._last_contact < self._settings.election_min_s

    def rest(self, now: float, rest_s: float) -> bool:
        """Return whether the next check may wait for `rest_s`. It then does not count as late."""
        settings = self._settings
        # A broken link shortens the deadline without waking the ticker, so no rest may be longer
        # than that shortest timeout.
        if now + rest_s + settings.tick_s >= self.deadline or rest_s > settings.broken_link_min_s:
            return False
        self._last_check = now + rest_s - settings.tick_s
        return True

    def due(self, now: float) -> bool:
        """Return whether to start an election now.

        A late check means that this process stalled, so heartbeats may be waiting unread in the
        sockets. The deadline is then extended once, by two ticks, so that they can be read.
        """
        last = self._last_check
        self._last_check = now
        late = last is not None and now - last > 3 * self._settings.tick_s
        # Without the limit, a node that is always late would never replace a dead leader.
        if late and not self._excused:
            self._excused = True
            self.deadline = max(self.deadline, now + 2 * self._settings.tick_s)
        return now >= self.deadline
