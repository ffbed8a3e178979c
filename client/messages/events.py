"""Messages of the event stream."""

from typing import Literal

from timeball.client.messages.base import Answer, ExecutionStateName
from timeball.client.messages.workflows import StepState

EventType = Literal[
    "execution.created",
    "execution.leased",
    "execution.started",
    "execution.succeeded",
    "execution.failed",
    "execution.expired",
    "execution.released",
    "execution.cancel_requested",
    "execution.cancelled",
    "execution.skipped",
    "execution.withdrawn",
    "execution.replayed",
    "execution.purged",
    "job.created",
    "job.updated",
    "job.paused",
    "job.resumed",
    "job.parked",
    "job.coalesced",
    "job.skipped",
    "job.missed",
    "job.cancelled",
    "job.completed",
    "job.reopened",
    "admin.action",
    "workflow.created",
    "workflow.succeeded",
    "workflow.failed",
    "workflow.cancelled",
    "workflow.cancel_requested",
    "workflow.retried",
    "workflow.step_released",
    "workflow.step_ended",
    "workflow.steps_added",
]
"""The protocol reference describes each type."""

PREFER_INDEX = "applied-index"
"""The preference by which the reader of a stream asks for the log index of what it reads."""
OLDEST = "oldest"
"""The stream position just before the oldest event that a node retains."""


class Event(Answer, frozen=True, kw_only=True, omit_defaults=True):
    """One state change. `id` is its position in the log; ids increase along the stream.

    Execution events have the fields from `execution_id` to `error_type`, where they apply. `state`
    is the execution's new state, and is absent if it was deleted. Job events have `version` and
    `name`. Events about occurrences that got no execution have `count`, `first_nominal_at` and
    `last_nominal_at`. An `admin.action` has `key_name`, `action`, `target` and possibly `count`;
    its `job_id` is empty, and so is `queue` unless it concerns one queue. Workflow events
    have `workflow_id`, and either `name` and `count` (of steps) or `step`.
    """

    id: str
    type: str
    """An `EventType`, or a type that was added in a later release."""
    at: str
    """The log time of the change."""
    queue: str
    job_id: str
    execution_id: str | None = None
    state: ExecutionStateName | None = None
    due_at: str | None = None
    attempt: int | None = None
    """The number of the latest attempt."""
    token: int | None = None
    worker: str = ""
    error_type: str = ""
    reason: str = ""
    version: int | None = None
    name: str = ""
    count: int | None = None
    first_nominal_at: str | None = None
    last_nominal_at: str | None = None
    key_name: str = ""
    """The API key that made the request; empty if the cluster requires none."""
    action: str = ""
    """The endpoint's OpenAPI operation id, such as `pauseQueue`."""
    target: str = ""
    """The name of the queue, worker or API key that was changed."""
    task: str = ""
    """The name of the job's task; empty if it has none."""
    workflow_id: str | None = None
    step: str = ""
    step_state: StepState | None = None
    """How the step ended."""
