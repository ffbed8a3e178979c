"""The items that operations carry. Their format is append-only, like that of `operations`."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from timeball.cluster.state.schema.definitions import KeyRule, Options, RetryPolicy, Timetable
from timeball.cluster.state.schema.feature_levels import FIRST_LEVEL


class NewJob(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One job to create.

    `payload` is MessagePack. The first nominal time is `first_ms` (epoch ms) or, if that is 0, the
    entry's log time plus `delay_ms`. `timetable` is None for a one-shot job. `retry`, `options` and
    `key_rule` are None for the defaults, so most jobs neither carry nor compare them.
    `idempotency_key` is "" for none; the last 60 bits of `fingerprint` identify the request that
    used it.
    """

    queue: str
    payload: bytes
    first_ms: int = 0
    delay_ms: int = 0
    timetable: Timetable | None = None
    priority: int = 5
    partition_key: str = ""
    retry: RetryPolicy | None = None
    timeout_ms: int = 0
    idempotency_key: str = ""
    fingerprint: bytes = b""
    options: Options | None = None
    key_rule: KeyRule | None = None

    def required_level(self) -> int:
        """Return the feature level that its options need."""
        return FIRST_LEVEL if self.options is None else self.options.required_level()


class Success(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A successful attempt: its `result` (MessagePack) and start time (0: unknown)."""

    job: int
    nominal_ms: int
    token: int
    result: bytes = b""
    started_ms: int = 0
    output: bytes = b""
    """UTF-8. Level 4."""


class Failure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A failed attempt. A `retry_after_ms` of -1 leaves the delay to the retry policy."""

    job: int
    nominal_ms: int
    token: int
    error_type: str = ""
    message: str = ""
    retry_after_ms: int = -1
    non_retryable: bool = False
    started_ms: int = 0
    backtrace: str = ""
    output: bytes = b""
    """UTF-8. Level 4."""
    timed_out: bool = False
    """The attempt exceeded its timeout. Level 5."""
    running: bool = False
    """With `timed_out`: its handler has not stopped, so the lease continues. Level 5."""


class OccurrenceOutcome(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What happened to `count` nominal times, from first to last, that have no execution.

    `kind` is a `records.OutcomeKind`.
    """

    first_ms: int
    last_ms: int
    count: int
    kind: int
    reason: str = ""


class Advance(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One step of a timetable, conditional on the job's version and planned time.

    If the job is still at `version` and its latest planned nominal time is `after_ms`: create
    occurrences at `nominals` (ascending, all after `after_ms`), record the `outcomes` of the other
    times, and set the planned time to `planned_ms`. `ended` means that the timetable has no further
    time. `pending` is the outcome of the occurrence at `after_ms` itself, if the catch-up rule
    drops it. `caught_up` of the occurrences are catch-up runs, which are charged to the cluster's
    budget.
    """

    job: int
    version: int
    after_ms: int
    nominals: Sequence[int]
    planned_ms: int
    outcomes: Sequence[OccurrenceOutcome] = ()
    pending: OccurrenceOutcome | None = None
    caught_up: int = 0
    ended: bool = False


class Change(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A partial job definition. None or -1 leaves a field unchanged.

    `timetable` is for recurring jobs. A one-shot job is rescheduled to `first_ms` (epoch ms; 0:
    unchanged) or to `delay_ms` after the entry's log time.
    """

    payload: bytes | None = None
    retry: RetryPolicy | None = None
    priority: int = -1
    timeout_ms: int = -1
    timetable: Timetable | None = None
    first_ms: int = 0
    delay_ms: int = -1
    requires: tuple[str, ...] | None = None
    tags: tuple[str, ...] | None = None
    expires_ms: int = -1
    expires_after_ms: int = -1
    options: Options | None = None
    """Replaces all options but the concurrency key, instead of the four fields above. Level 3."""
    task: str | None = None
    """Level 4. Ignored if `options` is set."""
