"""Adapts the webhook runner's concurrency to a server that signals overload. Reads no clock.

    429 or 503     send nothing until Retry-After has passed, then halve the concurrency
    success        raise the concurrency by one, up to the maximum

A busy server therefore gets less work. The runner's slots stay full, so further executions wait in
the cluster, where other workers can claim them.
"""

from __future__ import annotations

MAX_PAUSE_MS = 60_000
"""The longest pause between requests, whatever Retry-After says."""


class Throttle:
    """Tracks how many requests may be in flight, and when (monotonic ms) sending may resume."""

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
        """Record that a request is in flight."""
        self.in_flight += 1

    def ended(self) -> None:
        """Record that a request has finished, with any outcome."""
        self.in_flight -= 1

    def succeeded(self) -> None:
        """Record a successful response."""
        self.window = min(self.max_window, self.window + 1)

    def back_off(self, now_ms: int, pause_ms: int) -> None:
        """Record that the server asked for a pause.

        Rejections that arrive during a pause do not halve the concurrency again: their requests
        were sent before it began.
        """
        if self.open_ms <= now_ms:
            self.window = max(1, self.window // 2)
        self.open_ms = max(self.open_ms, now_ms + min(pause_ms, MAX_PAUSE_MS))
