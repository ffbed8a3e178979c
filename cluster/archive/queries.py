"""The questions that the archive answers, and its answers. They cross a process boundary.

A *position* orders finished executions by when they finished. It is the same on every node.
"""

from typing import Final, Literal

import msgspec

from timeball.cluster.search.arguments import SensitiveNames
from timeball.cluster.search.terms import Matcher, Query

END_MS: Final = 2**62
"""Later than any time."""
_HOUR_MS = 3_600_000
_DAY_MS = 86_400_000
RESOLUTIONS: Final = {
    1_000: 2 * _HOUR_MS,
    60_000: 8 * _DAY_MS,
    600_000: 32 * _DAY_MS,
    _HOUR_MS: 92 * _DAY_MS,
    _DAY_MS: 1_830 * _DAY_MS,
}
"""The widths of the stored statistics buckets, and how long each is kept."""
MAX_BUCKETS: Final = 2_000
"""Buckets in one series."""
OTHER: Final = "*"
"""In statistics, stands for the tasks or queues beyond the number that is tracked in a day."""


class Filter(msgspec.Struct, frozen=True, kw_only=True):
    """A filter on finished executions. All conditions must match; None matches anything."""

    queue: str | None = None
    task: str | None = None
    job: int | None = None
    states: tuple[int, ...] | None = None
    """Any of these `ExecutionState`s."""
    tag: str | None = None
    worker: str | None = None
    """The worker of any attempt."""
    error_type: str | None = None
    """The last attempt's error type; "" matches executions without one."""
    idempotency_key: str | None = None
    reason: str | None = None
    """A reason, or a family of reasons: the part before a colon."""
    label: str | None = None
    """A further value that the record was indexed under (see `capture`)."""
    content: Query = ()
    """Conditions on arguments, keys, names and the words of errors."""
    sensitive: SensitiveNames = msgspec.field(default_factory=dict)
    """The arguments that `content` must not match, even if a payload does not list them."""
    reveals: bool = False
    """Whether `content` matches sensitive arguments too. No index has those.

    An erase sets this, and only an admin may ask for one.
    """
    quotes: tuple[bytes, ...] = ()
    """The payload contains one of these. The archive also accepts them elsewhere in a record.

    An erase uses this to find the reactions and notifications that quote an erased job's id. The
    archive searches the bytes of a record without decoding it, so it cannot tell where they match.
    """
    from_ms: int = 0
    """The earliest time of finishing, inclusive."""
    before_ms: int = END_MS
    scope: tuple[str, ...] | None = None
    """The queues that the caller may see: exact names, and prefixes that end in `*`."""

    def matcher(self) -> Matcher | None:
        """Return the test of `content`, if it has a condition."""
        # A record may be older than the declaration that has made one of its arguments sensitive.
        return Matcher(self.content, self.sensitive, reveals=self.reveals) if self.content else None


class WorkflowFilter(msgspec.Struct, frozen=True, kw_only=True):
    """A filter on workflows. All conditions must match; None matches anything."""

    id: int | None = None
    state: str | None = None
    name: str | None = None
    queue: str | None = None
    """The queue of any step."""
    job: int | None = None
    """The job whose execution started it."""


class DeadGroup(msgspec.Struct, frozen=True):
    """The dead letters of one queue, task and error type."""

    queue: str
    task: str
    error_type: str
    count: int
    first_ms: int
    last_ms: int
    latest_job: int
    latest_nominal_ms: int
    latest_message: str


# This and `Statistics` have tags, because they are decoded as members of `commands.Reply`.
class DeadGroups(msgspec.Struct, frozen=True, tag=True):
    """The largest groups, largest first."""

    groups: list[DeadGroup]
    total: int
    """All matching dead letters, including those of groups beyond the limit."""
    truncated: bool = False
    """True if the filter needed a scan that reached its limit: only the newest were counted."""


class StatisticsQuery(msgspec.Struct, frozen=True, kw_only=True):
    """Asks for at most `MAX_BUCKETS` buckets. The range is widened to multiples of `step_ms`.

    `step_ms` is a multiple of a second. It is served from the widest of `RESOLUTIONS` that divides
    it, so buckets older than that one is kept are empty.
    """

    from_ms: int
    before_ms: int
    step_ms: int
    queue: str | None = None
    task: str | None = None
    scope: tuple[str, ...] | None = None
    group_by: Literal["queue", "task"] | None = None
    limit: int = 20
    """The number of series: the busiest are returned."""


class Percentiles(msgspec.Struct, frozen=True):
    """A distribution in milliseconds. Percentiles are exact below 32, and within 4 % above."""

    p50: float
    p95: float
    p99: float
    max: float


class Bucket(msgspec.Struct, frozen=True, omit_defaults=True):
    """What finished in one interval."""

    start_ms: int
    succeeded: int = 0
    dead: int = 0
    cancelled: int = 0
    skipped: int = 0
    replayed: int = 0
    """Dead letters that were run again. Each has counted as dead, and counts again when it ends."""
    failed_attempts: int = 0
    """Of the executions that finished."""
    fire_lag_ms: Percentiles | None = None
    duration_ms: Percentiles | None = None
    scheduled: int | None = None
    """The highest sample, like the next four; None without a sample, and for a task."""
    leased: int | None = None
    suspended: int | None = None
    backlog: int | None = None
    """Scheduled executions that are not suspended."""
    due: int | None = None


class Series(msgspec.Struct, frozen=True):
    """The statistics of one queue or task or, if `name` is None, of everything that matches."""

    name: str | None
    total: Bucket
    buckets: list[Bucket]
    """One per step, oldest first, including empty ones."""
    backlog_is_partial: bool = False
    """Whether this queue lacks samples because only the 100 fullest queues are sampled."""


class Statistics(msgspec.Struct, frozen=True, tag=True):
    """Series over one range, the busiest first. Without `group_by` there is exactly one."""

    from_ms: int
    before_ms: int
    series: list[Series]
    truncated: bool = False
    """True if the query covered too many stored buckets: the oldest were left out."""
