"""Turns exceptions into problem documents (RFC 9457)."""

import logging

from timeball.client.errors import (
    Conflict,
    InternalError,
    MethodNotAllowed,
    NotCaughtUp,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    TimeballError,
    TooLarge,
    Unauthenticated,
    Unavailable,
)
from timeball.cluster.api.encoding.codec import PROBLEM_TYPES, encode
from timeball.cluster.http.messages import Format, Response
from timeball.cluster.raft import errors as consensus
from timeball.cluster.runtime.advice import advice

_log = logging.getLogger(__name__)

RETRY_MS = 500
"""The retry delay that is suggested while a backlog of unknown length drains."""
ELECTION_MS = 200
"""The retry delay during a change of leader, which takes a few hundred milliseconds. It is short
because a retry is cheap, and any time spent waiting after the election is wasted.
"""


STORAGE_RETRY_MS = 5_000
"""The retry delay while a disk is full, which an operator has to fix."""


FULL_RETRY_MS = 1_000
"""The retry delay when a limit of the cluster is reached."""


def cluster_full(detail: str, reason: str = "", queue: str = "") -> Overloaded:
    """Return the 429 error for a request that hit a limit of the cluster and had no effect."""
    error = Overloaded(detail, status=429, retry_after_ms=FULL_RETRY_MS, reason=reason)
    error.queue = queue
    return error


def as_timeball_error(error: Exception, *, leader_url: str = "") -> TimeballError:
    """Translate `error` to a public error. An unexpected one is logged as a bug."""
    match error:
        case TimeballError():
            return error
        case consensus.NotLeader():
            return Unavailable(
                "no active leader: retry shortly", retry_after_ms=ELECTION_MS, leader=leader_url
            )
        case consensus.NotConfirmed():
            return Unavailable(str(error), retry_after_ms=ELECTION_MS, leader=leader_url)
        case consensus.NotCaughtUp():
            return NotCaughtUp(str(error), retry_after_ms=RETRY_MS)
        # No member is known to be too old, so the level may yet rise, and a retry succeed.
        case consensus.LevelTooLow() if error.awaited:
            return Unavailable(str(error), retry_after_ms=RETRY_MS)
        case consensus.LevelTooLow() | consensus.ChangeRefused():
            return Conflict(str(error))
        case consensus.Overloaded():
            return Overloaded(str(error), retry_after_ms=error.retry_after_ms or RETRY_MS)
        case consensus.Expired() | consensus.TooManyReads():
            return Overloaded(str(error), retry_after_ms=RETRY_MS)
        case consensus.DiskFull():
            return StorageFull(str(error), retry_after_ms=STORAGE_RETRY_MS)
        case consensus.EntryTooLarge():
            return TooLarge(str(error))
        case consensus.SnapshotInProgress():
            return Conflict(str(error))
        # Unlike the errors above, the write may have been applied, which the client must know.
        case consensus.OutcomeUnknown():
            return OutcomeUnknown(str(error), retry_after_ms=ELECTION_MS)
        case consensus.Halted():
            return Unavailable(
                f"this node has halted: {advice().other_node}", retry_after_ms=RETRY_MS
            )
        case _:
            _log.error("unexpected error while handling a request", exc_info=error)
            return InternalError("unexpected error: see the node's log for details")


def problem_response(error: TimeballError, form: Format) -> Response:
    """Render an error, with `Retry-After` in whole seconds if the client should retry."""
    headers: dict[str, str] = {}
    if error.retry_after_ms:
        headers["Retry-After"] = str(-(-error.retry_after_ms // 1000))
    if isinstance(error, Unauthenticated):
        headers["WWW-Authenticate"] = 'Bearer realm="timeball"'
    if isinstance(error, MethodNotAllowed):
        headers["Allow"] = error.allow
    return Response(
        status=error.http_status,
        body=encode(error.problem(), form),
        content_type=PROBLEM_TYPES[form],
        headers=headers,
    )
