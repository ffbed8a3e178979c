"""The settings of a cluster, as a leader writes them into the log.

They are part of the log's format, as the operations are: a field is only ever added at the end,
with a default.
"""

from __future__ import annotations

from typing import Final

import msgspec


class ClusterSettings(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The settings that every node must share, because `apply` depends on them."""

    keep_finished: int = 10_000
    keep_finished_ms: int = 7 * 86_400_000
    keep_dead: int = 10_000
    idempotency_window_ms: int = 86_400_000
    idempotency_keys: int = 1_000_000
    claim_memory_ms: int = 60_000
    max_pending: int = 2_000_000
    request_memory_ms: int = 600_000
    request_memory: int = 200_000
    """Jobs whose create request is remembered by request id, at most."""
    claim_memory: int = 100_000
    """Leases whose claim is remembered by request id, at most."""
    keep_finished_bytes: int = 268_435_456
    """Of payloads, results and errors of what is finished; see `sizes.kept_bytes`."""
    keep_dead_bytes: int = 268_435_456
    """The same of dead letters."""
    catch_up_per_s: int = 200
    """Runs of the past that all timetables together may make in a second, after a burst of as
    many as in ten."""
    idempotency_max_window_ms: int = 30 * 86_400_000
    """The longest window that a request may ask for its key."""
    idempotency_keys_held: int = 1_000_000
    """Keys that hold until their job has ended, at most; a create beyond is refused."""


ACTIVE, PAUSED, DRAINING = QUEUE_STATES = ("active", "paused", "draining")
"""Whether a queue hands anything out, and whether it takes new jobs: a paused one does only the
latter, a draining one only the former."""


class RateLimit(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """At most `executions` leases in any `per_ms`, by log-time, and `burst` at a time.

    In the long run; after a pause up to `burst` are granted at once (see `queues`).
    """

    executions: int
    per_ms: int
    burst: int


class QueueSettings(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What bounds the leases of one queue; 0, or None: nothing.

    `max_concurrency` counts the leases that are held at a time, `max_concurrency_per_key` those
    of jobs that have the same `Options.concurrency_key`.
    """

    state: str = ACTIVE
    max_concurrency: int = 0
    max_concurrency_per_key: int = 0
    rate_limit: RateLimit | None = None


DEFAULT_QUEUE_SETTINGS: Final = QueueSettings()
"""What most queues have: nothing is kept of them."""


class QueueChange(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """New parts of a queue's settings; "", -1 or None for those that stay.

    A `rate_limit` of no executions takes the limit away.
    """

    state: str = ""
    max_concurrency: int = -1
    max_concurrency_per_key: int = -1
    rate_limit: RateLimit | None = None
