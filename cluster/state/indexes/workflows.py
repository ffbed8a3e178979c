"""All workflows and their graphs, with the counts and indexes that must change with them."""

# Compiled with mypyc.

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterator
from typing import Final

from timeball.cluster.state.indexes.memory import MemoryAccount
from timeball.cluster.state.model.counts import add_count
from timeball.cluster.state.model.events import EventBatch, EventKind
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.sizes import add_usage, string_bytes
from timeball.cluster.state.model.workflows import (
    ACTIVE,
    CANCELLED,
    DEAD,
    NOTIFY,
    SKIPPED,
    START,
    STEP_STATES,
    SUCCEEDED,
    WAITING,
    Graph,
    Subgraph,
    Task,
    Workflow,
    WorkflowState,
    workflow_id_of,
)
from timeball.cluster.state.schema.api_keys import Scope
from timeball.cluster.state.schema.workflows import StepEnd

_RUNNING: Final = WorkflowState.RUNNING
_STEP_ENDED: Final = EventKind.WORKFLOW_STEP_ENDED
_MAX_ERROR_CHARS: Final = 200
_ENDED_AS: Final[dict[ExecutionState, int]] = {
    ExecutionState.SUCCEEDED: SUCCEEDED,
    ExecutionState.DEAD: DEAD,
    ExecutionState.CANCELLED: CANCELLED,
    ExecutionState.SKIPPED: SKIPPED,
}


class EndedWorkflows:
    """Ended workflows that share retention limits, in the order in which they ended."""

    def __init__(self) -> None:
        self.by_id: OrderedDict[int, Workflow] = OrderedDict()
        self.size = 0
        self.memory_bytes = 0
        self.bytes_by_queue: dict[str, int] = {}
        """The parts of `memory_bytes`, by the queues of the steps."""

    def add(self, workflow: Workflow) -> None:
        """Add the workflow that ended last."""
        self.by_id[workflow.id] = workflow
        self.size += workflow.size
        self.memory_bytes += workflow.memory_bytes
        self._count_by_queue(workflow, 1)

    def remove(self, workflow: Workflow) -> None:
        """Remove a workflow, which must be present."""
        del self.by_id[workflow.id]
        self.size -= workflow.size
        self.memory_bytes -= workflow.memory_bytes
        self._count_by_queue(workflow, -1)

    def _count_by_queue(self, workflow: Workflow, one: int) -> None:
        for queue, usage in workflow.usage.items():
            if usage.size:
                add_count(self.bytes_by_queue, queue, one * usage.size)


class Workflows:
    """The workflows of the replicated state."""

    def __init__(self, memory: MemoryAccount) -> None:
        self._memory = memory
        self.by_id: dict[int, Workflow] = {}
        """By ascending id, including those that are being dropped."""
        self.graphs: dict[int, Graph] = {}
        self.drafts: OrderedDict[int, int] = OrderedDict()
        """The log time of the latest part of each incomplete graph, by graph id, oldest first."""
        self.busy: OrderedDict[int, Workflow] = OrderedDict()
        """The workflows with an agenda, in the order in which they get their turn."""
        self.finished = EndedWorkflows()
        self.failed = EndedWorkflows()
        """Workflows that failed or have a dead step. They are kept like dead letters."""
        self.totals = [0] * len(WorkflowState)
        """How many workflows were created, and how often one ended in each other state."""
        # Derived from the records:
        self.steps_by_job: dict[int, tuple[Subgraph, int]] = {}
        """The inverse of `Subgraph.jobs`."""
        self.running = 0
        self.held = 0
        """Steps of drafts, and the steps of running workflows that are not active."""
        self._ids: list[int] = []
        self._oldest: dict[str, Workflow | None] = {}
        """What `oldest_of` has found since a workflow last changed its state or its steps."""
        self.views: list[WorkflowsView] = []
        """Those of the snapshots in progress."""
        self.stopping: list[tuple[Execution, Scope]] = []
        """Within one entry: occurrences that were asked to stop while their workflows run."""
        self.ended_runs: list[Execution] = []
        """Within one entry: occurrences that have ended without a success, and have steps."""

    def get(self, workflow_id: int) -> Workflow | None:
        """Return a workflow; None if it never existed or retention has removed it."""
        workflow = self.by_id.get(workflow_id)
        return None if workflow is None or workflow.dropping else workflow

    def has_lost(self, run: Execution) -> bool:
        """Return whether a schedule's run has started a workflow that can no longer resume."""
        workflow_id = workflow_id_of(run)
        return workflow_id != 0 and self.get(workflow_id) is None

    def newest_first(self, below: int | None = None) -> Iterator[Workflow]:
        """Yield workflows by descending id, including those that are being dropped."""
        ids = self._ids
        for at in range(len(ids) if below is None else bisect_left(ids, below), 0, -1):
            yield self.by_id[ids[at - 1]]

    def oldest_of(self, queue: str) -> Workflow | None:
        """Return the oldest running workflow that has steps in a queue."""
        # Each large result in a full queue asks this, because the oldest workflow never waits for
        # room.
        if queue not in self._oldest:
            self._oldest[queue] = None
            for workflow in self.by_id.values():
                if workflow.state is _RUNNING and queue in workflow.usage:
                    self._oldest[queue] = workflow
                    break
        return self._oldest[queue]

    def ended_like(self, workflow: Workflow) -> EndedWorkflows:
        """Return the retention list to which an ended workflow belongs."""
        # A cancelled workflow with a dead step is kept like a failed one, because that step can be
        # retried only through its workflow.
        failed = workflow.state is WorkflowState.FAILED or workflow.counts[DEAD] > 0
        return self.failed if failed else self.finished

    def will_change(self, workflow: Workflow, subgraph: Subgraph | None = None) -> None:
        """Call this before changing a workflow, or one of its subgraphs."""
        for view in self.views:
            view.keep(workflow, subgraph)

    def add(self, workflow: Workflow) -> None:
        """Add a workflow without steps whose id is higher than all earlier ones."""
        self.by_id[workflow.id] = workflow
        self._ids.append(workflow.id)
        if workflow.state is _RUNNING:
            self.running += 1

    def remove(self, workflow: Workflow) -> None:
        """Remove an ended workflow that has no steps left."""
        del self.by_id[workflow.id]
        del self._ids[bisect_left(self._ids, workflow.id)]

    def set_state(self, workflow: Workflow, state: WorkflowState) -> None:
        """End a running workflow, or let an ended one run again. No step is active."""
        one = 1 if state is _RUNNING else -1
        self.running += one
        self.held += one * workflow.step_count
        self._memory.count_held(workflow.usage, one)
        workflow.state = state
        self._oldest.clear()

    def count_draft(self, graph: Graph, one: int) -> None:
        """Count a draft that was added (1) or removed (-1)."""
        self.held += one * len(graph.steps)
        self._memory.count_held(graph.usage, one)
        for usage in graph.usage.values():
            self._memory.workflows += one * usage.size

    def attach(self, subgraph: Subgraph) -> None:
        """Add a subgraph to its workflow and its owner."""
        subgraph.workflow.subgraphs[subgraph.number] = subgraph
        if subgraph.owner is not None:
            subgraph.owner.added[subgraph.owner_place] = subgraph
        self._count(subgraph, 1)
        subgraph.graph.users += 1

    def detach(self, subgraph: Subgraph) -> None:
        del subgraph.workflow.subgraphs[subgraph.number]
        if subgraph.owner is not None:
            del subgraph.owner.added[subgraph.owner_place]
        self._count(subgraph, -1)
        self.release_graph(subgraph.graph)

    def release_graph(self, graph: Graph) -> None:
        """Give up one reference to a graph."""
        graph.users -= 1
        if not graph.users:
            del self.graphs[graph.id]

    def _count(self, subgraph: Subgraph, one: int) -> None:
        self._oldest.clear()
        workflow = subgraph.workflow
        graph = subgraph.graph
        states = subgraph.states
        for state in range(STEP_STATES):
            workflow.counts[state] += one * states.count(state)
        if workflow.state is _RUNNING:
            # An active step has a job, which counts toward `max_pending` by itself.
            self.held += one * (len(states) - states.count(ACTIVE))
        for queue in graph.queues:
            add_count(workflow.queues, queue, one)
        workflow.edges += one * graph.edges
        workflow.size += one * (graph.size + len(subgraph.prefix) + subgraph.result_bytes)
        for queue, usage in graph.usage.items():
            self._charge(workflow, queue, one * usage.jobs, one * usage.size)
        if states.count(WAITING) < len(states):
            for place in range(len(states)):
                self._charge_step(subgraph, place, one)

    def _charge_step(self, subgraph: Subgraph, place: int, one: int) -> None:
        """Add (1) or remove (-1) the difference between a step and one that waits."""
        state = subgraph.states[place]
        end = subgraph.ends[place]
        graph = subgraph.graph
        if state != WAITING:
            # A waiting step has reserved the room for its job, which is now charged itself or not
            # needed.
            size = -graph.job_sizes[place]
            if end is not None:
                size += len(end.result) + string_bytes(end.error) + string_bytes(end.reason)
            jobs = -one if state == ACTIVE else 0
            self._charge(subgraph.workflow, graph.steps[place].job.queue, jobs, one * size)

    def _charge(self, workflow: Workflow, queue: str, jobs: int, size: int) -> None:
        add_usage(workflow.usage, queue, jobs, size)
        workflow.memory_bytes += size
        self._memory.workflows += size
        if workflow.state is _RUNNING:
            add_usage(self._memory.held, queue, jobs, size)

    def schedule(self, workflow: Workflow, task: Task) -> None:
        """Add a task to a workflow's agenda."""
        workflow.agenda.append(task)
        self.busy[workflow.id] = workflow

    def set_step(self, subgraph: Subgraph, place: int, state: int, end: StepEnd | None) -> None:
        """Set the state of a step of a running workflow. `end` is None unless it has ended."""
        workflow = subgraph.workflow
        before = subgraph.states[place]
        former = subgraph.ends[place]
        workflow.counts[before] -= 1
        workflow.counts[state] += 1
        self.held += int(before == ACTIVE) - int(state == ACTIVE)
        grown = _size_of(end) - _size_of(former)
        subgraph.result_bytes += grown
        workflow.size += grown
        self._charge_step(subgraph, place, -1)
        subgraph.states[place] = state
        subgraph.ends[place] = end
        self._charge_step(subgraph, place, 1)

    def end_step(
        self, subgraph: Subgraph, place: int, state: int, end: StepEnd, events: EventBatch
    ) -> None:
        """End a step. Its children are notified next, or first the steps that it added start."""
        self.set_step(subgraph, place, state, end)
        step_event(events, _STEP_ENDED, subgraph, place, end.job, end.nominal_ms, end.reason)
        added = subgraph.added.get(place)
        task = (NOTIFY, subgraph.number, place, 0) if added is None else (START, added.number, 0, 0)
        self.schedule(subgraph.workflow, task)

    def execution_ended(self, execution: Execution, events: EventBatch) -> None:
        """End the step of an execution, if it has one. Every end of an execution comes here."""
        found = self.steps_by_job.get(execution.job.id)
        if found is None:
            return
        subgraph, place = found
        assert subgraph.states[place] == ACTIVE, "only an active step has an unfinished job"
        self.will_change(subgraph.workflow, subgraph)
        state = _ENDED_AS[execution.state]
        started_ms = 0
        error = ""
        if execution.tries is not None:
            attempt = execution.latest
            started_ms = attempt.started_ms or attempt.claimed_ms
            if state == DEAD and attempt.error is not None:
                texts = (attempt.error.error_type, attempt.error.message)
                error = ": ".join([text for text in texts if text])[:_MAX_ERROR_CHARS]
        end = StepEnd(
            state != SUCCEEDED,
            execution.reason,
            execution.finished_ms,
            execution.job.id,
            execution.nominal_ms,
            started_ms,
            # The result is copied, because retention may remove the job before its children read
            # it.
            execution.result,
            error,
        )
        self.end_step(subgraph, place, state, end, events)

    def job_dropped(self, job_id: int, resumes_overdue: bool) -> None:
        """Unlink a deleted job from its step, unless the archive could bring it back to replay."""
        found = self.steps_by_job.get(job_id)
        if found is None or (resumes_overdue and found[0].is_overdue(found[1])):
            return
        if found[0].states[found[1]] != DEAD:
            subgraph, place = self.steps_by_job.pop(job_id)
            self.will_change(subgraph.workflow, subgraph)
            subgraph.jobs[place] = 0


def _size_of(end: StepEnd | None) -> int:
    return 0 if end is None else len(end.result) + len(end.error) + len(end.reason)


def shown_error(end: StepEnd) -> str:
    """Return the error of a step. One that fills its limit was cut, so it ends with a mark."""
    return end.error if len(end.error) < _MAX_ERROR_CHARS else f"{end.error[:-1]}…"


def step_event(
    events: EventBatch,
    kind: EventKind,
    subgraph: Subgraph,
    place: int,
    job_id: int,
    nominal_ms: int,
    why: str = "",
) -> None:
    """Record an event of a step. Call it after the change."""
    queue = subgraph.graph.steps[place].job.queue
    name = subgraph.name_of(place)
    state = subgraph.states[place]
    workflow_id = subgraph.workflow.id
    events.add(kind, state, queue, job_id, nominal_ms, workflow_id, 0, 0, name, why)


def workflow_event(events: EventBatch, kind: EventKind, workflow: Workflow) -> None:
    """Record an event of a whole workflow. It names a queue only if the workflow has just one."""
    # An event is shown to those who may read its queue, which must not reveal the other queues.
    queue = min(workflow.queues) if len(workflow.queues) == 1 else ""
    events.add(kind, 0, queue, 0, 0, workflow.id, workflow.step_count, 0, workflow.name, "")


class WorkflowsView:
    """The workflows as of one moment. A record is copied just before it first changes.

    Add it to `Workflows.views` before anything changes, and read workflows by ascending id.
    """

    def __init__(self, workflows: Workflows, end_id: int) -> None:
        """Workflows that are created later have ids from `end_id` on."""
        self.workflows = list(workflows.by_id.values())
        self.graphs = list(workflows.graphs.values())
        self.drafts = [
            # A draft only grows, so its present length is enough to read it as it was.
            (graph_id, since_ms, len(workflows.graphs[graph_id].steps))
            for graph_id, since_ms in workflows.drafts.items()
        ]
        self.busy = list(workflows.busy)
        self.ended = [*workflows.finished.by_id, *workflows.failed.by_id]
        self.totals = workflows.totals.copy()
        self._reading = 0
        self._end_id = end_id
        self._workflows: dict[Workflow, Workflow] = {}
        self._subgraphs: dict[Subgraph, Subgraph] = {}

    def keep(self, workflow: Workflow, subgraph: Subgraph | None) -> None:
        """Copy records that are about to change, unless they are read or copied already."""
        # The workflow that is being read is included, because its subgraphs may still be unread.
        if self._reading <= workflow.id < self._end_id:
            if workflow not in self._workflows:
                self._workflows[workflow] = workflow.copy()
            if subgraph is not None and subgraph not in self._subgraphs:
                self._subgraphs[subgraph] = subgraph.copy()

    def read_workflow(self, workflow: Workflow) -> Workflow:
        """Return a workflow as it was."""
        self._reading = workflow.id
        return self._workflows.pop(workflow, None) or workflow.copy()

    def read_subgraph(self, subgraph: Subgraph) -> Subgraph:
        """Return a subgraph of the workflow that was read last, as it was."""
        return self._subgraphs.pop(subgraph, None) or subgraph.copy()
