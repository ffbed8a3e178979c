"""The records of workflows. Decision 0036 explains the design.

A `Graph` is an immutable definition. A `Subgraph` is one run of a graph, with a list per property
of its steps. A `Workflow` is a tree of subgraphs: the one that it was created with, and one for
each step whose completion added steps.

A step that has added steps stays *open* for its children until their subgraph has ended.
"""

# Compiled with mypyc.

import enum
from collections import deque
from typing import Final

from timeball.cluster.state.model.expiry import OUT_OF_TIME
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.sizes import (
    KEPT_RECORD,
    Usage,
    add_usage,
    new_job_bytes,
    string_bytes,
)
from timeball.cluster.state.schema.definitions import Scheduled
from timeball.cluster.state.schema.workflows import StepDefinition, StepEnd

WAITING: Final = 0
ACTIVE: Final = 1
"""The step has a job that has not ended."""
RUNNING: Final = 2
"""Never stored: views derive it for active steps from the leases."""
SUCCEEDED: Final = 3
DEAD: Final = 4
CANCELLED: Final = 5
SKIPPED: Final = 6
STEP_STATES: Final = 7

PARENT_FAILED: Final = "parent_failed"
PARENT_SKIPPED: Final = "parent_skipped"
"""Reasons for skipping a step. A colon and the parent's name within its graph follow."""
NO_FAILURE: Final = "no_failure"
WORKFLOW_CANCELLED: Final = "workflow_cancelled"

NOT_CANCELLED: Final = 0
CANCEL_REQUESTED: Final = 1
CANCEL_FORCED: Final = 2
"""Failure and clean-up steps are cancelled too."""

START: Final = 0
"""Decide the steps that have no parents."""
NOTIFY: Final = 1
"""Tell the children of one step that it has ended."""
CANCEL: Final = 2
RESET: Final = 3
"""Make the failed steps and their descendants wait again."""
DROP: Final = 4
type Task = tuple[int, int, int, int]
"""Work that may span entries: its kind, a subgraph's number, a step, and the items already done."""

_EDGE_BYTES: Final = 16
_LINK_BYTES: Final = 80
_STEP_BYTES: Final = 200
_SUBGRAPH_BYTES: Final = 4_500
ID_PREFIX: Final = "wf-"
"""Begins a workflow's id as text, which is the worker of the occurrence that it runs."""


class WorkflowState(enum.IntEnum):
    """A workflow runs until all its steps have ended. A retry makes it run again."""

    RUNNING = 0
    SUCCEEDED = 1
    FAILED = 2
    CANCELLED = 3


class Graph:
    """Steps in an order in which parents come first. It only grows, and only while a draft."""

    def __init__(self, id: int) -> None:
        self.id = id
        self.steps: list[StepDefinition] = []
        self.users = 0
        """How many records refer to it. It is deleted with the last one."""
        # Derived from the steps:
        self.places: dict[str, int] = {}
        self.children: list[list[int]] = []
        self.parent_counts: list[int] = []
        self.roots: list[int] = []
        self.queues: set[str] = set()
        self.requirements: set[tuple[str, tuple[str, ...]]] = set()
        """Each pair of a queue and a non-empty set of required tags."""
        self.edges = 0
        self.size = 0
        """The bytes that retention charges for it."""
        self.job_sizes: list[int] = []
        """The size of each step's job. A step is charged for it once more while it waits, so that
        there is room to create the job.
        """
        self.usage: dict[str, Usage] = {}
        """What the steps take in the memory budget while they all wait, by queue."""

    def append(self, step: StepDefinition) -> None:
        """Add a step whose parents are present."""
        place = len(self.steps)
        job = step.job
        after = step.after
        self.steps.append(step)
        self.places[step.name] = place
        self.children.append([])
        self.parent_counts.append(len(after))
        for parent in after:
            self.children[parent].append(place)
        if not after:
            self.roots.append(place)
        self.queues.add(job.queue)
        if job.options is not None and job.options.requires:
            self.requirements.add((job.queue, job.options.requires))
        self.edges += len(after)
        self.size += KEPT_RECORD + len(job.payload) + _EDGE_BYTES * len(after)
        job_size = new_job_bytes(job)
        self.job_sizes.append(job_size)
        # The job counts twice: as the definition, and as room for the job. The first step also
        # carries the fixed cost of a subgraph, because all usage is charged to some queue.
        size = _STEP_BYTES + string_bytes(step.name) + _LINK_BYTES * len(after) + 2 * job_size
        add_usage(self.usage, job.queue, 1, size if place else size + _SUBGRAPH_BYTES)


class Subgraph:
    """One run of a graph within a workflow. The lists are indexed by a step's position."""

    def __init__(
        self, workflow: Workflow, number: int, graph: Graph, owner: Subgraph | None, place: int
    ) -> None:
        """All steps begin as waiting. The step `place` of `owner` added them, if there is one."""
        count = len(graph.steps)
        self.workflow = workflow
        self.number = number
        self.graph = graph
        self.owner = owner
        self.owner_place = place
        self.prefix: str = "" if owner is None else f"{owner.name_of(place)}/"
        self.states = bytearray(count)
        self.open = bytearray(b"\1" * count)
        """1 until a step and the steps that it added have ended, and its children know that."""
        self.open_steps = count
        self.unmet = graph.parent_counts.copy()
        """The number of open parents."""
        self.causes = [0] * count
        """1 + the position of a failed parent, else minus that of a skipped one, else 0."""
        self.jobs = [0] * count
        """The id of the step's stored job, or of its purged dead letter; 0 for none."""
        self.ends: list[StepEnd | None] = [None] * count
        self.added: dict[int, Subgraph] = {}
        self.failed = False
        """Whether a step that is no longer open has failed."""
        self.result_bytes = 0

    def name_of(self, place: int) -> str:
        """Return a step's full name, which is unique in the workflow."""
        return self.prefix + self.graph.steps[place].name

    def is_overdue(self, place: int) -> bool:
        """Whether a deadline or an expiry has ended a step."""
        end = self.ends[place]
        return end is not None and end.reason in OUT_OF_TIME

    def has_failed(self, place: int) -> bool:
        """Return whether an ended step has failed, or one of the steps that it added."""
        end = self.ends[place]
        added = self.added.get(place)
        assert end is not None
        return end.failed or (added is not None and added.failed)

    def copy(self) -> Subgraph:
        """Return a copy that later changes of the steps do not affect."""
        # The graph is shared: it no longer changes once a subgraph uses it.
        twin = Subgraph(self.workflow, self.number, self.graph, self.owner, self.owner_place)
        twin.states = bytearray(self.states)
        twin.open = bytearray(self.open)
        twin.unmet = self.unmet.copy()
        twin.causes = self.causes.copy()
        twin.jobs = self.jobs.copy()
        twin.ends = self.ends.copy()
        twin.added = self.added.copy()
        twin.open_steps = self.open_steps
        twin.failed = self.failed
        twin.result_bytes = self.result_bytes
        return twin


class Workflow:
    """One workflow. Its id comes from the same sequence as job ids."""

    def __init__(self, id: int, name: str, created_ms: int) -> None:
        self.id = id
        self.name = name
        self.created_ms = created_ms
        self.finished_ms = 0
        self.state = WorkflowState.RUNNING
        self.cancel = NOT_CANCELLED
        self.retries = 0
        self.scope: tuple[str, ...] = ()
        """The `Store.scope` of the latest cancel or retry, which the agenda carries out."""
        self.started_by: tuple[int, int] | None = None
        """The job id and nominal time of the execution that started it."""
        self.schedule_queue = ""
        """For a scheduled run, the queue of the recurring job. It is one of `queues`."""
        self.time_zone: str | None = None
        """This and the next two are the parts of `scheduled`. It is None without that."""
        self.previous_success_ms: int | None = None
        self.scheduled_ms = 0
        """0 if it is the nominal time in `started_by`."""
        # A large workflow is removed over several entries, so that none of them stalls the node.
        self.dropping = False
        """Retention is removing it, so it no longer exists for requests."""
        self.subgraphs: dict[int, Subgraph] = {}
        """By ascending number. The first, number 0, is the root."""
        self.subgraphs_made = 0
        # One entry may do only a bounded amount of work, and a step may have thousands of children.
        self.agenda: deque[Task] = deque()
        """Unfinished work. The first task is completed before the next begins."""
        # Derived from the subgraphs:
        self.counts = [0] * STEP_STATES
        self.queues: dict[str, int] = {}
        """The number of subgraphs that use each queue, plus one for `schedule_queue`."""
        self.edges = 0
        self.size = 0
        self.usage: dict[str, Usage] = {}
        """By queue, the steps that are not active, and the bytes of all steps."""
        self.memory_bytes = 0
        """The sum of those bytes."""

    @property
    def step_count(self) -> int:
        """The number of steps, including added ones."""
        return sum(self.counts)

    @property
    def scheduled(self) -> Scheduled | None:
        """That of the execution that started it, which may leave memory before the steps do."""
        if self.started_by is None or self.time_zone is None:
            return None
        time_ms = self.scheduled_ms or self.started_by[1]
        return Scheduled(time_ms, self.time_zone, self.previous_success_ms)

    def set_schedule_queue(self, queue: str) -> None:
        """Before steps are added, name the recurring job's queue; "" if there is no such job."""
        self.schedule_queue = queue
        if queue:
            # An API key needs all of `queues`, so it cannot reach the runs of a job it may not see.
            self.queues[queue] = 1

    def find(self, name: str) -> tuple[Subgraph, int] | None:
        """Return the subgraph and position of the step with this full name."""
        subgraph: Subgraph | None = self.subgraphs[0]
        found = None
        for part in name.split("/"):
            place = None if subgraph is None else subgraph.graph.places.get(part)
            if subgraph is None or place is None:
                return None
            found = subgraph, place
            subgraph = subgraph.added.get(place)
        return found

    def rewind(self, now_ms: int) -> None:
        """Set the log times that are later than `now_ms` back to it.

        A waiting step holds no log time: its delay counts from its release.
        """
        self.created_ms = min(self.created_ms, now_ms)
        self.finished_ms = min(self.finished_ms, now_ms)
        for subgraph in self.subgraphs.values():
            for place, end in enumerate(subgraph.ends):
                if end is not None:
                    subgraph.ends[place] = end.rewound(now_ms)

    def copy(self) -> Workflow:
        """Return a copy that shares only the subgraphs with this record."""
        # A snapshot in progress reads this copy. It copies each subgraph separately, before that
        # one changes, and does not store `usage`.
        twin = Workflow(self.id, self.name, self.created_ms)
        twin.finished_ms = self.finished_ms
        twin.state = self.state
        twin.cancel = self.cancel
        twin.retries = self.retries
        twin.started_by = self.started_by
        twin.dropping = self.dropping
        twin.subgraphs = self.subgraphs.copy()
        twin.subgraphs_made = self.subgraphs_made
        twin.schedule_queue = self.schedule_queue
        twin.scope = self.scope
        twin.time_zone = self.time_zone
        twin.previous_success_ms = self.previous_success_ms
        twin.scheduled_ms = self.scheduled_ms
        twin.agenda = self.agenda.copy()
        twin.counts = self.counts.copy()
        twin.queues = self.queues.copy()
        twin.edges = self.edges
        twin.size = self.size
        return twin


def workflow_id_of(execution: Execution) -> int:
    """Return the id of the workflow that an occurrence started; 0 if it has started none."""
    if execution.job.options.workflow is None or not execution.token:
        return 0
    # The workflow holds the occurrence's lease, under its own id as the worker's name.
    number = execution.latest.worker.removeprefix(ID_PREFIX)
    return int(number) if number.isdecimal() else 0
