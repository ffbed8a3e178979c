"""The records of the replicated state: jobs, their executions and their timetables' progress.

They refer to each other, so they share a module. `attempts` follows the same rules.

Each record is defined once. Its layout (`ExecutionRecord`, for example) declares the stored
fields; add one only at the end, with a default. `stored` and `from_record` convert to and from the
layout for snapshots and the archive alike, and `rewind` sets the log times back for `repair-time`.
They name each field, because that compiles to direct accesses. A generated test finds omissions.

A node may hold millions of records. When compiled, they store integers inline and have no garbage
collector header (`acyclic`). Only the state machine changes a record.
"""

# Compiled with mypyc.

import enum
from collections.abc import Iterator, Reversible
from typing import Any, Final

from mypy_extensions import mypyc_attr

from timeball.cluster.state.model.attempts import (
    Attempt,
    AttemptRecord,  # noqa: F401 — named by a layout
    Outcome,
)
from timeball.cluster.state.model.backoff import jitter_offset
from timeball.cluster.state.model.durable import ExecutionTable
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.definitions import (
    ALLOW,
    Definition,
    FormerTimetable,
    Options,
    RetryPolicy,
    Timetable,
    zone_of,
)
from timeball.cluster.state.schema.durable import (
    Activity,
    Parked,
    TableRecord,  # noqa: F401 — named by a layout
)
from timeball.cluster.state.schema.layouts import layout, slots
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


# A module constant: reading an enum member from its class takes ten times as long.
_ACTIVE: Final = JobState.ACTIVE
DEADLINE_EXCEEDED: Final = "deadline_exceeded"
RUN_OVERDUE: Final = "workflow_deadline_exceeded"
"""The reason of a step that was cancelled at the deadline of its schedule's run."""
OVERDUE_REASONS: Final = (DEADLINE_EXCEEDED, RUN_OVERDUE)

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
    ("identity", "int", 0),  # feature level 23
)
OF_ITS_JOB: Final = 0
"""The `identity` of every execution but the later runs of an older schedule."""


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
        """All that only some executions need. It is created at its first use.

        None means that the execution has no checkpoint, message, stream, warning or parent. It is
        not suspended, paused, pinned, idle or cleaning up, and keeps no key between its leases.
        That holds for most executions, and for a durable task until it stores something. A table
        does not imply a durable task: pausing any execution creates one.
        """
        self.identity = OF_ITS_JOB
        """The number of the cluster's identity in its key; see `indexes.identities`."""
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
        if self.identity != OF_ITS_JOB:
            return (*fields, None if table is None else table.stored_fields(), self.identity)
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
        execution.identity = record.identity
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
        # A scheduled execution may be due at a time that its user chose, so the caller decides.
        if self.token and self.state is not ExecutionState.SCHEDULED:
            self.due_ms = min(self.due_ms, now_ms)
        self.finished_ms = min(self.finished_ms, now_ms)
        for attempt in self.attempts:
            attempt.rewind(now_ms)
        if self.table is not None:
            self.table.rewind(now_ms)

    @property
    def has_extra_state(self) -> bool:
        """Whether it has a `table`. Code that runs for every job tests that, to save this call."""
        return self.table is not None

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
    def parked(self) -> Parked | None:
        """Why its replay differs from its checkpoints, until a try gets past that."""
        table = self.table
        return None if table is None else table.parked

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
        # Tokens only rise, and `cleanup.token` is the latest from before the cancellation.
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


@mypyc_attr(acyclic=True)
class Runs:
    """Executions of one recurring job by nominal time, in the order in which they were added.

    It works like a dict, in a fifth of the memory: most schedules have only the run that is due and
    the next. These are in `_first` and then `_second`. From the third on, all are in `_many`.
    """

    __slots__ = ("_first", "_many", "_second")

    def __init__(self) -> None:
        self._first: Execution | None = None
        self._second: Execution | None = None
        self._many: dict[int, Execution] | None = None

    def __len__(self) -> int:
        if self._many is not None:
            return len(self._many)
        if self._first is None:
            return 0
        return 1 if self._second is None else 2

    def __bool__(self) -> bool:
        return self._first is not None or bool(self._many)

    def __iter__(self) -> Iterator[int]:
        """Iterate over the nominal times."""
        if self._many is not None:
            return iter(self._many)
        return iter([one.nominal_ms for one in self.values()])

    def __contains__(self, nominal_ms: int) -> bool:
        return self.get(nominal_ms) is not None

    def __getitem__(self, nominal_ms: int) -> Execution:
        found = self.get(nominal_ms)
        if found is None:
            raise KeyError(nominal_ms)
        return found

    def get(self, nominal_ms: int) -> Execution | None:
        first = self._first
        second = self._second
        if first is None:
            return None if self._many is None else self._many.get(nominal_ms)
        if first.nominal_ms == nominal_ms:
            return first
        return second if second is not None and second.nominal_ms == nominal_ms else None

    def values(self) -> Reversible[Execution]:
        """Return the executions. None may be added or removed while they are read."""
        if self._many is not None:
            return self._many.values()
        if self._first is None:
            return ()
        return (self._first,) if self._second is None else (self._first, self._second)

    def add(self, execution: Execution) -> None:
        """Append an execution whose nominal time is not there."""
        first = self._first
        second = self._second
        if self._many is not None:
            self._many[execution.nominal_ms] = execution
        elif first is None:
            self._first = execution
        elif second is None:
            self._second = execution
        else:
            self._many = {one.nominal_ms: one for one in [first, second, execution]}
            self._first = self._second = None

    def insert(self, execution: Execution) -> None:
        """Like `add`, but keep them sorted by time. The cost is linear in the few later ones."""
        later: list[Execution] = []
        while (last := self.last()) is not None and last.nominal_ms > execution.nominal_ms:
            later.append(last)
            if self._many is None:
                self.remove(last)
            else:
                self._many.popitem()  # unlike `del`, it leaves no gap for `last` to pass
        self.add(execution)
        while later:
            self.add(later.pop())

    def last(self) -> Execution | None:
        if self._many is None:
            return self._first if self._second is None else self._second
        return next(reversed(self._many.values()), None)

    def remove(self, execution: Execution) -> None:
        """Remove an execution that is there."""
        many = self._many
        if many is not None:
            del many[execution.nominal_ms]
            if len(many) == 1:
                self._first = many.popitem()[1]
                self._many = None
            return
        if execution is self._first:
            self._first = self._second
        else:
            assert execution is self._second, "the execution must be present"
        self._second = None

    def sort(self) -> None:
        """Sort the executions by nominal time."""
        if self._many is not None:
            in_order = sorted(self._many.items())
            self._many.clear()
            self._many.update(in_order)
        elif (second := self._second) is not None:
            self.remove(second)
            self.insert(second)

    def clear(self) -> None:
        self._first = self._second = self._many = None


NO_EXECUTIONS: Final = Runs()
"""Shared by one-shot jobs before and after they have an execution. Never modified."""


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


EndedRun: Any = layout(
    __name__,
    "EndedRun",
    ("nominal_ms", "int"),
    ("state", "ExecutionState"),
    ("has_succeeded", "bool"),  # this run, or an earlier backfilled one of its time
)
BackfillsRecord: Any = layout(
    __name__,
    "BackfillsRecord",
    ("at_once", "int"),
    ("latest_ms", "int"),
    ("delayed_ms", "int"),
    ("ended", "dict[int, EndedRun]"),
    ("has_turn", "bool"),
)


@mypyc_attr(acyclic=True)
class Backfills:
    """What a schedule needs once it has had a backfill; see `model.backfills`.

    Each run in `Recurrence.live` is in exactly one of `others`, `begun` and `waiting`. These are
    derived, so that no rule has to read all the runs of a long backfill.
    """

    __slots__ = slots(BackfillsRecord, "begun", "others", "repeats", "waiting")

    def __init__(self) -> None:
        self.at_once = 0
        """How many backfilled runs may be active in a line of their own; 0 for no such line."""
        self.latest_ms = 0
        """A backfilled time that is the schedule's latest; 0 once a later run has come due."""
        self.delayed_ms = 0
        """The nominal time of the latest run that a backfill has delayed; see `apply.overlap`."""
        self.ended: dict[int, EndedRun] = {}
        """For each backfilled time, the run that has ended last. The oldest entry is the first."""
        self.has_turn = False
        """Whether the first of `waiting` goes before the due runs; see `apply.overlap`."""
        self.others: dict[int, Execution] = {}
        """The scheduled and triggered runs, by nominal time."""
        self.begun: dict[int, Execution] = {}
        """The backfilled runs that have had a lease, by nominal time."""
        self.waiting: list[Execution] = []
        """The other backfilled runs, in the order of their turns."""
        self.repeats: dict[int, list[Execution]] = {}
        """The unfinished repeats of each time. Only a replay gives a time several."""

    def stored(self) -> BackfillsRecord | None:
        """Return None while the stored fields have their defaults, as they do below level 24."""
        if self.at_once or self.latest_ms or self.delayed_ms or self.ended or self.has_turn:
            return BackfillsRecord(
                self.at_once, self.latest_ms, self.delayed_ms, self.ended, self.has_turn
            )
        return None

    @staticmethod
    def from_record(record: BackfillsRecord) -> Backfills:
        backfills = Backfills()
        backfills.at_once = record.at_once
        backfills.latest_ms = record.latest_ms
        backfills.delayed_ms = record.delayed_ms
        backfills.ended = record.ended
        backfills.has_turn = record.has_turn
        return backfills


@mypyc_attr(acyclic=True)
class LongLine:
    """A schedule's unfinished runs that are not backfilled; see `model.long_lines`."""

    __slots__ = ("begun", "waiting")

    def __init__(self) -> None:
        self.begun: dict[int, Execution] = {}
        """Those that have had a lease or hold their key, by nominal time."""
        self.waiting: list[Execution] = []
        """The others, in the order of their turns."""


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
    ("begun", "dict[int, Definition | None]"),  # None repeats the one before (feature level 22)
    ("ran_early", "list[tuple[int, int]]", []),  # feature level 2
    ("succeeded_ms", "int", 0),  # feature level 6
    ("failures", "int", 0),
    ("successes", "list[int]", []),  # feature level 18
    ("previous", "dict[int, int]", {}),
    ("deleted", "bool", False),
    ("caught_up_ms", "int", 0),  # feature level 19
    ("resume_ms", "int", 0),
    ("skips", "int", 0),
    ("skipping_ms", "int", 0),
    ("immediate_ms", "int", 0),
    ("resumed_ms", "int", 0),
    ("stopped", "str", ""),  # feature level 23
    ("triggered_ms", "int", 0),
    ("known_ms", "int", 0),
    ("former", "list[FormerTimetable]", []),
    ("failed_ms", "int", 0),  # feature level 24
    ("backfills", "BackfillsRecord | None", None),
    ("stops", "list[tuple[int, int]]", []),
    ("moved_from", "int", 0),
)
NO_IMMEDIATE_RUN: Final = -1
RunDetails = tuple[Origin | None, Definition | None, int | None]
"""What `asked`, `begun` and `previous` of a `Recurrence` hold for one execution."""

_EMPTY_LIST: Final[list[Any]] = []
_EMPTY_DICT: Final[dict[int, Any]] = {}
NO_ROUNDS: Final[list[Job]] = []
"""Never modified."""


def _stored_definitions(begun: dict[int, Definition]) -> dict[int, Any]:
    """Write a definition once for consecutive runs. A frequent schedule has thousands."""
    stored: dict[int, Any] = {}
    previous: Definition | None = None
    for nominal_ms, definition in begun.items():
        # A definition has a task only from feature level 22. Older releases cannot load a repeat.
        is_repeat = definition.task is not None and definition == previous
        stored[nominal_ms] = None if is_repeat else definition.stored()
        previous = definition
    return stored


def _loaded_definitions(stored: dict[int, Definition | None]) -> dict[int, Definition]:
    begun: dict[int, Definition] = {}
    previous: Definition | None = None
    for nominal_ms, definition in stored.items():
        previous = definition or previous
        if previous is None:
            raise ValueError(f"the run at {nominal_ms} repeats a definition that is missing")
        begun[nominal_ms] = previous
    return begun


@mypyc_attr(acyclic=True)
class Recurrence:
    """The progress of a recurring job's timetable, and the outcomes of its nominal times.

    Each nominal time up to `planned_ms` is counted in exactly one of `fired` (it has or will have
    its own run), `coalesced`, `skipped` and `missed`.

    A timetable with `after_end` alternates between two states. While `planned_ms` is later than
    `passed_ms`, its occurrence is in `live` and the timetable waits for it. When a run ends, both
    become the time of that end, less the jitter, and the planner counts the interval from there.

    An empty list or dict may be shared with other schedules, so replace it instead of adding to it.
    """

    __slots__ = slots(
        RecurrenceRecord,
        "after_end",
        "allows_overlap",
        "has_zone",
        "live",
        "long_line",
        "offset_ms",
        "rounds",
        "size",
    )

    def __init__(
        self, timetable: Timetable, planned_ms: int, made: int = 0, job_id: int = 0
    ) -> None:
        """Create the state of a timetable that has `made` occurrences, each with its own run."""
        self.timetable = timetable
        """Change it with `follow`."""
        self.planned_ms = planned_ms
        """The latest nominal time reached, with or without an execution."""
        self.passed_ms = 0
        """The previous nominal time, which has become due. An edit never goes back before it."""
        self.name = ""
        """The name used by `PutJob`; "" for none."""
        self.made = made
        """Occurrences created by the timetable, limited by `max_runs`."""
        self.fired = made
        self.coalesced = 0
        self.skipped = 0
        self.missed = 0
        self.paused_ms = 0
        """The log time at which it was paused (0: not paused)."""
        self.pause_reason = ""
        self.parked = ""
        """Why it is parked; "" if it is not."""
        self.stopped = ""
        """Why it has stopped, if no code declares it; see `apply.schedule_stops`."""
        self.skip_to_ms = 0
        """Nominal times up to this one fell within a pause that has ended."""
        self.resume_ms = 0
        """When its pause ends by itself (0: never)."""
        self.resumed_ms = 0
        """When its latest pause ended by itself, if it did. A time repair may undo that."""
        self.skips = 0
        """How many of its next times get no run. Each time that passes uses one up."""
        self.skipping_ms = 0
        """The planned time, if it is the first to skip. It has no execution and no outcome yet."""
        self.caught_up_ms = 0
        """The nominal time of the latest catch-up run; see `apply.overlap`."""
        self.triggered_ms = 0
        """The nominal time of the latest triggered run, or repeat."""
        self.live = Runs()
        """Executions that have not ended; derived from the records."""
        self.long_line: LongLine | None = None
        self.rounds = NO_ROUNDS
        """The jobs of its name that have runs to finish or to come; see `indexes.rounds`."""
        self.history: list[OccurrenceOutcome] = _EMPTY_LIST
        """Outcomes of the latest nominal times without an execution; see `schedule_history`."""
        self.former: list[FormerTimetable] = _EMPTY_LIST
        """The timetables that the latest edits have replaced, oldest first."""
        self.known_ms = 0
        """Those two lists lack nothing after this time (0: not set yet); see `known_since`."""
        self.stops: list[tuple[int, int]] = _EMPTY_LIST
        """The latest ranges of nominal times in which it was `stopped`; see `record_stop`."""
        self.moved_from = 0
        """The job that has its earlier times, if it has moved; see `apply.schedule_moves`."""
        self.asked: dict[int, Origin] = _EMPTY_DICT
        """Kept executions that a trigger or backfill created, by nominal time."""
        self.begun: dict[int, Definition] = _EMPTY_DICT
        """The definitions of kept executions that started or ended before an edit, by time."""
        # The timetable reaches these times again after a repair, and must not run them twice.
        self.ran_early: list[tuple[int, int]] = _EMPTY_LIST
        """Sorted ranges of future times that ran while log time was ahead (see `rewind`)."""
        self.succeeded_ms = 0
        """The log time at which a run last succeeded (0: none has since feature level 6)."""
        self.failures = 0
        """Runs that have died or missed their deadline since then."""
        self.failed_ms = 0
        """The latest scheduled time among those. The success of an earlier time clears nothing."""
        self.backfills: Backfills | None = None
        self.successes: list[int] = _EMPTY_LIST
        """Sorted nominal times of successes that a run may yet follow (see `previous_success`)."""
        self.previous: dict[int, int] = _EMPTY_DICT
        """The previous success of each run that has begun and may run again, by nominal time."""
        self.size = 0
        """The bytes that the schedule is charged for, with its job; 0 once it has ended."""
        self.offset_ms = 0
        """How long after its nominal time each occurrence is due; see `jitter_offset`."""
        self.ended = False
        """No further occurrence will be created."""
        self.deleted = False
        """One of its runs has deleted it. The job is not cancelled, so that this run can finish."""
        self.immediate_ms = 0
        """The nominal time of its immediate run, or `NO_IMMEDIATE_RUN`; 0 if not recorded."""
        self.after_end = False
        self.allows_overlap = False
        self.has_zone = False
        self.follow(timetable, job_id)

    def follow(self, timetable: Timetable, job_id: int) -> None:
        """Set the timetable, and copy from it what each run reads several times."""
        self.timetable = timetable
        self.offset_ms = jitter_offset(job_id, timetable.jitter_ms)
        self.after_end = timetable.after_end
        self.allows_overlap = timetable.overlap == ALLOW
        self.has_zone = any(zone_of(rule) not in ("", "UTC") for rule in timetable.rules)

    def set_origin(self, nominal_ms: int, origin: Origin) -> None:
        """Add to `asked`."""
        # Here and below, `or {}` replaces the empty dict that all schedules share.
        self.asked = self.asked or {}
        self.asked[nominal_ms] = origin

    def keep_definition(self, nominal_ms: int, definition: Definition) -> None:
        """Add to `begun`, unless the run has its definition already."""
        if nominal_ms not in self.begun:
            self.set_definition(nominal_ms, definition)

    def set_definition(self, nominal_ms: int, definition: Definition) -> None:
        """Add to `begun`, or replace the run's definition there."""
        self.begun = self.begun or {}
        self.begun[nominal_ms] = definition

    def set_previous(self, nominal_ms: int, previous_ms: int) -> None:
        """Add to `previous`."""
        self.previous = self.previous or {}
        self.previous[nominal_ms] = previous_ms

    def forget_definition(self, nominal_ms: int) -> None:
        """Remove a run from `begun`."""
        if self.begun:
            self.begun.pop(nominal_ms, None)
            self.begun = self.begun or _EMPTY_DICT

    def forget_previous(self, nominal_ms: int) -> None:
        """Remove a run from `previous`, because it will not run again."""
        if self.previous:
            self.previous.pop(nominal_ms, None)
            self.previous = self.previous or _EMPTY_DICT

    def stored(self) -> tuple[Any, ...]:
        """Return the fields of a `RecurrenceRecord`, without trailing defaults."""
        begun = _stored_definitions(self.begun)
        return self._stored(self.asked, begun, self.successes, self.previous, has_past=True)

    def stored_without_definitions(self) -> tuple[Any, ...]:
        """Like `stored`, without the arguments of its runs."""
        # This is the archive's row of a schedule. A run's arguments must be only in its own row,
        # where an erase finds them.
        return self._stored(self.asked, _EMPTY_DICT, self.successes, self.previous, has_past=True)

    def stored_for_run(self, nominal_ms: int, details: RunDetails) -> tuple[Any, ...]:
        """Like `stored`, without what concerns the other runs."""
        # This is for a run's row in the archive. The caller passes `details` because the entry may
        # have deleted the run, and the job has then forgotten them.
        origin, definition, previous_ms = details
        return self._stored(
            _EMPTY_DICT if origin is None else {nominal_ms: origin},
            _EMPTY_DICT if definition is None else {nominal_ms: definition},
            _EMPTY_LIST,
            _EMPTY_DICT if previous_ms is None else {nominal_ms: previous_ms},
            has_past=False,
        )

    def _stored(
        self,
        asked: dict[int, Origin],
        begun: dict[int, Any],
        successes: list[int],
        previous: dict[int, int],
        has_past: bool,
    ) -> tuple[Any, ...]:
        backfills = self.backfills.stored() if has_past and self.backfills is not None else None
        has_breaks = has_past and bool(self.stops or self.moved_from)
        has_level_24 = has_breaks or (has_past and (self.failed_ms > 0 or backfills is not None))
        has_newest = has_level_24 or (has_past and bool(self.known_ms or self.former))
        fields: tuple[Any, ...] = (
            self.timetable,
            self.planned_ms,
            self.passed_ms,
            self.name,
            self.made,
            self.fired,
            self.coalesced,
            self.skipped,
            self.missed,
            self.ended,
            self.paused_ms,
            self.pause_reason,
            self.parked,
            self.skip_to_ms,
            self.history if has_past else _EMPTY_LIST,
            asked,
            begun,
            self.ran_early,
            self.succeeded_ms,
            self.failures,
            successes,
            previous,
        )
        if (
            self.caught_up_ms
            or self.resume_ms
            or self.skips
            or self.skipping_ms
            or self.immediate_ms
            or self.resumed_ms
            or self.stopped
            or self.triggered_ms
            or has_newest
        ):
            newer = (self.caught_up_ms, self.resume_ms, self.skips, self.skipping_ms)
            fields = (*fields, self.deleted, *newer, self.immediate_ms, self.resumed_ms)
            if has_newest:
                fields = (*fields, self.stopped, self.triggered_ms, self.known_ms, self.former)
                if has_breaks:
                    return (*fields, self.failed_ms, backfills, self.stops, self.moved_from)
                return (*fields, self.failed_ms, backfills) if has_level_24 else fields
            is_newest = self.stopped or self.triggered_ms
            return (*fields, self.stopped, self.triggered_ms) if is_newest else fields
        if self.deleted:
            return (*fields, True)
        if successes or previous:
            return fields
        if self.succeeded_ms or self.failures:
            return fields[:-2]
        return fields[:-4] if self.ran_early else fields[:-5]

    @staticmethod
    def from_record(record: RecurrenceRecord, job_id: int) -> Recurrence:
        recurrence = Recurrence(record.timetable, record.planned_ms, record.made, job_id)
        recurrence.passed_ms = record.passed_ms
        recurrence.name = record.name
        recurrence.fired = record.fired
        recurrence.coalesced = record.coalesced
        recurrence.skipped = record.skipped
        recurrence.missed = record.missed
        recurrence.ended = record.ended
        recurrence.paused_ms = record.paused_ms
        recurrence.pause_reason = record.pause_reason
        recurrence.parked = record.parked
        recurrence.stopped = record.stopped
        recurrence.triggered_ms = record.triggered_ms
        recurrence.skip_to_ms = record.skip_to_ms
        recurrence.history = record.history or _EMPTY_LIST
        recurrence.former = record.former or _EMPTY_LIST
        recurrence.known_ms = record.known_ms
        recurrence.stops = record.stops or _EMPTY_LIST
        recurrence.moved_from = record.moved_from
        recurrence.asked = record.asked or _EMPTY_DICT
        recurrence.begun = _loaded_definitions(record.begun) if record.begun else _EMPTY_DICT
        recurrence.ran_early = record.ran_early or _EMPTY_LIST
        recurrence.succeeded_ms = record.succeeded_ms
        recurrence.failures = record.failures
        recurrence.failed_ms = record.failed_ms
        if record.backfills is not None:
            recurrence.backfills = Backfills.from_record(record.backfills)
        recurrence.successes = record.successes or _EMPTY_LIST
        recurrence.previous = record.previous or _EMPTY_DICT
        recurrence.deleted = record.deleted
        recurrence.caught_up_ms = record.caught_up_ms
        recurrence.resume_ms = record.resume_ms
        recurrence.resumed_ms = record.resumed_ms
        recurrence.skips = record.skips
        recurrence.skipping_ms = record.skipping_ms
        recurrence.immediate_ms = record.immediate_ms
        return recurrence

    @property
    def moves(self) -> bool:
        """Whether it has not ended and is not paused, parked or stopped."""
        return not (self.ended or self.paused_ms or self.parked or self.stopped)

    @property
    def awaits_end(self) -> bool:
        """Whether its next time depends on the end of the planned occurrence."""
        # A time that is to be skipped has no run, so no end would ever come.
        return self.after_end and self.planned_ms > self.passed_ms and not self.skipping_ms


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
    ("tenant", "str", ""),  # feature level 23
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
        executions: Runs,
        recurrence: Recurrence | None = None,
        options: Options = NO_OPTIONS,
        tenant: str = "",
    ) -> None:
        """Create an active job at version 1."""
        self.id = id
        self.queue = queue
        self.payload = payload
        self.created_ms = created_ms
        self.retry = retry
        self.partition_key = partition_key
        # It is no option, so that the jobs of all tenants share one `Options`.
        self.tenant = tenant
        self.timeout_ms = timeout_ms
        self.idempotency_key = idempotency_key
        # A job and its execution refer to each other, and the garbage collector sees neither.
        # Whatever deletes a job must therefore break that cycle.
        self.executions: Runs | Execution = executions
        self.recurrence = recurrence
        self.state = _ACTIVE
        self.version = 1
        self.delay_ms = NOT_RECORDED
        self.priority = priority
        self.options = options
        self.size = 0
        """See `sizes.job_bytes`."""

    # The caller supplies `held_key`, because the index of keys has it and the job does not.
    def stored(self, held_key: object, schedule: object = None) -> tuple[Any, ...]:
        """Return the fields of a `JobRecord` with this `HeldKey`, without trailing defaults.

        `schedule` replaces the fields of its `RecurrenceRecord`.
        """
        executions = self.executions
        recurrence = self.recurrence
        if recurrence is not None and schedule is None:
            schedule = recurrence.stored()
        fields: tuple[Any, ...] = (
            self.id,
            self.queue,
            self.payload,
            self.created_ms,
            # An identity test suffices, because a policy that equals the default is interned as it.
            None if self.retry is DEFAULT_POLICY else self.retry,
            self.priority,
            self.partition_key,
            self.timeout_ms,
            self.idempotency_key,
            self.state,
            self.version,
            None if self.options is NO_OPTIONS else self.options.stored(),
            held_key,
            schedule,
            None if isinstance(executions, Runs) else executions.stored(),
        )
        if self.tenant:
            return (*fields, self.delay_ms, self.tenant)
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
            NO_EXECUTIONS if recurrence is None else Runs(),
            None if recurrence is None else Recurrence.from_record(recurrence, record.id),
            record.options or NO_OPTIONS,
            record.tenant,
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
            recurrence.caught_up_ms = min(recurrence.caught_up_ms, now_ms)
            recurrence.triggered_ms = min(recurrence.triggered_ms, now_ms)
            recurrence.immediate_ms = min(recurrence.immediate_ms, now_ms)
            recurrence.succeeded_ms = min(recurrence.succeeded_ms, now_ms)
            recurrence.failed_ms = min(recurrence.failed_ms, now_ms)
            if recurrence.stops:
                recurrence.stops = [(min(x, now_ms), min(y, now_ms)) for x, y in recurrence.stops]
            if (backfills := recurrence.backfills) is not None:
                backfills.latest_ms = min(backfills.latest_ms, now_ms)
                backfills.delayed_ms = min(backfills.delayed_ms, now_ms)

    @property
    def partition(self) -> str:
        """The key under which it takes turns in its queue; "" for none."""
        return self.partition_key or self.tenant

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
        """When the planned occurrence is due and the timetable advances, or its pause ends."""
        recurrence = self.recurrence
        assert recurrence is not None
        due_ms = min(recurrence.planned_ms + recurrence.offset_ms, MAX_TIME_MS)
        # Only a paused schedule has `resume_ms`, and its next step is the end of that pause.
        return recurrence.resume_ms or due_ms

    @property
    def is_deleted(self) -> bool:
        """Whether it is cancelled, or only lets the run finish that has deleted it."""
        recurrence = self.recurrence
        return self.state is JobState.CANCELLED or (recurrence is not None and recurrence.deleted)

    @property
    def timetable_ended(self) -> bool:
        """Whether no further occurrence will be created; always true for a one-shot job."""
        recurrence = self.recurrence
        return recurrence is None or recurrence.ended

    @property
    def timetable_advances(self) -> bool:
        """Whether the job recurs, and the planner takes its next step at `next_advance_ms`."""
        recurrence = self.recurrence
        if recurrence is None:
            return False
        if recurrence.moves:
            return not recurrence.awaits_end
        return recurrence.resume_ms > 0 and not recurrence.ended
