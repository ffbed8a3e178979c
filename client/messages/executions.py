"""Views of executions and their attempts, search results, and statistics over time."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta

from timeball.client.messages.base import (
    MAX_BATCH,
    ActiveStateName,
    Answer,
    EndedStateName,
    ExecutionStateName,
    Request,
)
from timeball.client.messages.jobs import Paused
from timeball.client.messages.named_limits import LimitUses, LimitWait
from timeball.client.messages.options import Reaction
from timeball.client.messages.parking import Parked

UnfinishedFilterState = Literal["unfinished", ActiveStateName, "suspended", "paused", "parked"]
SearchState = Literal["any", "finished", EndedStateName, UnfinishedFilterState]
"""A state to search for. "finished" and "unfinished" each stand for the four that follow them.

"suspended" selects those of the `scheduled` executions that have `waiting_for`, and "paused" those
that have `paused`. "parked" selects those that have `parked`.
"""
ExecutionFilterState = Literal[ExecutionStateName, "suspended", "paused", "parked"]
"""A state to list executions by."""
# An older client cannot decode a further outcome or state. So a suspension is "released" with a
# flag, and "suspended", "paused" and "parked" are only filters.
WaitState = Literal["suspended", "paused", "parked"]
OutcomeName = Literal[
    "open", "succeeded", "failed", "lease_expired", "timed_out", "released", "cancelled"
]
OriginName = Literal["timetable", "trigger", "backfill"]
WaitKind = Literal["sleep", "receive", "call", "snooze"]
HistoryState = Literal["complete", "incomplete", "degraded", "off"]
StatisticsGroup = Literal["queue", "task"]
"""What statistics can be split by."""


class AttemptView(Answer, frozen=True):
    """A lease of an execution, and its outcome. It begins an attempt, or resumes a suspended one.

    `number` counts all leases, and `attempt` those that began an attempt.
    """

    number: int
    worker: str
    token: int
    outcome: OutcomeName
    claimed_at: str
    started_at: str | None
    finished_at: str | None
    error_type: str
    message: str
    backtrace: str = ""
    progress: Any = None
    """The latest progress that the worker reported; None if it reported none."""
    output: str = ""
    """The end of what the attempt printed or logged. Only the latest five outputs are kept."""
    suspended: bool = False
    """Whether it ended with a suspension. Its `outcome` is then "released"."""
    attempt: int = 0
    """The attempt that it begins or resumes."""
    resumption: int = 0
    """Which resumption of the execution it is; 0 if it begins an attempt."""


TYPES_KEY = "$types"
"""A worker reports a result that has `ResultTypes` as `{"$types": …, "value": …}`."""


class ResultTypes(Answer, frozen=True, omit_defaults=True):
    """What the stored result of a Python task lacks to be the value that the task returned."""

    hints: Sequence[list[str | int]] = ()
    """The types to restore, like the `types` of a task's payload."""
    altered: str = ""
    """What differs, if the task's return annotation and the hints do not restore the value."""
    actual_type: str = ""
    """Identifies another annotation that does restore it, if there is one."""
    utc_offsets: Sequence[int] = ()
    """Of each timestamp in the value, in order and in seconds."""
    zones: dict[str, list[str]] = msgspec.field(default_factory=dict)
    """By UTC offset, the time zone of the value's datetimes, or else that of each in order."""
    classes: Any = ""
    """The classes of the records in a message that is a list or a map."""


def split_result(reported: Any) -> tuple[Any, ResultTypes | None]:
    """Return the value and the types of a result as its worker reported it."""
    if type(reported) is dict and len(reported) == 2 and list(reported) == [TYPES_KEY, "value"]:
        # Any worker may report a value of this shape, and one with invalid types is a plain result.
        with suppress(msgspec.ValidationError):
            return reported["value"], msgspec.convert(reported[TYPES_KEY], ResultTypes)
    return reported, None


class Wait(Answer, frozen=True, kw_only=True):
    """Something that a suspended execution waits for. All but a snooze are pending checkpoints."""

    kind: WaitKind
    name: str = ""
    until_at: str | None = None
    """When it ends or times out; None if it has no deadline."""
    message: str = ""
    """The name of the message that a receive takes."""
    child_id: str = ""
    """The execution id of a call's child."""
    limits: LimitUses | None = None
    """Set for the sleep of an acquisition: those of its limits that the caller may see."""
    title: str = ""
    """What it waits for in words, if `name` or `message` is an internal one."""
    since_at: str | None = None
    """When it began; None for a snooze. It names this wait in `If-Match`."""
    text: str = ""
    """What it waits for, in English. The wording may change between releases."""


class ExecutionView(Answer, frozen=True):
    """One run of a job, with its attempts. The state `retry` means waiting for another attempt."""

    execution_id: str
    job_id: str
    queue: str
    state: ExecutionStateName
    reason: str
    origin: OriginName | None
    """What created this execution of a recurring job."""
    nominal_at: str
    due_at: str
    due: bool
    finished_at: str | None
    attempts_used: int
    max_attempts: int
    cancel_requested: bool
    result: Any
    attempts: list[AttemptView]
    expires_at: str | None = None
    """No attempt starts at or after this time."""
    task: str = ""
    """The name of the job's task; empty if it has none."""
    workflow_id: str | None = None
    """The workflow of which this execution is a step, while that workflow is retained."""
    step: str | None = None
    result_types: ResultTypes | None = None
    summary: str = ""
    """In lists and searches: its arguments in at most 120 characters; sensitive ones masked."""
    waiting_for: list[Wait] | None = None
    """Up to 20 waits, the earliest first. Set while it is suspended, in the state `scheduled`, and
    while it is leased but only waits."""
    checkpoints: int = 0
    """How many steps its task has stored."""
    internal_records: int = 0
    """How many records Timeball has stored beside them. Their names start with "$"."""
    continued_from: str | None = None
    """The ended execution whose checkpoints it began with."""
    unread_messages: int = 0
    parent_id: str | None = None
    """The execution that called this one."""
    warnings: tuple[str, ...] = ()
    """What its worker or the cluster has noticed that is probably a mistake, oldest first."""
    cleanup_until_at: str | None = None
    """Set while it is cancelled but may still clean up: the deadline for that."""
    streams: dict[str, int] | None = None
    """The number of items in each of its streams, if it has any."""
    waiting_for_limits: tuple[LimitWait, ...] = ()
    """The named limits that stop it, while it is due."""
    deadline_at: str | None = None
    """Until it is cancelled or ends: when its deadline cancels it, as `deadline_exceeded`."""
    paused: Paused | None = None
    """Set while it is paused. An attempt that has begun may still be running."""

    @property
    def shown_state(self) -> ExecutionFilterState:
        """The `state`, or more precisely "paused", "parked" or "suspended"."""
        # A pause does not stop an attempt that has begun, so that one keeps its state.
        if self.paused and (self.waiting_for or self.state in ("scheduled", "retry")):
            return "paused"
        if self.parked and self.state in ("scheduled", "retry"):
            return "parked"
        return "suspended" if self.waiting_for else self.state

    pinned_to: str | None = None
    """The version that it runs on, as `APP@VERSION`, if it is pinned."""
    parked: Parked | None = None
    """Set while its replay differs from its checkpoints, also during a further try."""
    tenant: str | None = None
    scheduled_at: str | None = None
    """The time that a schedule's run is for. Its children, steps and copies have it too."""
    time_zone: str | None = None
    """The zone of that schedule, if it has one."""
    previous_success_at: str | None = None
    """The time of the latest earlier run that had succeeded when that run began."""
    wait_state: WaitState | None = None
    """What to show in place of `state`, if that hides how it waits."""

    @property
    def progress(self) -> Any:
        """The progress of the latest attempt; None if it has reported none."""
        return self.attempts[-1].progress if self.attempts else None


class HistoryStatus(Answer, frozen=True, kw_only=True):
    """Whether a response is based on the node's whole history.

    "incomplete": the node missed part of it, and may be copying that from a peer. "degraded": its
    archive is slow, full or damaged. "off": it has no archive and responds from memory alone.
    """

    state: HistoryState
    detail: str = ""
    """What is missing and why, as a sentence for the user; empty if the history is complete."""


class ExecutionList(Answer, frozen=True, omit_defaults=True):
    """One page of executions, newest first."""

    executions: list[ExecutionView]
    cursor: str | None
    applied_index: int
    warnings: list[str] = msgspec.field(default_factory=list)
    """Input that was accepted but probably does not mean what was intended."""
    history: HistoryStatus | None = None
    """Set if the list includes the archive."""


class FoundExecution(ExecutionView, frozen=True, kw_only=True):
    """An execution, with the parts of its job's definition that it ran with."""

    payload: Any = None
    """The value of each sensitive argument is "***"."""
    tags: tuple[str, ...] = ()
    idempotency_key: str | None = None
    job_name: str | None = None
    """The name of a recurring job, if it has one."""
    app: str = ""
    """The app that has enqueued it, if the cluster has recorded one."""
    on_end: Reaction | None = None
    priority: int | None = None


class EndedJob(Answer, frozen=True, kw_only=True):
    """The `ending` in the payload of a reaction. A step that never got a job has no execution."""

    task: str
    app: str = ""
    queue: str
    state: EndedStateName
    reason: str = ""
    finished_ms: int
    execution_id: str = ""
    nominal_ms: int = 0
    workflow_id: str | None = None
    error_type: str = ""
    message: str = ""


class SearchProgress(Answer, frozen=True, kw_only=True):
    """How far a search has got. It goes through unfinished executions, then finished ones."""

    among: Literal["unfinished", "finished"]
    reached_at: str | None
    """It has covered the jobs created, or the executions finished, since this time."""
    detail: str
    """The same as a sentence for the user."""


class SearchPage(Answer, frozen=True, kw_only=True):
    """One page of a search. It may be short or empty and still have a `cursor`."""

    executions: list[FoundExecution]
    cursor: str | None
    history: HistoryStatus
    applied_index: int
    warnings: list[str] = msgspec.field(default_factory=list)
    """Input that was accepted but probably does not mean what was intended."""
    progress: SearchProgress | None = None
    """Set if there is a `cursor`."""
    suggestion: str | None = None
    """A query to try if `q` finds nothing, such as `order=1042` for `order 1042`."""


class Names(Answer, frozen=True, kw_only=True):
    """Names of tasks and queues that contain a text. Those that start with it come first."""

    tasks: list[str]
    queues: list[str]
    truncated: bool
    """Whether more names may match."""
    history: HistoryStatus
    applied_index: int


class Percentiles(Answer, frozen=True):
    """A distribution in milliseconds, estimated from a histogram."""

    p50: float
    p95: float
    p99: float
    max: float


class StatisticsBucket(Answer, frozen=True, kw_only=True):
    """What happened in one interval. An execution counts in the interval in which it ended."""

    start_at: str
    succeeded: int = 0
    dead: int = 0
    cancelled: int = 0
    skipped: int = 0
    replayed: int = 0
    """Dead letters that were run again. Each has counted as dead, and counts again when it ends."""
    failed_attempts: int = 0
    fire_lag_ms: Percentiles | None = None
    """From the due time to the lease; None if nothing ran."""
    duration_ms: Percentiles | None = None
    """From the start of an attempt to its end; None if nothing ran."""
    scheduled: int | None = None
    """The most executions that were waiting, due or not; None if unknown, as it is for a task."""
    leased: int | None = None
    """The most executions that workers held; None if unknown, as it is for a task."""
    suspended: int | None = None
    """The most scheduled executions that were suspended."""
    backlog: int | None = None
    """The most scheduled executions that were not suspended."""
    due: int | None = None
    """The most scheduled executions whose time had come."""

    @property
    def waiting(self) -> int | None:
        """`due`, or the nearest figure that an older node has recorded."""
        return next((x for x in (self.due, self.backlog) if x is not None), self.scheduled)


class StatisticsSeries(Answer, frozen=True, kw_only=True):
    """The statistics of one queue, one task, or everything that matches."""

    name: str | None
    """The queue or task if `group_by` was given ("" for jobs without a task); otherwise None."""
    total: StatisticsBucket
    """The whole range as one bucket."""
    buckets: list[StatisticsBucket]
    """One bucket per step, oldest first, including empty ones."""
    backlog_is_partial: bool = False
    """Whether this queue lacks samples from a time when only the fullest queues were sampled."""


class Statistics(Answer, frozen=True, kw_only=True):
    """Statistics over time. The range is the requested one, widened to whole steps."""

    start_at: str
    end_at: str
    step_ms: int
    series: list[StatisticsSeries]
    """The busiest first."""
    history: HistoryStatus
    applied_index: int
    warnings: list[str] = msgspec.field(default_factory=list)
    """Input that was accepted but probably does not mean what was intended."""


class WaitTarget(Request, frozen=True, omit_defaults=True):
    """The end of an execution or a workflow, or with `message_id` an execution's reply."""

    execution_id: str = ""
    message_id: str | None = None
    workflow_id: str = ""
    room_in: str = ""
    """Only for a `WaitWatch`: instead of those, room in this queue."""


class WaitCheck(Request, frozen=True):
    """Asks which of these waits are over."""

    waits: Annotated[list[WaitTarget], Meta(max_length=MAX_BATCH)]


class ReadyWait(Answer, frozen=True):
    """A wait that may be over, by its place in the request. Without `execution`, read it."""

    index: int
    execution: ExecutionView | None = None


class ReadyWaits(Answer, frozen=True):
    """The waits that may be over. All others go on."""

    ready: list[ReadyWait]
