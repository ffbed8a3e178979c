"""The parts of a job definition as the log and snapshots store them."""

from __future__ import annotations

import msgspec

EXPONENTIAL, LINEAR, FIXED, LIST = BACKOFFS = ("exponential", "linear", "fixed", "list")
"""How the delays before the attempts of an execution follow each other (see `backoff`)."""


class RetryPolicy(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How often and how soon a failed execution is tried again.

    The defaults are part of the log's format: see `NewJob.retry`. Delays come from
    `initial_ms`, by `multiplier_pct` if they grow exponentially, or from `delays_ms`; none is
    above `max_ms`, and `jitter_pct` per cent of each are replaced by a deterministic share. A
    failure whose error type is one of `non_retryable_errors` is the last.
    """

    max_attempts: int = 5
    initial_ms: int = 1_000
    multiplier_pct: int = 200
    max_ms: int = 3_600_000
    jitter_pct: int = 20
    backoff: str = EXPONENTIAL
    delays_ms: tuple[int, ...] = ()
    non_retryable_errors: tuple[str, ...] = ()


class Rule(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=True):
    """Base of what names the times of a timetable; only the planner evaluates it."""


class Every(Rule, frozen=True, tag=1):
    """Every `interval_ms` from `anchor_ms` (epoch milliseconds), drift-free."""

    interval_ms: int
    anchor_ms: int


class Cron(Rule, frozen=True, tag=2):
    """A cron expression on the wall clock of an IANA time zone."""

    expression: str
    time_zone: str = "UTC"


class At(Rule, frozen=True, tag=3):
    """Given instants (epoch milliseconds, rising)."""

    times_ms: tuple[int, ...]


class Exclusion(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=True):
    """Base of what takes times out of a timetable."""


class Dates(Exclusion, frozen=True, tag=1):
    """Whole days on the calendar of a time zone: pairs of proleptic ordinals, both included."""

    days: tuple[tuple[int, int], ...]
    time_zone: str = "UTC"


class Window(Exclusion, frozen=True, tag=2):
    """What a cron expression matches on the wall clock: whole minutes, if it has five fields."""

    expression: str
    time_zone: str = "UTC"


ALLOW, SKIP, BUFFER_ONE, CANCEL_RUNNING = OVERLAPS = (
    "allow",
    "skip",
    "buffer_one",
    "cancel_running",
)
"""What happens to an occurrence that comes due while another of its job is active."""


class Timetable(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """When a recurring job runs: the times that any of `rules` names, and no exclusion covers.

    Equal times of two rules are one. Times lie within `start_ms` and `until_ms` (both
    included; 0: no bound), and `max_runs` (0: no bound) counts the occurrences made. Each is
    due a constant part of `jitter_ms` after its nominal time (see `jitter`). The state reads
    `jitter_ms`, `overlap` and `pause_on_failure`; the rest is the planner's.
    """

    rules: tuple[Every | Cron | At, ...]
    start_ms: int = 0
    until_ms: int = 0
    max_runs: int = 0
    jitter_ms: int = 0
    exclusions: tuple[Dates | Window, ...] = ()
    catch_up: str = "one"
    """`none`, `one` or `all`."""
    catch_up_window_ms: int = 0
    """What was missed longer ago is not caught up (0: no bound)."""
    catch_up_limit: int = 1_000
    """Of what `all` catches up, the newest so many."""
    overlap: str = ALLOW
    pause_on_failure: bool = False


_FIRST_LEVEL_OPTIONS = 5


class Options(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A job's optional settings. The log, the job record and snapshots carry them as one value.

    The queue's settings limit how many jobs with the same `concurrency_key` are leased at a time.
    A claim must offer every tag in `requires`. No attempt starts at or after `expires_ms` (epoch
    ms), or `expires_after_ms` after the nominal time; 0 means no limit. `tags` are labels for
    searching. Both tuples are sorted and have no duplicates.
    """

    concurrency_key: str = ""
    requires: tuple[str, ...] = ()
    tags: tuple[str, ...] = ()
    expires_ms: int = 0
    expires_after_ms: int = 0

    def stored(self) -> tuple[object, ...]:
        """Return the fields as snapshots and request fingerprints contain them.

        Fields added after feature level 1 are left out while they have their default, so adding
        one changes neither the digest of an existing state nor the fingerprint of a request.
        """
        fields = msgspec.structs.astuple(self)
        end = len(fields)
        while end > _FIRST_LEVEL_OPTIONS and fields[end - 1] == self.__struct_defaults__[end - 1]:
            end -= 1
        return fields[:end]


class KeyRule(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How an idempotency key holds, beyond what the defaults say.

    For `window_ms` (0: the cluster's `idempotency_window_ms`), or, if `until_ended`, until its job
    has ended. It is known in the whole cluster, or `within_queue` alone. `reject` has a duplicate
    refused, instead of answered with the job that the key made; it counts for this request.
    """

    window_ms: int = 0
    within_queue: bool = False
    reject: bool = False
    until_ended: bool = False


class AttemptError(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What its worker said of an attempt that failed; texts of bounded length."""

    error_type: str = ""
    message: str = ""
    backtrace: str = ""


class Definition(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What executions of a job run with, as it was at `version` of the job."""

    version: int
    payload: bytes
    retry: RetryPolicy
    priority: int
    timeout_ms: int
