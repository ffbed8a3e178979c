"""Flow control: how many bytes a leader may have in flight to one follower.

Entries, snapshot chunks, heartbeats and votes share one ordered connection, so whatever is in
flight delays everything behind it. The window therefore holds about what the link delivers within
the *horizon*: two round trips plus `QUEUE_S`. That keeps any link busy, and keeps the queue in
front of a slow link short.

Each acknowledgement is a measurement. The message and those ahead of it were delivered in the time
since it was sent, which gives a rate. The window shrinks to that rate if the message took longer
than the horizon. Otherwise it grows, to at most twice what was in flight: a window that is not
used proves nothing about the link.

The round trip is measured on messages with little ahead of them. It includes the follower's disk,
so a slow disk or a long distance widens the window; only a queue narrows it.
"""

from collections import deque

QUEUE_S = 0.2
"""How long a message should wait behind others, at most."""
MAX_ROUND_TRIP_S = 1.0
"""A longer round trip is attributed to transmitting a large message, not to distance."""
MESSAGES_PER_WINDOW = 4
MESSAGE_OVERHEAD_BYTES = 64
"""Bytes charged to a message in addition to its data: frame, MAC and fields."""


class SendWindow:
    """The messages in flight on one connection. A position is a log index or a snapshot offset."""

    def __init__(self, min_bytes: int, max_bytes: int) -> None:
        self._min_bytes = min(min_bytes, max_bytes)
        self._max_bytes = max_bytes
        self.size = self._min_bytes
        self.inflight_bytes = 0
        self._round_trip_s = 0.0
        self._inflight: deque[tuple[int, int, int, float]] = deque()
        """Of each message: its end position, its size, the bytes ahead of it, when it was sent."""

    @property
    def has_room(self) -> bool:
        """Whether another message may be sent. An empty window admits a message of any size."""
        # An entry cannot be split, so one that is larger than the window must still get through.
        return self.inflight_bytes < self.size

    @property
    def message_bytes(self) -> int:
        """The most data to put into one message, so that acknowledgements keep arriving."""
        return max(1, self.size // MESSAGES_PER_WINDOW)

    @property
    def horizon_s(self) -> float:
        """The time within which a message is normally acknowledged."""
        return QUEUE_S + 2 * self._round_trip_s

    def sent(self, end: int, data_bytes: int, now: float) -> None:
        """Record a message whose data ends at position `end`."""
        size = data_bytes + MESSAGE_OVERHEAD_BYTES
        self._inflight.append((end, size, self.inflight_bytes, now))
        self.inflight_bytes += size

    def acknowledged(self, position: int, now: float) -> None:
        """Release the messages that end at or before `position`, and adapt the size."""
        inflight = self._inflight
        while inflight and inflight[0][0] <= position:
            _, size, ahead, sent_at = inflight.popleft()
            self.inflight_bytes -= size
            self._adapt(ahead, ahead + size, now - sent_at)

    def _adapt(self, ahead: int, delivered: int, elapsed_s: float) -> None:
        # Time spent in a queue must not count as distance, or a backlog would widen the horizon and
        # so the window. A faster reply is always believed, since a queue only adds time.
        if ahead < self._min_bytes or elapsed_s < self._round_trip_s:
            self._round_trip_s = min(elapsed_s, MAX_ROUND_TRIP_S)
        horizon_s = self.horizon_s
        if elapsed_s > horizon_s:
            size = min(self.size, int(delivered * horizon_s / elapsed_s))
        # Doubling would overshoot the horizon here, so the window grows only to the measured rate.
        elif 2 * elapsed_s > horizon_s:
            size = max(self.size, int(delivered * horizon_s / elapsed_s))
        else:
            size = max(self.size, 2 * delivered)
        self.size = max(self._min_bytes, min(size, self._max_bytes))

    def restart(self) -> None:
        """Forget what is in flight, because it is lost or obsolete, and start small again."""
        self._inflight.clear()
        self.inflight_bytes = 0
        # The link may have become slower, and a full window would delay heartbeats behind it.
        self.size = self._min_bytes
