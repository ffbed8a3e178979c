"""Writes the workflow section of a snapshot, and loads and checks it."""

# Compiled with mypyc.

from collections.abc import Iterator
from typing import Final

from timeball.cluster.state.apply.workflows.graphs import is_valid_step
from timeball.cluster.state.indexes.workflows import Workflows, WorkflowsView
from timeball.cluster.state.model.records import JobState
from timeball.cluster.state.model.workflows import (
    ACTIVE,
    DROP,
    RUNNING,
    START,
    STEP_STATES,
    WAITING,
    Graph,
    Subgraph,
    Workflow,
    WorkflowState,
)
from timeball.cluster.state.snapshot.job_loader import refuse
from timeball.cluster.state.snapshot.workflow_format import (
    WORKFLOW_FIELDS,
    BusyRecord,
    DefinitionRecord,
    DraftRecord,
    EndedRecord,
    GraphRecord,
    StepRecord,
    SubgraphRecord,
    TaskRecord,
    TotalsRecord,
    WorkflowRecord,
)
from timeball.cluster.state.store import Store, is_idle

_DEFINITION: Final = DefinitionRecord.__struct_config__.tag


def workflow_records(view: WorkflowsView) -> Iterator[object]:
    """Yield every record. Entries may be applied between any two."""
    if any(view.totals):
        yield TotalsRecord(view.totals)
    draft_lengths = {graph_id: length for graph_id, _, length in view.drafts}
    for graph in view.graphs:
        yield GraphRecord(graph.id)
        # A draft may have grown since the snapshot began. Every other graph is immutable.
        for step in graph.steps[: draft_lengths.get(graph.id)]:
            # A `DefinitionRecord` would encode all defaults, so a new field would change the
            # digest.
            yield (_DEFINITION, step.stored())
    for graph_id, since_ms, _ in view.drafts:
        yield DraftRecord(graph_id, since_ms)
    for current in view.workflows:
        workflow = view.read_workflow(current)
        yield WORKFLOW_FIELDS.stored(workflow)
        for subgraph in workflow.subgraphs.values():
            yield from _subgraph_records(view.read_subgraph(subgraph))
        for task in workflow.agenda:
            yield TaskRecord(task)
    for workflow_id in view.busy:
        yield BusyRecord(workflow_id)
    for workflow_id in view.ended:
        yield EndedRecord(workflow_id)


def _subgraph_records(subgraph: Subgraph) -> Iterator[object]:
    yield SubgraphRecord(
        subgraph.number,
        subgraph.graph.id,
        -1 if subgraph.owner is None else subgraph.owner.number,
        subgraph.owner_place,
        subgraph.failed,
        subgraph.result_bytes,
    )
    for place in range(len(subgraph.states)):
        yield StepRecord(
            subgraph.states[place],
            subgraph.open[place],
            subgraph.unmet[place],
            subgraph.causes[place],
            subgraph.jobs[place],
            subgraph.ends[place],
        )


class WorkflowLoader:
    """Adds the records of the workflow section to a store, in stream order."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._index = store.workflows
        self._graph: Graph | None = None
        self._workflow: Workflow | None = None
        self._subgraph: Subgraph | None = None
        """The subgraph whose steps come next. It is attached when they are complete."""
        self._place = 0
        self._unlisted = 0
        """Workflows that `busy` or a retention list should contain, but does not yet."""
        self._unused = 0
        """Graphs that are neither drafts nor in use."""

    def add(self, record: object) -> None:
        """Add the next record. Raises `ValueError` if it is invalid."""
        if isinstance(record, StepRecord):
            self._step(record)
        elif self._subgraph is not None:
            refuse("steps of a workflow are missing")
        elif isinstance(record, DefinitionRecord):
            if self._graph is None or not is_valid_step(self._store, self._graph, record.step):
                refuse(f"the definition of step {record.step.name!r} is invalid")
            self._graph.append(record.step)
        elif isinstance(record, GraphRecord):
            if record.id in self._index.graphs or self._workflow is not None:
                refuse(f"graph {record.id} is out of order")
            self._graph = self._index.graphs[record.id] = Graph(record.id)
            self._unused += 1
        else:
            self._graph = None
            self._add_other(record)

    def _add_other(self, record: object) -> None:
        if isinstance(record, WorkflowRecord):
            self._begin_workflow(record)
        elif isinstance(record, SubgraphRecord):
            self._begin_subgraph(record)
        elif isinstance(record, TaskRecord):
            self._task(record)
        elif isinstance(record, BusyRecord):
            self._busy(record.workflow)
        elif isinstance(record, EndedRecord):
            self._ended(record.workflow)
        elif isinstance(record, DraftRecord):
            self._draft(record)
        elif isinstance(record, TotalsRecord) and len(record.totals) == len(WorkflowState):
            self._index.totals = record.totals
        else:
            refuse("the totals of workflows are invalid")

    def finish(self) -> None:
        """Raise `ValueError` if the section is incomplete."""
        self._require_root()
        if self._subgraph is not None or self._unlisted or self._unused:
            refuse("the records of workflows are incomplete")

    def _require_root(self) -> None:
        if self._workflow is not None and not self._workflow.subgraphs:
            refuse(f"workflow {self._workflow.id} has no steps")

    def _draft(self, record: DraftRecord) -> None:
        index = self._index
        graph = index.graphs.get(record.graph)
        if graph is None or graph.users or graph.id in index.drafts:
            refuse(f"draft {record.graph} is invalid")
        index.drafts[graph.id] = record.since_ms
        index.count_draft(graph, 1)
        self._unused -= 1

    def _begin_workflow(self, record: WorkflowRecord) -> None:
        self._require_root()
        running = record.state is WorkflowState.RUNNING
        if (self._workflow is not None and record.id <= self._workflow.id) or (
            running and record.dropping
        ):
            refuse(f"workflow {record.id} is invalid or out of order")
        workflow = self._workflow = Workflow(record.id, record.name, record.created_ms)
        WORKFLOW_FIELDS.load(record, workflow)
        workflow.set_schedule_queue(record.schedule_queue)
        self._index.add(workflow)
        # A workflow that is being dropped has left its retention list already.
        if not (running or record.dropping):
            self._unlisted += 1

    def _begin_subgraph(self, record: SubgraphRecord) -> None:
        workflow = self._workflow
        graph = self._index.graphs.get(record.graph)
        if workflow is None or graph is None or not graph.steps or graph.id in self._index.drafts:
            refuse(f"a workflow refers to the unknown graph {record.graph}")
        owner = workflow.subgraphs.get(record.owner)
        place = record.owner_place
        if owner is None:
            valid = record.number == 0
        else:
            valid = 0 <= place < len(owner.states) and place not in owner.added
        if not valid or record.number in workflow.subgraphs:
            refuse(f"added steps of workflow {workflow.id} belong to no step")
        subgraph = self._subgraph = Subgraph(workflow, record.number, graph, owner, place)
        subgraph.failed = record.failed
        subgraph.result_bytes = record.result_bytes
        self._place = 0

    def _step(self, record: StepRecord) -> None:
        subgraph = self._subgraph
        place = self._place
        state = record.state
        if subgraph is None:
            refuse("a step belongs to no workflow")
        # Jobs precede this section. That of an ended step may be gone, as retention is separate.
        job = self._store.jobs.get(record.job)
        unfinished = job is not None and (job.state is JobState.ACTIVE or not is_idle(job))
        if (
            not 0 <= state < STEP_STATES
            # Only views have this state. A stored step with an unfinished job is `ACTIVE`.
            or state == RUNNING
            or record.open not in (0, 1)
            # A cause is 1 + the position of a parent, with a sign, and parents come first.
            or abs(record.cause) > place
            or (record.end is None) is not (state in (WAITING, ACTIVE))
            or unfinished is not (state == ACTIVE)
            or record.job in self._index.steps_by_job
        ):
            name = subgraph.name_of(place)
            refuse(f"step {name!r} of workflow {subgraph.workflow.id} does not match its job")
        subgraph.states[place] = state
        subgraph.open[place] = record.open
        subgraph.open_steps -= 1 - record.open
        subgraph.unmet[place] = record.unmet
        subgraph.causes[place] = record.cause
        subgraph.jobs[place] = record.job
        subgraph.ends[place] = record.end
        if record.job:
            self._index.steps_by_job[record.job] = (subgraph, place)
        self._place += 1
        if self._place == len(subgraph.states):
            if not subgraph.graph.users:
                self._unused -= 1
            self._index.attach(subgraph)
            self._subgraph = None

    def _task(self, record: TaskRecord) -> None:
        workflow = self._workflow
        kind, number, place, done = record.task
        subgraph = None if workflow is None else workflow.subgraphs.get(number)
        if subgraph is None or not (START <= kind <= DROP and 0 <= place < len(subgraph.states)):
            refuse("a workflow has an invalid task")
        if not subgraph.workflow.agenda:
            self._unlisted += 1
        subgraph.workflow.agenda.append((kind, number, place, done))

    def _busy(self, workflow_id: int) -> None:
        workflow = self._index.by_id.get(workflow_id)
        if workflow is None or not workflow.agenda or workflow_id in self._index.busy:
            refuse(f"workflow {workflow_id} is listed as busy, but is not")
        self._index.busy[workflow_id] = workflow
        self._unlisted -= 1

    def _ended(self, workflow_id: int) -> None:
        workflow = self._index.get(workflow_id)
        if workflow is None or workflow.state is WorkflowState.RUNNING:
            refuse(f"workflow {workflow_id} is listed as ended, but is not")
        ended = self._index.ended_like(workflow)
        if workflow_id in ended.by_id:
            refuse(f"workflow {workflow_id} is listed twice")
        ended.add(workflow)
        self._unlisted -= 1


def dismantle_workflows(index: Workflows) -> Iterator[None]:
    """Free the workflows of a store that is no longer used, in small steps."""
    freed = 0
    while index.by_id:
        workflow = index.by_id.popitem()[1]
        while workflow.subgraphs:
            subgraph = workflow.subgraphs.popitem()[1]
            # A subgraph and its owner refer to each other, so neither would be freed here.
            subgraph.added.clear()
            for job_id in subgraph.jobs:
                index.steps_by_job.pop(job_id, None)
            index.graphs.pop(subgraph.graph.id, None)
            freed += len(subgraph.jobs)
            if freed >= 500:
                freed = 0
                yield
