"""Messages that create, read, cancel and retry workflows, and that pass results between steps."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal, Unpack, get_args

import msgspec
from msgspec import Meta

from timeball.client.messages.base import Answer, Duration, Key, Request, Time
from timeball.client.messages.executions import HistoryStatus, ResultTypes
from timeball.client.messages.jobs import NewJob, Unserved
from timeball.client.messages.options import JobOptionKeywords
from timeball.client.messages.schedules import Retry, Schedule

MAX_STEPS = 20_000
"""Maximum number of steps in one request: a new workflow, or one completion."""
MAX_STEP_NAME = 128
STEP_NAME = r"\A[A-Za-z0-9_][A-Za-z0-9_.:-]{0,127}\Z"
"""A step name in a request. The full name of a step that "split" added is "split/NAME"."""

When = Literal["success", "failure", "always"]
"""Whether a step runs if all its parents succeeded, if one failed, or whatever happened."""
WorkflowState = Literal["running", "succeeded", "failed", "cancelled"]
# The state stores these by position (`cluster/state/model/workflows.py`), so keep their order.
StepState = Literal["waiting", "scheduled", "running", "succeeded", "dead", "cancelled", "skipped"]
"""`scheduled` includes the wait for a retry, and `running` includes a lease that has not begun."""
STEP_STATES: tuple[StepState, ...] = get_args(StepState)
"""The digits of `WorkflowGraph.states` are positions in this tuple."""


class NewStep(NewJob, frozen=True, omit_defaults=True, kw_only=True):
    """A one-time job that is created once all the steps in `after`, its parents, have ended.

    A delay in `schedule` counts from that moment. A step has no idempotency key of its own.
    """

    after: tuple[str, ...] = ()
    when: When = "success"

    if TYPE_CHECKING:

        def __init__(
            self,
            queue: str = ...,
            payload: Any = ...,
            schedule: Schedule | None = ...,
            priority: int = ...,
            partition_key: str = ...,
            retry: Retry = ...,
            timeout_ms: Duration | None = ...,
            *,
            expires_at: Time | None = ...,
            after: Sequence[str] = ...,
            when: When = ...,
            **options: Unpack[JobOptionKeywords],
        ) -> None: ...


NewSteps = Annotated[
    dict[str, NewStep],
    Meta(extra_json_schema={"minProperties": 1, "propertyNames": {"pattern": STEP_NAME}}),
]
"""Steps by name. A node checks the names itself, so that its error can quote them."""


class NewWorkflow(Request, frozen=True, omit_defaults=True):
    """A graph of named steps. `name` is a label for lists and need not be unique.

    `ignore_headers` is as in `Idempotency`.
    """

    steps: NewSteps
    name: Annotated[str, Meta(max_length=MAX_STEP_NAME)] = ""
    idempotency_key: Key | None = None
    ignore_headers: bool = False


class WorkflowCreated(Answer, frozen=True, omit_defaults=True):
    """The result of creating a workflow."""

    status: Literal["created", "duplicate"]
    workflow_id: str
    unserved: tuple[Unserved, ...] = ()
    """The first few kinds of its steps that no worker can take."""


class WorkflowCancel(Request, frozen=True, omit_defaults=True):
    """The optional body of a cancel. `force` also cancels the `failure` and `always` steps."""

    force: bool = False


class WorkflowChanged(Answer, frozen=True, omit_defaults=True):
    """The result of a cancel or a retry. "unchanged" means that there was nothing to do."""

    workflow_id: str
    status: Literal["changed", "unchanged"]
    warnings: list[str] = msgspec.field(default_factory=list)
    """Names the dead steps and children that are no longer stored, and so start from the top."""


class StepNames(Answer, frozen=True):
    """A number of steps, and the names of the first 50."""

    count: int
    names: list[str]


class RetryPreview(Answer, frozen=True, kw_only=True):
    """The steps that a retry of a workflow would run, if their conditions are met."""

    retries: int
    """For `If-Match`: how often the workflow has been retried."""
    repeated: StepNames
    """They have succeeded, but follow a step that has not."""
    restarted: StepNames
    """They get a new job, so a durable one loses its checkpoints."""
    retried: StepNames
    """They keep their jobs, so a durable one resumes from its checkpoints."""
    unstarted: StepNames


class StepView(Answer, frozen=True, omit_defaults=True, kw_only=True):
    """One step. It has a job and an execution from the moment that it stops waiting."""

    state: StepState
    queue: str
    task: str = ""
    when: When = "success"
    after: tuple[str, ...] = ()
    waiting_for: tuple[str, ...] = ()
    """The first 100 of the parents that have not ended, or whose added steps have not."""
    reason: str = ""
    """Why it is dead, cancelled or skipped, such as `parent_failed:NAME`. For a `scheduled`
    step, the `wait_state` of its execution."""
    job_id: str | None = None
    execution_id: str | None = None
    started_at: str | None = None
    finished_at: str | None = None
    result: Any = None
    error: str = ""
    """The last error's type and the start of its message, if it is dead or waits for a retry."""
    result_types: ResultTypes | None = None


class WorkflowSummary(Answer, frozen=True, kw_only=True):
    """A workflow without its steps."""

    workflow_id: str
    name: str
    state: WorkflowState
    cancel_requested: bool
    created_at: str
    finished_at: str | None
    retries: int
    queues: list[str]
    step_counts: dict[str, int]
    """The number of steps in each `StepState` that has any."""
    started_by: str | None
    """The id of the execution that started it; None if a request did."""
    parked_steps: int = 0
    """How many of the `scheduled` steps are parked, at least."""


class WorkflowView(WorkflowSummary, frozen=True, kw_only=True):
    """A workflow and one page of its steps, parents first. `cursor` selects the next page."""

    steps: dict[str, StepView]
    cursor: str | None
    applied_index: int


class WorkflowList(Answer, frozen=True):
    """One page of workflows, newest first. `cursor` selects the next page; null on the last."""

    workflows: list[WorkflowSummary]
    cursor: str | None
    applied_index: int
    history: HistoryStatus | None = None


class WorkflowGraph(WorkflowSummary, frozen=True, kw_only=True):
    """A workflow in a compact form for drawing. Steps are identified by position, parents first.

    `states` has one digit for every step (see `STEP_STATES`). `names`, `after` and `added_by`
    describe a limited number of steps from position `start` on. New steps go last, so a reader
    asks for `start` = the number of steps that it knows, until `layout` changes.
    """

    layout: int
    states: str
    start: int
    names: list[str]
    after: list[list[int]]
    added_by: list[int | None]
    """The step whose completion added each step. The children of that step wait for it too."""
    applied_index: int
    suspended: list[int] = msgspec.field(default_factory=list)
    """The positions of the `scheduled` steps that are suspended."""
    paused: list[int] = msgspec.field(default_factory=list)
    """Those of the paused ones. Like `parked`, they may be in `suspended` too."""
    parked: list[int] = msgspec.field(default_factory=list)


class ParentResult(Answer, frozen=True, omit_defaults=True):
    """How a parent of a step ended, or a step that a parent added."""

    step: str
    state: StepState
    result: Any = None
    reason: str = ""
    error: str = ""
    result_types: ResultTypes | None = None


class ParentResults(Answer, frozen=True):
    """One page of a step's parents in the order of `after`, each followed by the steps it added."""

    parents: list[ParentResult]
    cursor: str | None


class StepContext(Answer, frozen=True):
    """The workflow step that a delivered execution belongs to."""

    workflow_id: str
    name: str
    parents: list[ParentResult] | None
    """None if they are too many or too large to be included: get them page by page."""
    nominal_ms: int | None = None
    """The time that the execution which started the workflow is for, such as a scheduled run's."""
