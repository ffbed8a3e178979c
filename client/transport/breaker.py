"""The circuit breaker of a client that has a failover wait.

A call that has found no working node for the whole wait opens the breaker. Later calls then fail
without being sent. Some of them first probe the nodes' `/readyz`, and go on if one is ready. So it
needs no thread, and a forked child simply continues with its copy.

A probe of nodes that refuse connections or have no quorum takes milliseconds, so nearly every call
makes one. A probe of nodes that hang takes a tenth of the wait, and is followed by a pause.
"""

import logging

from timeball.client import errors
from timeball.client.transport.failover import FailureKind

log = logging.getLogger("timeball.client")

_ATTEMPTS = 3
"""A node that hangs uses this fraction of the wait, which leaves time to try the others."""
_PROBE_FRACTION = 10
_PAUSE_FACTOR = 4
"""The pause after a probe is this multiple of its duration, so probes take a fifth of the time."""
_PATIENT_EVERY = 10
"""Once in this many waits a probe gets as long as an attempt, in case the nodes are only slow."""
# None of these shows that the nodes are down: a node has responded, the client is set up wrongly,
# or the request was never sent.
_NOT_OUTAGES = (
    FailureKind.OVERLOADED,
    FailureKind.BEHIND,
    FailureKind.UNTRUSTED,
    FailureKind.UNUSABLE,
    FailureKind.QUEUED,
)


class Breaker:
    """Threads share it without a lock: a race costs no more than an extra probe or wait."""

    def __init__(self, wait_ms: int) -> None:
        self.wait_ms = wait_ms
        self.attempt_ms = wait_ms // _ATTEMPTS
        self.cause = ""
        """The error of the call that has opened it. Empty while it is closed."""
        self._probe_at_ms = self._patient_at_ms = 0

    def gave_up(
        self, cause: str, failure: FailureKind, timeout_ms: int, now_ms: int, hung_ms: int = 0
    ) -> None:
        """Record that a call has used up its `timeout_ms`, and why.

        `hung_ms` is how long the last attempt of a write took. A read that is slow may only have
        been expensive, which the next call should find out.
        """
        # A call with a shorter limit of its own may have given up in the middle of an election.
        if failure in _NOT_OUTAGES or timeout_ms < 0.9 * self.wait_ms:  # a batch has a bit less
            return
        if not self.cause:
            log.warning("calls now fail at once, until a Timeball node is ready: %s", cause)
        self.cause = cause
        self._patient_at_ms = now_ms + _PATIENT_EVERY * self.wait_ms
        # A write that hung counts as a failed probe, so that the next call does not hang too.
        self.probe_failed(min(hung_ms, self.wait_ms // _PROBE_FRACTION), now_ms)

    def begin_probe(self, now_ms: int) -> int:
        """Return the time limit of this call's probe, or 0 if it makes none."""
        if now_ms < self._probe_at_ms:
            return 0
        if now_ms < self._patient_at_ms:
            return self.wait_ms // _PROBE_FRACTION
        self._patient_at_ms = now_ms + _PATIENT_EVERY * self.wait_ms
        return self.attempt_ms

    def probe_failed(self, took_ms: int, now_ms: int) -> None:
        """Set the time of the next probe."""
        self._probe_at_ms = now_ms + min(_PAUSE_FACTOR * took_ms, self.wait_ms)

    def close(self) -> None:
        """Record that a node is ready."""
        if self.cause:
            log.info("a Timeball node is ready again")
        self.cause = ""

    def error(self) -> errors.Unavailable:
        """Return the error of a call that is not sent."""
        return errors.Unavailable(
            "the request was not sent, because no Timeball node is ready; check the nodes with "
            f"`timeball cluster`. An earlier call failed with: {self.cause}"
        )
