"""Maps a webhook's HTTP status to the outcome of the execution.

2xx              success; the body is the result. With `Timeball-Snooze-Ms`, a snooze.
429, 503         failure; slow down, and retry after `Retry-After`
400, 410, …      permanent failure (`fatal`); the same request would fail again
any other        failure; the job's retry policy applies. Redirects are not followed.
"""

from __future__ import annotations

from datetime import UTC, timedelta
from email.utils import parsedate_to_datetime

from timeball.client.handlers.context import NonRetryable, RetryLater
from timeball.client.handlers.suspension import Snooze
from timeball.client.messages import MAX_DELAY_MS
from timeball.client.runners.output import result_of, tail_text

FATAL_STATUSES = frozenset({400, 405, 410, 411, 413, 414, 415, 422, 431})
"""Statuses that reject the request itself, which is the same on every attempt. Other 4xx depend on
things that may change: credentials (401, 403), a deployment (404), other clients (409, 423).
"""
SLOW_DOWN = frozenset({429, 503})
SNOOZE_HEADER = "Timeball-Snooze-Ms"
MAX_RETRY_AFTER_MS = 24 * 3_600_000
"""Longer `Retry-After` values are capped to this."""
MAX_QUOTED_CHARACTERS = 1_000
"""How much of the response body a failure message quotes."""


class RequestFailed(Exception):
    """The server responded with a status other than 2xx."""


class RequestRefused(NonRetryable):
    """The server responded with one of the `fatal` statuses, so the request is not retried."""


class ServerBusy(RetryLater):
    """The server responded with 429 or 503."""


def outcome_of(
    status: int,
    body: bytes,
    *,
    cut: bool,
    retry_after_ms: int,
    location: str,
    fatal: frozenset[int],
) -> object:
    """Return the result for a 2xx status, or raise the exception for any other.

    `cut` is true if the body was truncated.
    """
    if 200 <= status < 300:
        return result_of(body) if not cut else f"[cut] {body.decode('utf-8', 'ignore')}"
    message = f"status {status}"
    if 300 <= status < 400:
        message += f", a redirect to {location or 'nowhere'}, which is not followed"
    if quoted := tail_text(body, MAX_QUOTED_CHARACTERS):
        message += f": {quoted}"
    if status in SLOW_DOWN:
        raise ServerBusy(retry_after_ms, message)
    if status in fatal:
        raise RequestRefused(message)
    raise RequestFailed(message)


def snooze_of(header: str) -> Snooze | RequestFailed:
    """Return the exception for a 2xx response that has `SNOOZE_HEADER`."""
    try:
        return Snooze(timedelta(milliseconds=int(header)))
    except (ValueError, TypeError, OverflowError):
        return RequestFailed(f"{SNOOZE_HEADER} must be 0 to {MAX_DELAY_MS}, got {header[:40]!r}")


def retry_after(header: str, wall_ms: int, default_ms: int) -> int:
    """Parse `Retry-After` (seconds or a date) into milliseconds; `default_ms` if it is invalid."""
    text = header.strip()
    if text.isascii() and text.isdigit():
        return min(int(text.lstrip("0")[:9] or 0) * 1_000, MAX_RETRY_AFTER_MS)
    try:
        until = parsedate_to_datetime(text)  # the asctime form names no zone, and is in GMT too
        until_ms = int(until.replace(tzinfo=until.tzinfo or UTC).timestamp() * 1_000)
    except (ValueError, OverflowError):
        return default_ms
    return min(max(0, until_ms - wall_ms), MAX_RETRY_AFTER_MS)
