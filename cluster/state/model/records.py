"""The records of the replicated state: jobs, executions and attempts.

A node may hold millions of them. When compiled, they store integers inline and have no garbage
collector header (`acyclic`). Counts and timetables are fewer and are plain dataclasses. Only the
state machine changes a record.
"""

# Compiled with mypyc.

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from typing import Final

from mypy_extensions import mypyc_attr

from timeball.cluster.state.model.jitter import jitter_offset
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import (
    AttemptError,
    Definition,
    Options,
    RetryPolicy,
    Timetable,
)
from timeball.cluster.state.schema.limits import MAX_TIME_MS, max_requirements
from timeball.cluster.state.schema.operations import OccurrenceOutcome
from timeball.cluster.state.schema.settings import QueueSettings


class JobState(enum.IntEnum):
    """A job is active until it has no further occurrence and none is in progress."""

    ACTIVE = 0
    COMPLETED = 1
    CANCELLED = 2


class ExecutionState(enum.IntEnum):
    """The state of one occurrence of a job (see `transitions`)."""

    SCHEDULED = 0
    LEASED = 1
    RUNNING = 2
    SUCCEEDED = 3
    DEAD = 4
    CANCELLED = 5
    SKIPPED = 6


class Outcome(enum.IntEnum):
    """How an attempt ended."""

    OPEN = 0
    SUCCEEDED = 1
    FAILED = 2
    LEASE_EXPIRED = 3
    TIMED_OUT = 4
    RELEASED = 5
    CANCELLED = 6


# Module constants: reading an enum member from its class takes ten times as long.
_OPEN: Final = Outcome.OPEN
_ACTIVE: Final = JobState.ACTIVE


@mypyc_attr(acyclic=True)
class Attempt:
    """One lease of an execution and its outcome. Times are log time in epoch ms (0: not yet).

    `claimed_ms` is when the worker may start: the time of the grant, or the due time if the
    execution was leased ahead. `number` counts from 1 and continues through releases and replays;
    only the latest attempts are kept. `error` is None unless the worker reported one, which keeps
    most attempts small. `progress` is the latest reported progress in MessagePack (b"": none).
    `reserved` means that the worker may buffer the lease (see `leases`). `output` is UTF-8.
    """

    __slots__ = (
        "claimed_ms",
        "error",
        "finished_ms",
        "lease_ms",
        "number",
        "outcome",
        "output",
        "progress",
        "reserved",
        "started_ms",
        "token",
        "worker",
    )

    def __init__(
        self,
        token: int,
        worker: str,
        lease_ms: int,
        claimed_ms: int,
        number: int = 1,
        reserved: bool = False,
    ) -> None:
        """Create the attempt for a new lease."""
        self.token = token
        self.worker = worker
        self.lease_ms = lease_ms
        self.claimed_ms = claimed_ms
        self.started_ms = 0
        self.finished_ms = 0
        self.outcome = _OPEN
        self.error: AttemptError | None = None
        self.number = number
        self.progress = b""
        self.output = b""
        self.reserved = reserved


@mypyc_attr(acyclic=True)
class Execution:
    """One occurrence of a job, identified by (job id, nominal time).

    It is never delivered before `due_ms`, which is the nominal time or the end of a backoff.
    `sequence` increases in log order and breaks ties between equal due times; it is the job id for
    a job's first execution. `attempts_used` counts claims against the retry policy's budget.
    `tries` holds the attempts. A single attempt is stored directly, because a list per execution
    would be one more object for the garbage collector to scan.
    """

    __slots__ = (
        "attempts_used",
        "cancel_requested",
        "due_ms",
        "finished_ms",
        "job",
        "nominal_ms",
        "reason",
        "result",
        "sequence",
        "size",
        "state",
        "tries",
    )

    def __init__(
        self,
        job: Job,
        nominal_ms: int,
        due_ms: int,
        sequence: int,
        state: ExecutionState = ExecutionState.SCHEDULED,
    ) -> None:
        """Create an execution that has not been claimed."""
        self.job = job
        self.nominal_ms = nominal_ms
        self.due_ms = due_ms
        self.sequence = sequence
        self.state = state
        self.attempts_used = 0
        self.cancel_requested = False
        self.finished_ms = 0
        self.reason = ""
        self.result = b""
        self.tries: Attempt | tuple[Attempt, ...] | None = None
        self.size = 0
        """The bytes that it is charged for (see `sizes.execution_bytes`)."""

    @property
    def token(self) -> int:
        """The latest fencing token, also after its lease has ended; 0 before the first claim."""
        tries = self.tries
        if tries is None:
            return 0
        return tries.token if isinstance(tries, Attempt) else tries[-1].token

    @property
    def attempts(self) -> tuple[Attempt, ...]:
        """The kept attempts, oldest first."""
        tries = self.tries
        if tries is None:
            return ()
        return (tries,) if isinstance(tries, Attempt) else tries

    @property
    def latest(self) -> Attempt:
        """The latest attempt. The execution must have been claimed."""
        tries = self.tries
        if isinstance(tries, Attempt):
            return tries
        assert tries is not None, "a token was granted, so there is an attempt"
        return tries[-1]


class OutcomeKind(enum.IntEnum):
    """What happened to nominal times that have no execution record."""

    COALESCED = 0
    """Merged into the single run that replaces all missed times."""
    SKIPPED = 1
    """Skipped by the overlap rule or a pause."""
    MISSED = 2
    """In the past, and not caught up."""
    FIRED = 3
    """It ran, and retention has removed its record. The reason is its final state."""


class Origin(enum.IntEnum):
    """What created an occurrence."""

    TIMETABLE = 0
    TRIGGER = 1
    BACKFILL = 2


@dataclass(eq=False)
class Recurrence:
    """The progress of a recurring job's timetable, and the outcomes of its nominal times.

    Each nominal time up to `planned_ms` is counted in exactly one of `fired` (it has or will have
    its own run), `coalesced`, `skipped` and `missed`.
    """

    timetable: Timetable
    planned_ms: int
    """The latest nominal time reached, with or without an execution."""
    passed_ms: int = 0
    """The previous nominal time, which has become due. An edit never goes back before it."""
    name: str = ""
    """The name used by `PutJob`; "" for none."""
    made: int = 0
    """Occurrences created by the timetable, limited by `max_runs`."""
    fired: int = 0
    coalesced: int = 0
    skipped: int = 0
    missed: int = 0
    ended: bool = False
    """No further occurrence will be created."""
    paused_ms: int = 0
    """The log time at which it was paused (0: not paused)."""
    pause_reason: str = ""
    parked: str = ""
    """Why it is parked; "" if it is not."""
    skip_to_ms: int = 0
    """Nominal times up to this one fell within a pause that has ended."""
    live: dict[int, Execution] = field(default_factory=dict)
    """Executions that have not ended, by nominal time; derived from the records."""
    history: list[OccurrenceOutcome] = field(default_factory=list)
    """Outcomes of the latest nominal times without an execution, in the order recorded."""
    asked: dict[int, Origin] = field(default_factory=dict)
    """Kept executions that a trigger or backfill created, by nominal time."""
    begun: dict[int, Definition] = field(default_factory=dict)
    """The old definitions of kept executions that started before an edit, by nominal time."""
    ran_early: list[tuple[int, int]] = field(default_factory=list)
    """Sorted ranges of future times that ran while log time was ahead (see `rewind`)."""
    size: int = 0
    """The bytes that the schedule is charged for, with its job; 0 once it has ended."""

    @property
    def moves(self) -> bool:
        """Whether the planner should advance it: it has not ended and is not paused or parked."""
        return not (self.ended or self.paused_ms or self.parked)


NOT_RECORDED: Final = -1
"""`Job.delay_ms` of a job that was due at once, or was planned before feature level 2."""
AT_INSTANT: Final = -2
"""`Job.delay_ms` of a job that was scheduled for an absolute time."""


@mypyc_attr(acyclic=True)
class Job:
    """A job definition: what to run, in which queue, when, and how often to try.

    `executions` is keyed by nominal time; a one-shot job stores its single execution directly.
    `recurrence` is None for a one-shot job. `version` increases with each edit. `delay_ms` is the
    delay from which a one-shot job's nominal time was computed; `rewind` needs it. Optional
    settings are in `options`, so a new one adds no attribute here.
    """

    __slots__ = (
        "created_ms",
        "delay_ms",
        "executions",
        "id",
        "idempotency_key",
        "options",
        "partition_key",
        "payload",
        "priority",
        "queue",
        "recurrence",
        "retry",
        "size",
        "state",
        "timeout_ms",
        "version",
    )

    def __init__(
        self,
        id: int,
        queue: str,
        payload: bytes,
        created_ms: int,
        retry: RetryPolicy,
        priority: int,
        partition_key: str,
        timeout_ms: int,
        idempotency_key: str,
        executions: dict[int, Execution],
        recurrence: Recurrence | None = None,
        options: Options = NO_OPTIONS,
    ) -> None:
        """Create an active job at version 1."""
        self.id = id
        self.queue = queue
        self.payload = payload
        self.created_ms = created_ms
        self.retry = retry
        self.partition_key = partition_key
        self.timeout_ms = timeout_ms
        self.idempotency_key = idempotency_key
        self.executions: dict[int, Execution] | Execution = executions
        self.recurrence = recurrence
        self.state = _ACTIVE
        self.version = 1
        self.delay_ms = NOT_RECORDED
        self.priority = priority
        self.options = options
        self.size = 0
        """See `sizes.job_bytes`."""

    @property
    def timetable(self) -> Timetable | None:
        """The schedule of a recurring job; None for a one-shot job."""
        recurrence = self.recurrence
        return None if recurrence is None else recurrence.timetable

    @property
    def planned_ms(self) -> int:
        """The latest planned nominal time; for a one-shot job, its only one."""
        recurrence = self.recurrence
        if recurrence is not None:
            return recurrence.planned_ms
        assert isinstance(self.executions, Execution)
        return self.executions.nominal_ms

    @property
    def next_advance_ms(self) -> int:
        """When the planned occurrence is due and the timetable advances."""
        recurrence = self.recurrence
        assert recurrence is not None
        offset = jitter_offset(self.id, recurrence.timetable.jitter_ms)
        return min(recurrence.planned_ms + offset, MAX_TIME_MS)

    @property
    def timetable_ended(self) -> bool:
        """Whether no further occurrence will be created; always true for a one-shot job."""
        recurrence = self.recurrence
        return recurrence is None or recurrence.ended

    @property
    def timetable_advances(self) -> bool:
        """Whether the job recurs and its timetable has not ended and is not paused or parked."""
        recurrence = self.recurrence
        return recurrence is not None and recurrence.moves


def definition_of(execution: Execution) -> Job | Definition:
    """Return an execution's definition: the job's current one, or the one it started with."""
    job = execution.job
    recurrence = job.recurrence
    if recurrence is None or not recurrence.begun:
        return job
    return recurrence.begun.get(execution.nominal_ms, job)


def payload_of(execution: Execution) -> bytes:
    """Return the payload that an execution runs with."""
    job = execution.job
    return job.payload if job.recurrence is None else definition_of(execution).payload


def timeout_of(execution: Execution) -> int:
    """Return an execution's time limit per attempt in milliseconds (0: none)."""
    job = execution.job
    return job.timeout_ms if job.recurrence is None else definition_of(execution).timeout_ms


def retry_of(execution: Execution) -> RetryPolicy:
    """Return an execution's retry policy."""
    job = execution.job
    return job.retry if job.recurrence is None else definition_of(execution).retry


def origin_of(execution: Execution) -> Origin:
    """Return what created an execution."""
    recurrence = execution.job.recurrence
    if recurrence is None:
        return Origin.TIMETABLE
    return recurrence.asked.get(execution.nominal_ms, Origin.TIMETABLE)


@dataclass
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
    size: int = 0
    """The bytes of its unfinished executions and of its schedules."""
    leased_to_workflows: int = 0
    """The part of `leased` that occupies no worker: occurrences whose workflows are running."""
    leased_by_key: dict[str, int] = field(default_factory=dict)
    """Leased executions by concurrency key, for jobs that have one."""
    requirements: dict[tuple[str, ...], int] = field(default_factory=dict)
    """The number of jobs that require each non-empty tag set."""
    tasks: dict[str, int] = field(default_factory=dict)
    """The number of jobs of each task."""

    def count_options(self, options: Options, one: int) -> None:
        """Add (1) or remove (-1) a job with these options."""
        task, requires = options.task, options.requires
        if task:
            count = self.tasks.get(task, 0) + one
            if count:
                self.tasks[task] = count
            else:
                del self.tasks[task]
        if requires:
            count = self.requirements.get(requires, 0) + one
            if count:
                self.requirements[requires] = count
            else:
                del self.requirements[requires]

    @property
    def leased_to_workers(self) -> int:
        """The leases that count against `max_concurrency`."""
        return self.leased - self.leased_to_workflows

    def can_add_requirements(self, requires: tuple[str, ...], level: int) -> bool:
        """Whether a job may require these tags, at this feature level."""
        known = not requires or requires in self.requirements
        return known or len(self.requirements) < max_requirements(level)


@dataclass
class ConfiguredQueue:
    """A queue with non-default settings, with or without jobs.

    `charged` is the rate limit's charge at log time `charged_ms`. Each lease adds `per_ms`, and
    each millisecond subtracts `executions` (see `queues`).
    """

    settings: QueueSettings
    version: int
    charged: int = 0
    charged_ms: int = 0


@dataclass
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
