"""What the state counts and keeps for each queue, and for the whole cluster."""

# Compiled with mypyc.

from dataclasses import dataclass, field
from typing import Any

from timeball.cluster.state.model.rate_meter import RateMeter
from timeball.cluster.state.schema.bounds import max_requirements
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.settings import QueueSettings


def add_count(counts: dict[Any, int], key: object, one: int) -> None:
    """Change the count of a key. One whose count is 0 is not listed."""
    count = counts.get(key, 0) + one
    if count:
        counts[key] = count
    else:
        # Callers rely on the listed keys: `can_add_requirements` limits their number.
        del counts[key]


def remove_from(groups: dict[Any, Any], key: object, member: object) -> None:
    """Remove a member from the dict of its key. A key without members is not listed."""
    group = groups[key]
    del group[member]
    if not group:
        del groups[key]


def discard_from(groups: dict[Any, Any], key: object, member: object) -> None:
    """Like `remove_from`, for a member that may be absent."""
    group = groups.get(key)
    if group is not None and member in group:
        remove_from(groups, key, member)


@dataclass(slots=True)
class QueueCounts:
    """A queue's current counts and its totals.

    A queue exists while it has a stored job. `leased` includes running executions.
    """

    name: str
    jobs: int = 0
    scheduled: int = 0
    leased: int = 0
    succeeded: int = 0
    dead: int = 0
    cancelled: int = 0
    skipped: int = 0
    total_created: int = 0
    """This and the following totals count executions since the queue was created."""
    total_succeeded: int = 0
    total_dead: int = 0
    total_cancelled: int = 0
    total_skipped: int = 0
    """Includes occurrences withdrawn before they were due."""
    suspended: int = 0
    """The part of `scheduled` that waits for a checkpoint, or for the end of a snooze."""
    size: int = 0
    """The bytes of its unfinished executions and of its schedules."""
    dead_size: int = 0
    """The bytes of its dead letters in memory."""
    leased_to_workflows: int = 0
    """The part of `leased` that occupies no worker: occurrences whose workflows are running."""
    key_size: int = 0
    """The bytes of its keys; see `key_costs`. They count toward its share, but not its quota."""
    idle: int = 0
    """The part of `leased` whose tasks only wait."""
    leased_by_key: dict[str, int] = field(default_factory=dict)
    """Leased executions by concurrency key, for jobs that have one."""
    requirements: dict[tuple[str, ...], int] = field(default_factory=dict)
    """The number of jobs that require each non-empty tag set."""
    tasks: dict[str, int] = field(default_factory=dict)
    """The number of jobs of each task."""
    batch_jobs: int = 0
    # A client that waits for room in a full queue watches this, to see whether the queue advances.
    ended_jobs: int = 0
    """How many one-time jobs have ended. Unlike the run of a schedule, each one makes room."""

    def count_options(self, options: Options, one: int) -> None:
        """Add (1) or remove (-1) a job with these options."""
        if task := options.task:
            add_count(self.tasks, task, one)
        if requires := options.requires:
            add_count(self.requirements, requires, one)
        if options.batch is not None:
            self.batch_jobs += one

    @property
    def leased_to_workers(self) -> int:
        """The leases that count against `max_concurrency`."""
        # A scheduled workflow's run holds a lease until its steps have ended, and an idle task may
        # wait for a child. Counting them could leave no place for the work that they wait for.
        return self.leased - self.leased_to_workflows - self.idle

    def can_add_requirements(self, requires: tuple[str, ...], level: int) -> bool:
        """Whether a job may require these tags, at this feature level."""
        # The leader matches claims against each distinct set, so only a new set adds to its work.
        known = not requires or requires in self.requirements
        return known or len(self.requirements) < max_requirements(level)


@dataclass
class ConfiguredQueue:
    """A queue with non-default settings, with or without jobs."""

    settings: QueueSettings
    version: int
    meter: RateMeter | None = None
    """That of its rate limit, if it has one."""
    paused_ms: int = 0
    """When it was paused; 0 if it is not, or if that was below `PAUSE_TIMES`."""
    # An upgrade must not delete dead letters that the setting had spared. Setting it again clears
    # this.
    keeps_failures: bool = False
    """The queue's `archive_keep_ms` was set below `COMPACTION`, where it deleted no dead letter."""

    @property
    def has_window(self) -> bool:
        """Whether it has a rate limit without a burst."""
        return self.meter is not None and self.meter.window is not None


@dataclass(slots=True)
class Counters:
    """Totals since the start of the log, equal on every node. Snapshots store them by position."""

    created: int = 0
    """Executions created, of one-shot and recurring jobs."""
    duplicates: int = 0
    """Creates that returned an earlier job, by idempotency key or request id."""
    claimed: int = 0
    succeeded: int = 0
    failed: int = 0
    expired: int = 0
    released: int = 0
    stale: int = 0
    """Reports rejected because the token was stale or the execution had ended."""
    retried: int = 0
    died: int = 0
    replayed: int = 0
    cancelled: int = 0
    coalesced: int = 0
    missed: int = 0
    skipped: int = 0
    withdrawn: int = 0
    """Occurrences withdrawn before they were due, by a pause or a schedule edit."""
    caught_up: int = 0
    """Catch-up runs created."""
    purged: int = 0
    """Dead executions deleted on request."""
    rejected: int = 0
    """Creates rejected as duplicates because they asked for that."""
    keys_forgotten: int = 0
    """Idempotency keys evicted before the end of their window."""
    skipped_expired: int = 0
    """Executions skipped because they expired, including those of timetables."""
    configured: int = 0
    """Changes of queue settings. Each change uses this number as the queue's version."""
