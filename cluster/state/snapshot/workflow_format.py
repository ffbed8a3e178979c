"""The records in the workflow section of a snapshot, in stream order.

A record that has no id belongs to the nearest earlier record of the kind above it. Each step is a
record of its own, so chunks stay small however large a workflow is.
"""

import msgspec

from timeball.cluster.state.model.workflows import WorkflowState
from timeball.cluster.state.schema.layouts import NamedFields
from timeball.cluster.state.schema.workflows import StepDefinition, StepEnd


# Records are stored by position and tag. Add a field only at the end, with a default.
class _Tagged(msgspec.Struct, array_like=True, frozen=True, gc=False, tag=True):
    pass


class TotalsRecord(_Tagged, frozen=True, tag=0):
    """`Workflows.totals`. Written only once there has been a workflow."""

    totals: list[int]


class GraphRecord(_Tagged, frozen=True, tag=1):
    """Begins a graph."""

    id: int


class DefinitionRecord(_Tagged, frozen=True, tag=2):
    """The next step of the graph. It is written as `StepDefinition.stored` returns it."""

    step: StepDefinition


class DraftRecord(_Tagged, frozen=True, tag=3):
    """The next item of `Workflows.drafts`."""

    graph: int
    since_ms: int


class WorkflowRecord(_Tagged, frozen=True, tag=4):
    """The fields of `Workflow` that are not derived."""

    id: int
    name: str
    created_ms: int
    finished_ms: int
    state: WorkflowState
    cancel: int
    retries: int
    started_by: tuple[int, int] | None
    dropping: bool
    subgraphs_made: int
    schedule_queue: str
    scope: tuple[str, ...] = ()
    time_zone: str | None = None  # feature level 18, like the next
    previous_success_ms: int | None = None
    scheduled_ms: int = 0  # feature level 24


class SubgraphRecord(_Tagged, frozen=True, tag=5):
    """Begins a subgraph of the workflow. `owner` is -1 for the root."""

    number: int
    graph: int
    owner: int
    owner_place: int
    failed: bool
    result_bytes: int


class StepRecord(_Tagged, frozen=True, tag=6):
    """The next step of the subgraph."""

    state: int
    open: int
    unmet: int
    cause: int
    job: int
    end: StepEnd | None


class TaskRecord(_Tagged, frozen=True, tag=7):
    """The next task in the workflow's agenda."""

    task: tuple[int, int, int, int]


# The members of these two lists could be derived, but not their order. It decides which workflow
# works or is deleted next, and must be the same on every node.
class BusyRecord(_Tagged, frozen=True, tag=8):
    """The next item of `Workflows.busy`."""

    workflow: int


class EndedRecord(_Tagged, frozen=True, tag=9):
    """The next item of the workflow's retention list."""

    workflow: int


# This leaves out trailing defaults, so that older releases write the same bytes for the same state.
WORKFLOW_FIELDS = NamedFields(WorkflowRecord)

AnyWorkflowRecord = (
    TotalsRecord
    | GraphRecord
    | DefinitionRecord
    | DraftRecord
    | WorkflowRecord
    | SubgraphRecord
    | StepRecord
    | TaskRecord
    | BusyRecord
    | EndedRecord
)
