"""Tells the user that no node responds: in the log while a call retries, and in its error."""

import logging

from timeball.client import errors
from timeball.client.transport.failover import FailureKind, NextAttempt, Nodes

log = logging.getLogger("timeball.client")

_NOTICE_AFTER_MS = 1_000
_NOTICE_INTERVAL_MS = 30_000
_SILENT = (FailureKind.UNREACHABLE, FailureKind.BROKEN, FailureKind.TIMED_OUT, FailureKind.NO_ROUTE)


def drop_frames(error: errors.Unavailable) -> None:
    """Shorten a traceback before a bare `raise`. The client's frames do not explain an outage."""
    error.__traceback__ = None


def remedy(*, may_be_dev: bool, is_default: bool = False) -> str:
    """Say what to do about a cluster that has never responded.

    Only a program without an address hears of a directory. Any other would split its jobs.
    """
    if is_default:
        return (
            "no address is set. Name a directory, which needs no server: "
            'configure(default="dir:data/jobs") in code, or TIMEBALL_URLS=dir:data/jobs for a '
            "command. Or start a local cluster with `timeball dev`"
        )
    if may_be_dev:
        return "start a local cluster with `timeball dev`, or check the URLs (TIMEBALL_URLS)"
    return "check that the nodes run, the network to them, and the URLs (TIMEBALL_URLS)"


class Outage:
    """Follows the failed attempts of one call. It says nothing once any node has responded."""

    def __init__(
        self, nodes: Nodes, began_ms: int, deadline_ms: int, was_connected: bool, remedy: str
    ) -> None:
        self._nodes = nodes
        self._notice_ms = began_ms + _NOTICE_AFTER_MS
        self._deadline_ms = deadline_ms
        self._was_connected = was_connected
        self._remedy = remedy
        self._untried = set(nodes.urls)
        self._is_silent = True
        self._lacks_route = False
        self.slow_url = ""
        """The latest node at which an attempt has timed out. It may only be busy with the call."""

    def record(self, url: str, failure: FailureKind) -> None:
        """Record a failed attempt."""
        self._untried.discard(url)
        # Any other failure has a cause of its own, for which this advice would be wrong.
        self._is_silent &= failure in _SILENT
        self._lacks_route |= failure is FailureKind.NO_ROUTE
        if failure is FailureKind.TIMED_OUT:
            self.slow_url = url

    def record_health(self) -> None:
        """Record that a node has responded to a health check."""
        self._was_connected = True

    def is_due(self, following: NextAttempt, now_ms: int) -> bool:
        """Whether to log: not if the call is young, or about to raise, or another call has."""
        is_time = now_ms + following.pause_ms >= max(self._notice_ms, self._nodes.next_notice_ms)
        return is_time and self._deadline_ms - now_ms > _NOTICE_AFTER_MS and bool(self._advice())

    def log(self, now_ms: int) -> None:
        """Log the outage."""
        # All calls of a client share `Nodes`, so many waiting calls log one line.
        self._nodes.next_notice_ms = now_ms + _NOTICE_INTERVAL_MS
        left_s = (self._deadline_ms - now_ms) / 1_000
        log.warning("%s. Retrying for up to %.0f s", self._advice(), left_s)

    def explained(self, error: errors.TimeballError) -> errors.TimeballError:
        """Add the remedy to the last attempt's error, if the client has never reached a node."""
        if self._was_connected or not (advice := self._advice()):
            return error
        return errors.Unavailable(f"{advice}. Last attempt: {error.detail}")

    def _advice(self) -> str:
        # One silent node is an ordinary failover. It is an outage only when all have been tried.
        if self._untried or not self._is_silent:
            return ""
        advice = self._remedy
        if self._lacks_route:
            advice = "another server responds 404, so check the URLs and any proxy's route"
        elif self._was_connected:
            advice = "check that the cluster still runs"
        return f"No Timeball node responds at {', '.join(self._nodes.urls)}; {advice}"
