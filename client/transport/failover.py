"""Which node to ask next, and when: the rules by which a call survives the loss of any node.

Pure: the clock's reading is an argument and the random numbers are handed in, so every rule
is tested in virtual time. One call makes a bounded number of attempts within its deadline:

    trouble            next attempt                              may it have happened?
    UNREACHABLE        the next node, at once                    no
    NO_LEADER          the next node, at once                    no
    BROKEN             the next node, at once                    yes
    TIMED_OUT          the next node, at once                    yes
    OUTCOME_UNKNOWN    the next node, after a pause              yes
    INTERNAL           the next node, after a pause              yes
    OVERLOADED         the next node, after a pause              no
    BEHIND             the next node, at once                    no
    STORAGE_FULL       the next node, at once                    no

"At once" holds until each node has been asked in this round; then there is a pause too. A
pause is what the cluster asked for (`Retry-After`) plus "full jitter": a uniform share of an
exponentially growing bound, which keeps many clients from returning in step. Every other
answer is final. A repeat keeps the method, the body and the request id of the first attempt.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from random import Random
from typing import NamedTuple

MAX_ATTEMPTS = 100
"""Most attempts of one call, whatever its deadline allows."""
MIN_ATTEMPT_MS = 10
"""With less time than this before the deadline no further attempt is made."""
AVOID_LEADER_MS = 30_000
"""After a leader has failed a direct write, writes go to it through other nodes for this long."""


class FailureKind(enum.Enum):
    """How an attempt can end that is worth another."""

    UNREACHABLE = "could not be reached"
    NO_LEADER = "knows no leader"
    BROKEN = "broke the connection before it answered"
    TIMED_OUT = "did not answer in time"
    OUTCOME_UNKNOWN = "does not know the outcome"
    INTERNAL = "failed inside"
    OVERLOADED = "is at its limit"
    BEHIND = "has not applied that far"
    STORAGE_FULL = "has no room on its disk"


class RetryRule(NamedTuple):
    """What a trouble means for the next attempt and for the truth about this one."""

    at_once: bool
    maybe_applied: bool


RULES = {
    FailureKind.UNREACHABLE: RetryRule(at_once=True, maybe_applied=False),
    FailureKind.NO_LEADER: RetryRule(at_once=True, maybe_applied=False),
    FailureKind.BROKEN: RetryRule(at_once=True, maybe_applied=True),
    FailureKind.TIMED_OUT: RetryRule(at_once=True, maybe_applied=True),
    FailureKind.OUTCOME_UNKNOWN: RetryRule(at_once=False, maybe_applied=True),
    FailureKind.INTERNAL: RetryRule(at_once=False, maybe_applied=True),
    FailureKind.OVERLOADED: RetryRule(at_once=False, maybe_applied=False),
    FailureKind.BEHIND: RetryRule(at_once=True, maybe_applied=False),
    FailureKind.STORAGE_FULL: RetryRule(at_once=True, maybe_applied=False),
}


class Backoff(NamedTuple):
    """Bounds of the pauses: the nth pause is uniform in [0, min(cap, base × 2ⁿ⁻¹)]."""

    base_ms: int = 50
    cap_ms: int = 2_000

    def bound_ms(self, pauses: int) -> int:
        """Longest pause after `pauses` earlier ones."""
        return min(self.cap_ms, self.base_ms << min(pauses, 30))

    def draw_ms(self, pauses: int, rng: Random) -> int:
        """Draw a pause with full jitter."""
        return round(rng.uniform(0, self.bound_ms(pauses)))


class Nodes:
    """The nodes of a cluster in rotation, with the one that answered last in front.

    Shared by all calls of a client. Every node serves every request, so a client stays with
    the node that works and moves on when that one fails or names the leader.

    `leader` is where submits and other ordinary writes go first, which saves the forwarding hop.
    Claims, heartbeats and reports stay with `preferred`: a follower notices a silent leader
    within an election timeout, a client only when its attempt times out.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        assert urls, "a cluster has at least one node"
        self.urls = tuple(dict.fromkeys(urls))
        self.preferred = self.urls[0]
        self.leader = ""
        self._avoided_until_ms: dict[str, int] = {}

    def forwarded_to(self, leader: str, now_ms: int) -> None:
        """Remember the leader that a node forwarded to, if it is one of ours and has not failed."""
        usable = leader in self.urls and self._avoided_until_ms.get(leader, now_ms) <= now_ms
        self.leader = leader if usable else ""

    def avoid(self, url: str, now_ms: int) -> None:
        """Stop writing directly to a leader that failed; it may be unreachable only from here."""
        self._avoided_until_ms[url] = now_ms + AVOID_LEADER_MS
        if self.leader == url:
            self.leader = ""

    def after(self, url: str) -> str:
        """Give the node behind `url` in the rotation."""
        return self.urls[(self.urls.index(url) + 1) % len(self.urls)]

    def answered(self, url: str) -> None:
        """Stay with a node that answered."""
        self.preferred = url

    def failed(self, url: str, leader: str) -> None:
        """Leave a node that failed: for the leader that it named, if it is one of ours.

        A leader's address that is not in the configuration (a container's name, say) may
        not be reachable from here and is not followed.
        """
        if leader in self.urls and leader != url:
            self.preferred = leader
        elif self.preferred == url:
            self.preferred = self.after(url)


class NextAttempt(NamedTuple):
    """The next attempt: ask `url` after `pause_ms`."""

    url: str
    pause_ms: int


class Attempts:
    """The attempts of one call. `deadline_ms` is a reading of the caller's monotonic clock."""

    def __init__(
        self, nodes: Nodes, backoff: Backoff, rng: Random, deadline_ms: int, *, direct: bool = False
    ) -> None:
        """With `direct`, the first attempt goes to the leader if one is known."""
        self._direct = nodes.leader if direct else ""
        self.maybe_applied = False
        self.count = 1
        self.url = self._direct or nodes.preferred
        self._nodes = nodes
        self._backoff = backoff
        self._rng = rng
        self._deadline_ms = deadline_ms
        self._pauses = 0
        self._tried = {self.url}
        self._retry_afters_ms: list[int] = []

    def after(
        self, failure: FailureKind, now_ms: int, *, retry_after_ms: int = 0, leader: str = ""
    ) -> NextAttempt | None:
        """Choose the next attempt after a trouble at `now_ms`; None: the call has failed."""
        rule = RULES[failure]
        self.maybe_applied |= rule.maybe_applied
        self._retry_afters_ms.append(max(0, retry_after_ms))
        self._nodes.failed(self.url, leader)
        if self._direct and failure is not FailureKind.OVERLOADED:
            self._nodes.avoid(self._direct, now_ms)
        self._direct = ""
        pause_ms = 0
        fresh = self._untried()
        if rule.at_once and fresh:
            self.url = fresh
        else:
            wanted_ms = 0 if rule.at_once else self._retry_afters_ms[-1]
            pause_ms = self._pause_ms(now_ms, max(wanted_ms, min(self._retry_afters_ms)))
            self._tried.clear()
            self._retry_afters_ms.clear()
            self.url = self._nodes.preferred
        if self.count >= MAX_ATTEMPTS or now_ms + pause_ms > self._deadline_ms - MIN_ATTEMPT_MS:
            return None
        self._tried.add(self.url)
        self.count += 1
        return NextAttempt(self.url, pause_ms)

    def succeeded(self) -> None:
        """Remember the node that answered."""
        if not self._direct:
            self._nodes.answered(self.url)

    def _untried(self) -> str | None:
        candidate = self._nodes.preferred
        for _ in self._nodes.urls:
            if candidate not in self._tried:
                return candidate
            candidate = self._nodes.after(candidate)
        return None

    def _pause_ms(self, now_ms: int, wanted_ms: int) -> int:
        """Draw the pause; the jitter's bound shrinks so that a last attempt still fits."""
        left_ms = max(0, self._deadline_ms - now_ms - wanted_ms)
        bound_ms = min(self._backoff.bound_ms(self._pauses), left_ms // 2)
        self._pauses += 1
        return wanted_ms + round(self._rng.uniform(0, bound_ms))
