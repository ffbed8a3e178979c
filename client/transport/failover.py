"""Decides which node a request tries next, and after what pause.

This module is pure: the time and the random generator are arguments, so every rule is tested in
virtual time. A call makes attempts until its deadline:

    failure            next attempt                              may have been applied?
    UNREACHABLE        the next node, immediately                no
    UNTRUSTED          the next node; none if all are untrusted  no
    UNUSABLE           none                                      no
    QUEUED             the next node, immediately                no
    NO_ROUTE           the next node, immediately                no
    NO_LEADER          the next node, immediately                no
    BROKEN             the next node, immediately                yes
    TIMED_OUT          the next node, immediately                yes
    OUTCOME_UNKNOWN    the next node, after a pause              yes
    INTERNAL           the next node, after a pause              yes
    OVERLOADED         the next node, after a pause              no
    BEHIND             the next node, immediately                no
    STORAGE_FULL       the next node, immediately                no

Once every node has been tried in a round, there is a pause in any case. A pause is the cluster's
`Retry-After` plus "full jitter": a uniform random fraction of an exponentially growing bound, which
keeps clients from retrying in step. Any other response is final. A retry has the same method, body
and request id as the first attempt.
"""

import enum
import math
from collections.abc import Sequence
from random import Random
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec.structs import force_setattr

from timeball.client.definitions.times import Duration, duration_ms
from timeball.client.messages.durations import NamedUnits

MAX_ATTEMPTS = 100
"""The most attempts in a row without a pause, so that a `Backoff` of zero cannot spin."""
MAX_REPEAT_MS = 540_000
"""How long a write that may have been applied is repeated. By default, the cluster remembers a
request id for ten minutes, so a later repeat could be applied again."""
MIN_ATTEMPT_MS = 10
"""With less time than this before the deadline no further attempt is made."""
AVOID_LEADER_MS = 30_000
"""After a leader has failed a direct write, writes go to it through other nodes for this long."""
MIN_AVOID_MS = 1_000
"""The same if it was only too slow for a worker's request. This doubles with each repetition."""
MIN_SILENCE_MS = 250
"""How long a worker waits for the leader before it asks another node: less than an election."""
SKIP_SILENT_MS = 5_000
"""How long the rotation then leaves out that leader: an attempt there would wait much longer."""
_SILENCE_FACTOR = 4
"""A slow or distant leader gets this multiple of its usual response time instead."""


class FailureKind(enum.Enum):
    """A retryable failure of one attempt. The value completes a sentence about the node."""

    UNREACHABLE = "could not be reached"
    UNTRUSTED = "failed TLS verification"
    UNUSABLE = "cannot be used"
    QUEUED = "was not asked"
    NO_ROUTE = "leads to no node"
    NO_LEADER = "has no leader"
    BROKEN = "closed the connection before responding"
    TIMED_OUT = "did not respond in time"
    OUTCOME_UNKNOWN = "does not know the outcome"
    INTERNAL = "had an internal error"
    OVERLOADED = "is overloaded"
    BEHIND = "has not caught up"
    STORAGE_FULL = "has a full disk"


class RetryRule(NamedTuple):
    """Whether a failure is retried immediately, and whether the attempt may have been applied."""

    at_once: bool
    maybe_applied: bool


RULES = {
    FailureKind.UNREACHABLE: RetryRule(at_once=True, maybe_applied=False),
    FailureKind.UNTRUSTED: RetryRule(at_once=True, maybe_applied=False),
    FailureKind.UNUSABLE: RetryRule(at_once=True, maybe_applied=False),
    FailureKind.QUEUED: RetryRule(at_once=True, maybe_applied=False),
    FailureKind.NO_ROUTE: RetryRule(at_once=True, maybe_applied=False),
    FailureKind.NO_LEADER: RetryRule(at_once=True, maybe_applied=False),
    FailureKind.BROKEN: RetryRule(at_once=True, maybe_applied=True),
    FailureKind.TIMED_OUT: RetryRule(at_once=True, maybe_applied=True),
    FailureKind.OUTCOME_UNKNOWN: RetryRule(at_once=False, maybe_applied=True),
    FailureKind.INTERNAL: RetryRule(at_once=False, maybe_applied=True),
    FailureKind.OVERLOADED: RetryRule(at_once=False, maybe_applied=False),
    FailureKind.BEHIND: RetryRule(at_once=True, maybe_applied=False),
    FailureKind.STORAGE_FULL: RetryRule(at_once=True, maybe_applied=False),
}


class Backoff(msgspec.Struct, frozen=True, metaclass=NamedUnits):
    """Bounds the pauses between retries: the nth is uniform in [0, min(cap_ms, base_ms × 2ⁿ⁻¹)]."""

    base_ms: int = 50
    cap_ms: int = 2_000

    if TYPE_CHECKING:

        def __init__(self, base_ms: Duration = ..., cap_ms: Duration = ...) -> None: ...

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            force_setattr(self, name, duration_ms(getattr(self, name), name))

    def bound_ms(self, pauses: int) -> int:
        """Return the upper bound of the pause that follows `pauses` earlier ones."""
        return min(self.cap_ms, self.base_ms << min(pauses, 30))

    def draw_ms(self, pauses: int, rng: Random) -> int:
        """Return a random pause between 0 and `bound_ms(pauses)`."""
        return round(rng.uniform(0, self.bound_ms(pauses)))


class Nodes:
    """The nodes of a cluster in rotation, starting with the one that responded last.

    All calls of a client share it. Every node serves every request, so a client stays with a
    working node and moves on when that node fails or names the leader.

    Writes go to `leader` first, which saves the forwarding hop. A follower notices a silent leader
    within an election timeout, a client only when its attempt times out. So long polls stay with
    `preferred`. A worker's other requests, and the short first poll of a wait for a result, give
    the leader only `silence_ms` to respond.
    """

    def __init__(self, urls: Sequence[str]) -> None:
        assert urls, "a cluster has at least one node"
        self.urls = tuple(dict.fromkeys(urls))
        self.preferred = self.urls[0]
        self.leader = ""
        self.next_notice_ms = -math.inf
        """When a call may next log that no node responds; see `Outage`."""
        self._avoided_until_ms: dict[str, int] = {}
        self._avoided_for_ms = 0
        self._silent = ""
        self._silent_until_ms = 0
        self._response_ms = 0.0
        """Moving average of the time that a worker's reports take."""

    @property
    def silence_ms(self) -> int:
        """How long a worker's request waits for the leader before it tries another node."""
        return max(MIN_SILENCE_MS, int(_SILENCE_FACTOR * self._response_ms))

    def responded_after(self, took_ms: int) -> None:
        """Record the response time of a worker's request that did not wait for work."""
        span = 2 if took_ms > self._response_ms else 8  # rises quickly, and falls slowly
        self._response_ms += (took_ms - self._response_ms) / span

    def forwarded_to(self, leader: str, now_ms: int) -> None:
        """Remember the leader that a node forwarded to, if it is one of ours and has not failed."""
        # Any other address may not be reachable from here, and must never receive the API key.
        usable = leader in self.urls and self._avoided_until_ms.get(leader, now_ms) <= now_ms
        self.leader = leader if usable else ""

    def avoid(self, url: str, now_ms: int, *, briefly: bool = False) -> None:
        """Stop writing directly to a leader that failed; it may be unreachable only from here."""
        until_ms = self._avoided_until_ms.get(url, now_ms - AVOID_LEADER_MS)
        if not briefly:
            self._avoided_until_ms[url] = now_ms + AVOID_LEADER_MS
        # Requests that time out together count once, and do not shorten a longer avoidance.
        elif until_ms <= now_ms:
            self._silent = url
            self._silent_until_ms = now_ms + SKIP_SILENT_MS
            again_ms = 2 * self._avoided_for_ms if now_ms - until_ms < MIN_AVOID_MS else 0
            self._avoided_for_ms = min(max(again_ms, MIN_AVOID_MS), AVOID_LEADER_MS)
            self._avoided_until_ms[url] = now_ms + self._avoided_for_ms
        if self.leader == url:
            self.leader = ""

    def after(self, url: str) -> str:
        """Return the node that follows `url` in the rotation."""
        following = self.urls[(self.urls.index(url) + 1) % len(self.urls)]
        if following == self._silent:
            return self.urls[(self.urls.index(following) + 1) % len(self.urls)]
        return following

    def expire(self, now_ms: int) -> None:
        """Take a leader that was silent back into the rotation, if its time is over."""
        if self._silent_until_ms <= now_ms:
            self._silent = ""

    def answered(self, url: str) -> None:
        """Prefer a node that has responded."""
        self.preferred = url

    def failed(self, url: str, leader: str) -> None:
        """Move on from a failed node, to the leader that it named if that URL is configured.

        Any other leader address (a container name, for example) is ignored: it may not be
        reachable from here, and it must never receive the API key.
        """
        if leader in self.urls and leader not in (url, self._silent):
            self.preferred = leader
        # Concurrent calls fail on the same node. Only the first moves the rotation on.
        elif self.preferred == url:
            self.preferred = self.after(url)


class NextAttempt(NamedTuple):
    """Send the request to `url` after `pause_ms`."""

    url: str
    pause_ms: int


class Attempts:
    """The attempts of one call. `deadline_ms` is a reading of the caller's monotonic clock."""

    def __init__(
        self,
        nodes: Nodes,
        backoff: Backoff,
        rng: Random,
        deadline_ms: int,
        *,
        direct: bool = False,
        fails_fast: bool = False,
        first_url: str = "",
    ) -> None:
        """With `direct`, the first attempt goes to the leader if one is known.

        If it also `fails_fast`, that attempt gets only `Nodes.silence_ms`. `first_url` is where
        the first attempt went, if it has been made: other calls may have changed `nodes` since.
        """
        self._direct = (first_url or nodes.leader) if direct else ""
        self.fails_fast = fails_fast and bool(self._direct)
        self.maybe_applied = False
        self.count = 1
        self.url = first_url or self._direct or nodes.preferred
        self._nodes = nodes
        self._backoff = backoff
        self._rng = rng
        self.deadline_ms = deadline_ms
        self._last_ms = math.inf
        """No attempt starts after this, even if the deadline is later."""
        self._pauses = 0
        self._paused_until_ms = self._unpaused = 0
        self._untrusted: tuple[str, ...] = ()
        self._tried = {self.url}
        self._retry_afters_ms: list[int] = []

    def after(
        self, failure: FailureKind, now_ms: int, *, retry_after_ms: int = 0, leader: str = ""
    ) -> NextAttempt | None:
        """Choose the next attempt after a failure at `now_ms`. None means giving up."""
        if failure is FailureKind.QUEUED and now_ms > self._end_ms - MIN_ATTEMPT_MS:
            return None  # without blaming the node
        # Only a directory fails in this way. It has no other node, and a retry would not help.
        if failure is FailureKind.UNUSABLE:
            return None
        rule = RULES[failure]
        now_ms = max(now_ms, self._paused_until_ms)  # a call also ends if a test freezes the clock
        self.maybe_applied |= rule.maybe_applied
        self._retry_afters_ms.append(max(0, retry_after_ms))
        self._nodes.expire(now_ms)
        # An overloaded leader has responded, and a follower would only forward to it again.
        if self._direct and failure is not FailureKind.OVERLOADED:
            briefly = self.fails_fast and failure is FailureKind.TIMED_OUT
            self._nodes.avoid(self._direct, now_ms, briefly=briefly)
        self._nodes.failed(self.url, leader)
        self._direct = ""
        self.fails_fast = False
        if failure is FailureKind.UNTRUSTED and self.url not in self._untrusted:
            self._untrusted += (self.url,)
            if len(self._untrusted) == len(self._nodes.urls):
                return None
        pause_ms = 0
        fresh = self._untried()
        if rule.at_once and fresh:
            self.url = fresh
        else:
            # After a whole round, the node that asks for the shortest wait may be ready first.
            wanted_ms = 0 if rule.at_once else self._retry_afters_ms[-1]
            pause_ms = self._pause_ms(now_ms, max(wanted_ms, min(self._retry_afters_ms)))
            self._tried.clear()
            self._retry_afters_ms.clear()
            self.url = self._nodes.preferred
        self._paused_until_ms = now_ms + pause_ms
        self._unpaused = 0 if pause_ms else self._unpaused + 1
        is_late = self._paused_until_ms > self._end_ms - MIN_ATTEMPT_MS
        if is_late or self._unpaused >= MAX_ATTEMPTS:
            return None
        self._tried.add(self.url)
        self.count += 1
        return NextAttempt(self.url, pause_ms)

    def end_by(self, deadline_ms: int) -> None:
        """Make no attempt after this time, even if the call's deadline is later."""
        self._last_ms = min(self._last_ms, deadline_ms)

    def succeeded(self) -> None:
        """Remember the node that responded."""
        # The leader must not become `preferred`, which long polls use; see `Nodes`.
        if not self._direct:
            self._nodes.answered(self.url)

    @property
    def _end_ms(self) -> int:
        return int(min(self.deadline_ms, self._last_ms))

    def _untried(self) -> str | None:
        candidate = self._nodes.preferred
        for _ in self._nodes.urls:
            if candidate not in self._tried:
                return candidate
            candidate = self._nodes.after(candidate)
        return None

    def _pause_ms(self, now_ms: int, wanted_ms: int) -> int:
        """Draw the pause; the jitter's bound shrinks so that a last attempt still fits."""
        left_ms = max(0, self._end_ms - now_ms - wanted_ms)
        bound_ms = min(self._backoff.bound_ms(self._pauses), left_ms // 2)
        self._pauses += 1
        return wanted_ms + round(self._rng.uniform(0, bound_ms))
