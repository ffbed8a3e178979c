"""The records of the replicated state: jobs, executions and attempts.

Each record is defined once, here. Its layout (`ExecutionRecord`, for example) declares the stored
fields; add one only at the end, with a default. `stored` and `from_record` convert to and from the
layout for snapshots and the archive alike, and `rewind` sets the log times back for `repair-time`.
They name each field, because that compiles to direct accesses. A generated test finds omissions.

A node may hold millions of records. When compiled, they store integers inline and have no garbage
collector header (`acyclic`). Only the state machine changes a record.
"""

# Compiled with mypyc.

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import asdict, replace
from mypy_extensions import mypyc_attr

from timeball.cluster.state.model.backoff import jitter_offset
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.definitions import (
    AttemptError,
    Definition,
    Options,
    RetryPolicy,
    Timetable,
)
from timeball.cluster.state.schema.durable import (
    Activity,
    TableRecord,  # noqa: F401 — named by a layout
)
from timeball.cluster.state.schema.layouts import layout, slots
from timeball.cluster.state.schema.named_limits import Uses
from timeball.cluster.state.schema.operations import OccurrenceOutcome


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
    SUSPENDED = 7  # feature level 7


UNCOUNTED: Final = (Outcome.RELEASED, Outcome.SUSPENDED)
"""The outcomes that use no attempt."""

# Module constants: reading an enum member from its class takes ten times as long.
_OPEN: Final = Outcome.OPEN
_ACTIVE: Final = JobState.ACTIVE
_DEAD: Final = ExecutionState.DEAD
_CANCELLED: Final = ExecutionState.CANCELLED
DEADLINE_EXCEEDED: Final = "deadline_exceeded"
RUN_OVERDUE: Final = "workflow_deadline_exceeded"
"""The reason of a step that was cancelled at the deadline of its schedule's run."""
OVERDUE_REASONS: Final = (DEADLINE_EXCEEDED, RUN_OVERDUE)

AttemptRecord: Any = layout(
    __name__,
    "AttemptRecord",
    ("token", "int"),
    ("worker", "str"),
    ("lease_ms", "int"),
    ("claimed_ms", "int"),
    ("started_ms", "int"),
    ("finished_ms", "int"),
    ("outcome", "Outcome"),
    ("error", "AttemptError | None"),
    ("number", "int"),
    ("progress", "bytes"),
    ("reserved", "bool", False),  # feature level 2
    ("output", "bytes", b""),  # feature level 4
)


@mypyc_attr(acyclic=True)
class Attempt:
    """One lease of an execution and its outcome. Times are log time in epoch ms (0: not yet).

    `claimed_ms` is when the worker may start: the time of the grant, or the due time if the
    execution was leased ahead. `number` counts from 1 and continues through releases and replays;
    only the latest attempts are kept. `error` is None unless the worker reported one, which keeps
    most attempts small. `progress` is the latest reported progress in MessagePack (b"": none).
    `reserved` means that the worker may buffer the lease (see `leases`). `output` is UTF-8.
    """

    __slots__ = slots(AttemptRecord)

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

    def stored(self) -> tuple[Any, ...]:
        """Return the fields of an `AttemptRecord`, without trailing defaults."""
        fields: tuple[Any, ...] = (
            self.token,
            self.worker,
            self.lease_ms,
            self.claimed_ms,
            self.started_ms,
            self.finished_ms,
            self.outcome,
            self.error,
            self.number,
            self.progress,
        )
        if len(self.output) > 0:
            return (*fields, self.reserved, self.output)
        return (*fields, True) if self.reserved else fields

    @staticmethod
    def from_record(record: AttemptRecord) -> Attempt:
        """Undo `stored`."""
        attempt = Attempt(record.token, record.worker, record.lease_ms, record.claimed_ms)
        attempt.started_ms = record.started_ms
        attempt.finished_ms = record.finished_ms
        attempt.outcome = record.outcome
        attempt.error = record.error
        attempt.number = record.number
        attempt.progress = record.progress
        attempt.reserved = record.reserved
        attempt.output = record.output
        return attempt

    def rewind(self, now_ms: int) -> None:
        """Set the log times that are later than `now_ms` back to it."""
        self.claimed_ms = min(self.claimed_ms, now_ms)
        self.started_ms = min(self.started_ms, now_ms)
        self.finished_ms = min(self.finished_ms, now_ms)


ExecutionRecord: Any = layout(
    __name__,
    "ExecutionRecord",
    ("job", "int"),
    ("nominal_ms", "int"),
    ("due_ms", "int"),
    ("sequence", "int"),
    ("state", "ExecutionState"),
    ("token", "int"),
    ("attempts_used", "int"),
    ("cancel_requested", "bool"),
    ("finished_ms", "int"),
    ("reason", "str"),
    ("result", "bytes"),
    ("attempts", "list[AttemptRecord] | None"),
    ("table", "TableRecord | None", None),  # feature level 7
)


@mypyc_attr(acyclic=True)
class Execution:
    """One occurrence of a job, identified by (job id, nominal time).

    It is never delivered before `due_ms`, which is the nominal time or the end of a backoff.
    `sequence` increases in log order and breaks ties between equal due times; it is the job id for
    a job's first execution. `attempts_used` counts claims against the retry policy's budget.
    `tries` holds the attempts. A single attempt is stored directly, because a list per execution
    would be one more object for the garbage collector to scan.
    """

    __slots__ = slots(ExecutionRecord, "size", "tries", without=("token", "attempts"))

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
        self.table: ExecutionTable | None = None
        """Its checkpoints, messages and parent; None for most executions."""
        self.size = 0
        """The bytes that it is charged for (see `sizes.execution_bytes`)."""

    def stored(self) -> tuple[Any, ...]:
        """Return the fields of an `ExecutionRecord`, without trailing defaults."""
        fields: tuple[Any, ...] = (
            self.job.id,
            self.nominal_ms,
            self.due_ms,
            self.sequence,
            self.state,
            self.token,
            self.attempts_used,
            self.cancel_requested,
            self.finished_ms,
            self.reason,
            self.result,
            None if self.tries is None else [one.stored() for one in self.attempts],
        )
        table = self.table
        return fields if table is None else (*fields, table.stored_fields())

    @staticmethod
    def from_record(record: ExecutionRecord, job: Job) -> Execution:
        """Undo `stored`. The execution is not added to its job."""
        execution = Execution(job, record.nominal_ms, record.due_ms, record.sequence, record.state)
        execution.attempts_used = record.attempts_used
        execution.cancel_requested = record.cancel_requested
        execution.finished_ms = record.finished_ms
        execution.reason = record.reason
        execution.result = record.result
        if record.attempts:
            attempts = [Attempt.from_record(one) for one in record.attempts]
            execution.tries = attempts[0] if len(attempts) == 1 else tuple(attempts)
        if record.table is not None:
            execution.table = ExecutionTable.from_record(record.table)
        return execution

    def rewind(self, now_ms: int) -> None:
        """Set the log times that are later than `now_ms` back to it.

        The due time is one of them only if a lease has shown that it was reached.
        """
        if self.token and self.state is not ExecutionState.SCHEDULED:
            self.due_ms = min(self.due_ms, now_ms)
        self.finished_ms = min(self.finished_ms, now_ms)
        for attempt in self.attempts:
            attempt.rewind(now_ms)
        if self.table is not None:
            self.table.rewind(now_ms)

    @property
    def suspended(self) -> bool:
        """Whether it is scheduled, and waits for a checkpoint or for the end of a snooze."""
        table = self.table
        return table is not None and table.suspended

    @property
    def is_paused(self) -> bool:
        """Whether it may get no further lease. It may still have one."""
        table = self.table
        return table is not None and table.pause is not None

    @property
    def missed_deadline(self) -> bool:
        """Whether it was cancelled at its job's deadline. It may not have stopped yet."""
        return self.reason == DEADLINE_EXCEEDED

    @property
    def is_idle(self) -> bool:
        """Whether it is leased, but counts against no concurrency limit because it only waits."""
        table = self.table
        return table is not None and table.activity is Activity.IDLE

    @property
    def version(self) -> str:
        """The version of its app that it is pinned to, as `APP@VERSION`; "" for none."""
        table = self.table
        return "" if table is None or table.pin is None else table.pin.version

    @property
    def resumes(self) -> bool:
        """Whether it has not been claimed since it suspended. It may have been woken."""
        if self.table is None or self.tries is None:
            return False
        return self.latest.outcome is Outcome.SUSPENDED

    @property
    def cleans_up(self) -> bool:
        """Whether it is cancelled, and its latest lease was granted for its clean-up."""
        cleanup = None if self.table is None else self.table.cleanup
        return cleanup is not None and self.token > cleanup.token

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


RecurrenceRecord: Any = layout(
    __name__,
    "RecurrenceRecord",
    ("timetable", "Timetable"),
    ("planned_ms", "int"),
    ("passed_ms", "int"),
    ("name", "str"),
    ("made", "int"),
    ("fired", "int"),
    ("coalesced", "int"),
    ("skipped", "int"),
    ("missed", "int"),
    ("ended", "bool"),
    ("paused_ms", "int"),
    ("pause_reason", "str"),
    ("parked", "str"),
    ("skip_to_ms", "int"),
    ("history", "list[OccurrenceOutcome]"),
    ("asked", "dict[int, Origin]"),
    ("begun", "dict[int, Definition]"),
    ("ran_early", "list[tuple[int, int]]", []),  # feature level 2
    ("succeeded_ms", "int", 0),  # feature level 6
    ("failures", "int", 0),
    ("successes", "list[int]", []),  # feature level 18
    ("previous", "dict[int, int]", {}),
)
_recurrence_fields: Any = attrgetter(*RecurrenceRecord.__struct_fields__)
_BEGUN: Final[int] = RecurrenceRecord.__struct_fields__.index("begun")


@dataclass(eq=False)
class Recurrence:
    """The progress of a recurring job's timetable, and the outcomes of its nominal times.

    Each nominal time up to `planned_ms` is counted in exactly one of `fired` (it has or will have
    its own run), `coalesced`, `skipped` and `missed`.

    A timetable with `after_end` alternates between two states. While `planned_ms` is later than
    `passed_ms`, its occurrence is in `live` and the timetable waits for it. When a run ends, both
    become the time of that end, less the jitter, and the planner counts the interval from there.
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
    succeeded_ms: int = 0
    """The log time at which a run last succeeded (0: none has since feature level 6)."""
    failures: int = 0
    """Runs that have died or missed their deadline since then."""
    successes: list[int] = field(default_factory=list)
    """Sorted nominal times of successes that a run may yet follow (see `previous_success`)."""
    previous: dict[int, int] = field(default_factory=dict)
    """The previous success of each run that has begun and may run again, by nominal time."""
    size: int = 0
    """The bytes that the schedule is charged for, with its job; 0 once it has ended."""

    def stored(self) -> tuple[Any, ...]:
        """Return the fields of a `RecurrenceRecord`, without trailing defaults."""
        fields: tuple[Any, ...] = _recurrence_fields(self)
        if self.begun:
            begun = {nominal_ms: one.stored() for nominal_ms, one in self.begun.items()}
            fields = (*fields[:_BEGUN], begun, *fields[_BEGUN + 1 :])
        if self.successes or self.previous:
            return fields
        if self.succeeded_ms or self.failures:
            return fields[:-2]
        return fields[:-4] if self.ran_early else fields[:-5]

    @property
    def moves(self) -> bool:
        """Whether it has not ended and is not paused or parked."""
        return not (self.ended or self.paused_ms or self.parked)

    @property
    def awaits_end(self) -> bool:
        """Whether its next time depends on the end of the planned occurrence."""
        return self.timetable.after_end and self.planned_ms > self.passed_ms


NOT_RECORDED: Final = -1
"""`Job.delay_ms` of a job that was due at once, or was planned before feature level 2."""
AT_INSTANT: Final = -2
"""`Job.delay_ms` of a job that was scheduled for an absolute time."""

HeldKey: Any = layout(
    __name__, "HeldKey", ("within_queue", "bool"), ("fingerprint", "int"), ("nominal_ms", "int")
)
"""An idempotency key that a job holds, or held, until it ends. The job has its other fields."""
JobRecord: Any = layout(
    __name__,
    "JobRecord",
    ("id", "int"),
    ("queue", "str"),
    ("payload", "bytes"),
    ("created_ms", "int"),
    ("retry", "RetryPolicy | None"),  # None for the default policy
    ("priority", "int"),
    ("partition_key", "str"),
    ("timeout_ms", "int"),
    ("idempotency_key", "str"),
    ("state", "JobState"),
    ("version", "int"),
    ("options", "Options | None"),  # None without optional settings
    ("held_key", "HeldKey | None"),
    ("recurrence", "RecurrenceRecord | None"),
    ("execution", "ExecutionRecord | None"),  # of a one-shot job
    ("delay_ms", "int", NOT_RECORDED),  # feature level 2
)


@mypyc_attr(acyclic=True)
class Job:
    """A job definition: what to run, in which queue, when, and how often to try.

    `executions` is keyed by nominal time; a one-shot job stores its single execution directly.
    `recurrence` is None for a one-shot job. `version` increases with each edit. `delay_ms` is the
    delay from which a one-shot job's nominal time was computed; `rewind` needs it. Optional
    settings are in `options`, so a new one adds no attribute here.
    """

    __slots__ = slots(JobRecord, "executions", "size", without=("held_key", "execution"))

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

    def stored(self, held_key: object) -> tuple[Any, ...]:
        """Return the fields of a `JobRecord` with this `HeldKey`, without trailing defaults."""
        executions, recurrence = self.executions, self.recurrence
        fields: tuple[Any, ...] = (
            self.id,
            self.queue,
            self.payload,
            self.created_ms,
            None if self.retry is DEFAULT_POLICY else self.retry,
            self.priority,
            self.partition_key,
            self.timeout_ms,
            self.idempotency_key,
            self.state,
            self.version,
            None if self.options is NO_OPTIONS else self.options.stored(),
            held_key,
            None if recurrence is None else recurrence.stored(),
            None if isinstance(executions, dict) else executions.stored(),
        )
        return fields if self.delay_ms == NOT_RECORDED else (*fields, self.delay_ms)

    @staticmethod
    def from_record(record: JobRecord) -> Job:
        """Undo `stored`, except for the execution and the held key."""
        recurrence = record.recurrence
        job = Job(
            record.id,
            record.queue,
            record.payload,
            record.created_ms,
            record.retry or DEFAULT_POLICY,
            record.priority,
            record.partition_key,
            record.timeout_ms,
            record.idempotency_key,
            {},
            None if recurrence is None else Recurrence(**asdict(recurrence)),
            record.options or NO_OPTIONS,
        )
        job.state = record.state
        job.version = record.version
        job.delay_ms = record.delay_ms
        return job

    def rewind(self, now_ms: int) -> None:
        """Set the log times that are later than `now_ms` back to it, except in the executions."""
        self.created_ms = min(self.created_ms, now_ms)
        recurrence = self.recurrence
        if recurrence is not None:
            recurrence.paused_ms = min(recurrence.paused_ms, now_ms)
            recurrence.skip_to_ms = min(recurrence.skip_to_ms, now_ms)
            recurrence.succeeded_ms = min(recurrence.succeeded_ms, now_ms)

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
        """Whether the job recurs, and the planner takes its next step at `next_advance_ms`."""
        recurrence = self.recurrence
        return recurrence is not None and recurrence.moves and not recurrence.awaits_end


RunDetails = tuple[Origin | None, Definition | None, int | None]
"""What `asked`, `begun` and `previous` of a `Recurrence` hold for one execution."""


def run_details(execution: Execution) -> RunDetails:
    """Return what a recurring job forgets about an execution when that is deleted."""
    recurrence = execution.job.recurrence
    if recurrence is None:
        return None, None, None
    at_ms = execution.nominal_ms
    return recurrence.asked.get(at_ms), recurrence.begun.get(at_ms), recurrence.previous.get(at_ms)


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


def options_of(execution: Execution) -> Options:
    """Return its job's options, with the limits and the batch key that it has started with."""
    options, recurrence = execution.job.options, execution.job.recurrence
    if recurrence is None or not recurrence.begun:
        return options
    kept = recurrence.begun.get(execution.nominal_ms)
    if kept is None or kept.limits is None:
        return options
    batch = None if options.batch is None else replace(options.batch, key=kept.batch_key)
    return replace(options, limits=kept.limits, batch=batch)


def limits_of(execution: Execution) -> Uses:
    """Return the uses of named limits that each lease of an execution needs."""
    job = execution.job
    options = job.options if job.recurrence is None else options_of(execution)
    return () if options is NO_OPTIONS else options.limits


def has_failed(execution: Execution) -> bool:
    """Return whether an execution has died, or has ended because of its deadline."""
    state = execution.state
    return state is _DEAD or (state is _CANCELLED and execution.missed_deadline)


def origin_of(execution: Execution) -> Origin:
    """Return what created an execution."""
    recurrence = execution.job.recurrence
    if recurrence is None:
        return Origin.TIMETABLE
    return recurrence.asked.get(execution.nominal_ms, Origin.TIMETABLE)
