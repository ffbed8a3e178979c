"""The events that one log entry produces, in order. The event stream is built from them.

Every node that applies an entry produces the same events in the same order, also after a restart.
Each execution produces several and most are never read, so they are cheap to record and to keep.
"""

# Compiled with mypyc.

import enum
from collections.abc import Iterator
from typing import Final

import msgspec
from librt.strings import BytesWriter, read_i32_le, read_i64_le, write_i32_le, write_i64_le
from mypy_extensions import i32

from timeball.cluster.state.model.attempts import Attempt
from timeball.cluster.state.model.records import (
    DEADLINE_EXCEEDED,
    Execution,
    ExecutionState,
    Job,
    OutcomeKind,
)
from timeball.cluster.state.model.transitions import TransitionEvent
from timeball.cluster.state.schema.defaults import NO_OPTIONS


class EventKind(enum.IntEnum):
    """The type of an event."""

    CREATED = 0
    LEASED = 1
    STARTED = 2
    SUCCEEDED = 3
    FAILED = 4
    EXPIRED = 5
    RELEASED = 6
    CANCEL_REQUESTED = 7
    CANCELLED = 8
    SKIPPED = 9
    WITHDRAWN = 10
    REPLAYED = 11
    PURGED = 12
    JOB_CREATED = 13
    JOB_UPDATED = 14
    JOB_PAUSED = 15
    JOB_RESUMED = 16
    JOB_PARKED = 17
    JOB_COALESCED = 18
    """Nominal times of a timetable were merged into another time's execution."""
    JOB_SKIPPED = 19
    """Nominal times were skipped by a pause or an exclusion."""
    JOB_MISSED = 20
    """Nominal times were in the past and were not caught up."""
    JOB_CANCELLED = 21
    JOB_COMPLETED = 22
    JOB_REOPENED = 23
    """A dead execution of a completed job was replayed."""
    ADMIN_ACTION = 24
    WORKFLOW_CREATED = 25
    WORKFLOW_SUCCEEDED = 26
    WORKFLOW_FAILED = 27
    WORKFLOW_CANCELLED = 28
    WORKFLOW_CANCEL_REQUESTED = 29
    WORKFLOW_RETRIED = 30
    WORKFLOW_STEP_RELEASED = 31
    WORKFLOW_STEP_ENDED = 32
    WORKFLOW_STEPS_ADDED = 33


RawEvent = tuple[int, int, str, int, int, int, int, int, str, str]
"""An event as a tuple. The first field is an `EventKind`. For an execution the rest is

    state, queue, job id, nominal time, token, latest attempt's number, due time, who, why

where state is the new state (an `ExecutionState` or `RETRY`), and who is the worker of a lease or
the error type of a failure. For a job the rest is

    0, queue, job id, last nominal time, 0, version or count, first nominal time, name, why

where nominal times and a count are set for `JOB_COALESCED`, `JOB_SKIPPED` and `JOB_MISSED`. An
`ADMIN_ACTION` has a count of items, the API key's name as the name, and "ACTION TARGET" as why.
That of a bulk action has its id as the job id. For a workflow or one of its steps the rest is

    step's state, queue, step's job id, nominal time, workflow id, number of steps, 0, name, why
"""

Transitions = dict[tuple[str, int, int], list[int]]
"""Summarizes an entry for metrics. Maps a queue, an `EventKind` and the resulting `ExecutionState`
to the duration in ms of each such execution's latest attempt (0 if it had none)."""
TaskTransitions = dict[tuple[str, str, int, int], list[int]]
"""The same for the jobs that have a task, with its name after the queue."""

_WIDTH: Final = 54
"""Bytes per event: kind and state, five integers, and three indexes into the string table."""
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(
    tuple[bytes, list[str], dict[int, int], dict[int, tuple[str, ...]]]
).decode


class EventBatch:
    """The events of one entry, in a compact binary form.

    There are about thirty integers per execution on every node, so they are written straight into
    bytes and never become objects. Each string is stored once and referenced by index.
    """

    def __init__(self) -> None:
        self._written = BytesWriter()
        self._read = b""
        """A copy of the written bytes, as of the last read."""
        self._texts = [""]
        self._places = {"": 0}
        self._tasks: dict[int, int] = {}
        """For each job that has a task, the index of its name in the string table."""
        # The event stream shows an event only to a key that may use these queues too. The job may
        # be gone by the time that the event is read.
        self._step_queues: dict[int, tuple[str, ...]] = {}
        """For each recurring job that has steps, their queues. For a bulk move, its target."""
        self._queue = ""
        self._queue_place: i32 = 0
        self._who = ""
        self._who_place: i32 = 0
        self.cancelled_leases: list[tuple[str, str, int]] = []
        """The worker, queue and token of each. Not part of the packed form."""
        self.replied: list[tuple[int, int, str]] = []
        """The job, nominal time and id of each request that has got its outcome ("": any)."""
        self.ended_waits: list[int] = []
        """The token of each execution whose wait may have ended. Not part of the packed form."""
        self.streamed: list[tuple[int, int]] = []
        """The job and nominal time of each change to streams. Not part of the packed form."""
        self.task_transitions: TaskTransitions = {}
        self.transitions: Transitions = {}
        """Not part of the packed form."""
        self._last_key: tuple[str, int, int] = ("", 0, 0)
        self._last_durations: list[int] | None = None

    @classmethod
    def unpack(cls, packed: bytes) -> EventBatch:
        happenings = cls()
        written, happenings._texts, happenings._tasks, happenings._step_queues = _decode(packed)
        happenings._written.write(written)
        return happenings

    def pack(self) -> bytes:
        """Serialise the batch, at about 60 bytes per event."""
        return _encode((self._written.getvalue(), self._texts, self._tasks, self._step_queues))

    def add(
        self,
        what: int,
        state: int,
        queue: str,
        job_id: int,
        nominal_ms: int,
        token: int,
        number: int,
        due_ms: int,
        who: str,
        why: str,
    ) -> None:
        """Append an event; see `RawEvent` for the fields."""
        written = self._written
        written.append(what)
        written.append(state)
        write_i64_le(written, job_id)
        write_i64_le(written, nominal_ms)
        write_i64_le(written, token)
        write_i64_le(written, number)
        write_i64_le(written, due_ms)
        # Consecutive events usually have the same string object, which then needs no lookup.
        if queue is not self._queue:
            self._queue_place = self._place_of(queue)
            self._queue = queue
        write_i32_le(written, self._queue_place)
        if who is not self._who:
            self._who_place = self._place_of(who) if who else 0
            self._who = who
        write_i32_le(written, self._who_place)
        write_i32_le(written, self._place_of(why) if why else 0)

    def note_task(self, job: Job) -> None:
        """Record the task, or the queues of the steps, of a job with an event in this batch."""
        task = job.options.task
        if task:
            self._tasks[job.id] = self._place_of(task)
        elif job.recurrence is not None and job.options.workflow is not None:
            self._step_queues[job.id] = job.options.workflow.queues

    def note_target(self, action_id: int, queue: str) -> None:
        """Record that the event of a bulk action names a second queue."""
        self._step_queues[action_id] = (queue,)

    def step_queues_of(self, job_id: int) -> tuple[str, ...]:
        """Return the queues of the steps of a job that has an event in this batch."""
        return self._step_queues.get(job_id, ())

    def task_of(self, job_id: int) -> str:
        """Return the task of a job that has an event in this batch; "" if it has none."""
        return self._texts[self._tasks.get(job_id, 0)]

    def _place_of(self, text: str) -> i32:
        place = self._places.get(text)
        if place is None:
            place = self._places[text] = len(self._texts)
            self._texts.append(text)
        return place

    def moved(self, execution: Execution, event: TransitionEvent, why: str) -> None:
        """Record a transition that ends an attempt, the execution, or both."""
        if event is _SUCCEED:  # the common case avoids hashing an enum
            kind = _SUCCEEDED
            error = ""
        else:
            kind = _BY_EVENT[event]
            error = error_type_of(execution) if event is TransitionEvent.FAIL else ""
            if event is TransitionEvent.SUSPEND and why != DEADLINE_EXCEEDED:
                why = SUSPENDED
        self.of_execution(execution, kind, error, why)
        duration_ms = 0
        if execution.tries is not None:
            attempt = execution.latest
            duration_ms = max(0, attempt.finished_ms - (attempt.started_ms or attempt.claimed_ms))
        job = execution.job
        state: int = execution.state
        # Metrics count a missed deadline apart from a cancellation that someone has asked for.
        if execution.finished_ms and event is not _SUCCEED and execution.missed_deadline:
            state = OVERDUE
        self._durations_of(job.queue, kind, state).append(duration_ms)
        if job.options is not NO_OPTIONS and (task := job.options.task):
            key = (job.queue, task, int(kind), int(state))
            self.task_transitions.setdefault(key, []).append(duration_ms)

    def _durations_of(self, queue: str, kind: int, state: int) -> list[int]:
        """Return a list of `transitions`. It is usually the previous one, which needs no lookup."""
        last_queue, last_kind, last_state = self._last_key
        if self._last_durations is None or not (
            queue == last_queue and kind == last_kind and state == last_state
        ):
            self._last_key = (queue, kind, state)
            self._last_durations = self.transitions.setdefault(self._last_key, [])
        return self._last_durations

    def of_execution(
        self, execution: Execution, what: EventKind, who: str = "", why: str = ""
    ) -> None:
        """Record an event of an execution. Call it after the change."""
        job = execution.job
        tries = execution.tries
        retried = execution.state is _SCHEDULED and execution.attempts_used
        # A suspension is no failure, even if an earlier attempt was. `wire.ids` has the same rule.
        state: int = RETRY if retried and not execution.resumes else execution.state
        number = token = 0
        if tries is not None:
            latest = tries if isinstance(tries, Attempt) else tries[-1]
            number = latest.number
            token = latest.token
        nominal_ms = execution.nominal_ms
        due_ms = execution.due_ms
        self.add(what, state, job.queue, job.id, nominal_ms, token, number, due_ms, who, why)
        if job.options is not NO_OPTIONS:
            self.note_task(job)

    def of_cancel_request(self, execution: Execution, why: str) -> None:
        """Record that an execution is asked to stop."""
        self.of_execution(execution, EventKind.CANCEL_REQUESTED, why=why)
        self.notify_worker(execution)

    def notify_worker(self, execution: Execution) -> None:
        """Have the worker that holds an execution, if any, send a heartbeat at once."""
        # A workflow, and no worker, holds the lease of a job that has steps.
        if execution.state is not _SCHEDULED and execution.job.options.workflow is None:
            lease = (execution.latest.worker, execution.job.queue, execution.token)
            self.cancelled_leases.append(lease)

    def of_job(self, job: Job, what: EventKind, why: str = "") -> None:
        """Record an event of a job. Call it after the change."""
        self.add(what, 0, job.queue, job.id, 0, 0, job.version, 0, _name_of(job), why)
        self.note_task(job)

    def of_outcome(
        self, job: Job, kind: OutcomeKind, count: int, first_ms: int, last_ms: int, why: str
    ) -> None:
        """Record that `count` nominal times of a job get no execution."""
        what = _BY_OUTCOME[kind]
        name = _name_of(job)
        self.add(what, 0, job.queue, job.id, last_ms, 0, count, first_ms, name, why)
        self.note_task(job)

    def __len__(self) -> int:
        return len(self._written) // _WIDTH

    def __getitem__(self, place: int) -> RawEvent:
        if not 0 <= place < len(self):
            raise IndexError(place)
        # `getvalue` copies all bytes, so it is called only after further events were written.
        if len(self._read) < len(self._written):
            self._read = self._written.getvalue()
        read = self._read
        texts = self._texts
        at = place * _WIDTH
        return (
            read[at],
            read[at + 1],
            texts[read_i32_le(read, at + 42)],
            read_i64_le(read, at + 2),
            read_i64_le(read, at + 10),
            read_i64_le(read, at + 18),
            read_i64_le(read, at + 26),
            read_i64_le(read, at + 34),
            texts[read_i32_le(read, at + 46)],
            texts[read_i32_le(read, at + 50)],
        )

    def __iter__(self) -> Iterator[RawEvent]:
        return map(self.__getitem__, range(len(self)))


NO_EVENTS: Final = EventBatch()
"""The batch of an entry that was not applied."""

SUSPENDED: Final = "suspended"
"""The reason of a `RELEASED` event for a suspension. Released clients know no other type."""

RETRY: Final = len(ExecutionState)
"""The state shown for an execution that is scheduled again after a counted attempt."""
OVERDUE: Final = RETRY + 1
"""In `Transitions`, the state of an execution that was cancelled at its deadline."""

# Module constants: reading an enum member from its class takes ten times as long.
_SCHEDULED: Final = ExecutionState.SCHEDULED
_SUCCEED: Final = TransitionEvent.SUCCEED
_SUCCEEDED: Final = EventKind.SUCCEEDED
_BY_EVENT: Final = {
    TransitionEvent.SUCCEED: EventKind.SUCCEEDED,
    TransitionEvent.FAIL: EventKind.FAILED,
    TransitionEvent.RELEASE: EventKind.RELEASED,
    TransitionEvent.SUSPEND: EventKind.RELEASED,
    TransitionEvent.EXPIRE: EventKind.EXPIRED,
    TransitionEvent.CANCEL: EventKind.CANCELLED,
    TransitionEvent.REPLAY: EventKind.REPLAYED,
    TransitionEvent.SKIP: EventKind.SKIPPED,
    TransitionEvent.WITHDRAW: EventKind.WITHDRAWN,
}
_BY_OUTCOME: Final = {
    OutcomeKind.COALESCED: EventKind.JOB_COALESCED,
    OutcomeKind.SKIPPED: EventKind.JOB_SKIPPED,
    OutcomeKind.MISSED: EventKind.JOB_MISSED,
}


def _name_of(job: Job) -> str:
    return "" if job.recurrence is None else job.recurrence.name


def error_type_of(execution: Execution) -> str:
    """Return the latest attempt's error type; "" if none was reported."""
    error = None if execution.tries is None else execution.latest.error
    return "" if error is None else error.error_type
