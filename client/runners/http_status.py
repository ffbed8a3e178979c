"""Maps a webhook's HTTP status to the outcome of the execution, and to the runner's concurrency.

2xx              success; the body is the result. With `Timeball-Snooze-Ms`, a snooze.
429, 503         failure; slow down, and retry after `Retry-After`
400, 410, …      permanent failure (`fatal`); the same request would fail again
any other        failure; the job's retry policy applies. Redirects are not followed.
"""

from contextlib import suppress
from datetime import UTC
from email.utils import parsedate_to_datetime

from timeball.client.definitions.sensitive import Masker
from timeball.client.durable.base.suspension import Snooze
from timeball.client.handlers.context import NonRetryable, RetryLater
from timeball.client.messages import MAX_DELAY_MS, clip
from timeball.client.runners.attempt import result_of, tail_text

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
MAX_PAUSE_MS = 60_000
"""The longest pause between requests, whatever Retry-After says."""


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
        raise ServerBusy(after_ms=retry_after_ms, message=message)
    if status in fatal:
        raise RequestRefused(message)
    raise RequestFailed(message)


def snooze_of(header: str, masker: Masker) -> Snooze | RequestFailed:
    """Return the exception for a 2xx response that has `SNOOZE_HEADER`."""
    with suppress(ValueError):
        if 0 <= (delay_ms := int(header)) <= MAX_DELAY_MS:
            return Snooze(delay_ms=delay_ms)
    shown = clip(masker.mask(header), 40)
    return RequestFailed(f"{SNOOZE_HEADER} must be 0 to {MAX_DELAY_MS}, got {shown!r}")


def retry_after(header: str, wall_ms: int, default_ms: int) -> int:
    """Parse `Retry-After` (seconds or a date) into milliseconds; `default_ms` if it is invalid."""
    text = header.strip()
    if text.isascii() and text.isdigit():
        # Nine digits exceed the cap already, and `int` refuses a text of thousands.
        return min(int(text.lstrip("0")[:9] or 0) * 1_000, MAX_RETRY_AFTER_MS)
    try:
        until = parsedate_to_datetime(text)  # the asctime form names no zone, and is in GMT too
        until_ms = int(until.replace(tzinfo=until.tzinfo or UTC).timestamp() * 1_000)
    except ValueError, OverflowError:
        return default_ms
    return min(max(0, until_ms - wall_ms), MAX_RETRY_AFTER_MS)


class Throttle:
    """Tracks how many requests may be in flight, and when (monotonic ms) sending may resume.

        429 or 503     send nothing until Retry-After has passed, then halve the concurrency
        success        raise the concurrency by one, up to the maximum

    A busy server therefore gets less work. The runner's slots stay full, so further executions wait
    in the cluster, where other workers can claim them. It reads no clock.
    """

    def __init__(self, max_window: int) -> None:
        self.max_window = max_window
        self.window = max_window
        self.in_flight = 0
        self.open_ms = 0

    def wait_ms(self, now_ms: int) -> int | None:
        """Return the wait before the next request: 0 to send now, None to await a free slot."""
        if self.open_ms > now_ms:
            return self.open_ms - now_ms
        return 0 if self.in_flight < self.window else None

    def sent(self) -> None:
        self.in_flight += 1

    def ended(self) -> None:
        """Record that a request has finished, with any outcome."""
        self.in_flight -= 1

    def succeeded(self) -> None:
        self.window = min(self.max_window, self.window + 1)

    def back_off(self, now_ms: int, pause_ms: int) -> None:
        """Record that the server asked for a pause.

        Rejections that arrive during a pause do not halve the concurrency again: their requests
        were sent before it began.
        """
        if self.open_ms <= now_ms:
            self.window = max(1, self.window // 2)
        # The refused job itself waits for the whole `Retry-After`, in the cluster. The pause is
        # shorter, because the runner's other executions hold their leases during it.
        self.open_ms = max(self.open_ms, now_ms + min(pause_ms, MAX_PAUSE_MS))
