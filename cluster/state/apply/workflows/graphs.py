"""Builds graphs from their parts, and decides whether the cluster accepts their steps.

A graph that exceeds one entry is uploaded as a draft. A draft has no effect, so the operation that
brings the last part creates everything or nothing. A refusal deletes the draft, and so does time.

The leader sorts the steps so that parents come first, which makes a cycle impossible to write into
the log. If it fails during an upload, the client repeats its request with a new draft.
"""

# Compiled with mypyc.

from timeball.cluster.state.apply import budget
from timeball.cluster.state.apply.durable.backpressure import note_follow_ups, refusal_of_follow_ups
from timeball.cluster.state.apply.jobs import is_valid_one_shot
from timeball.cluster.state.model.sizes import Usage
from timeball.cluster.state.model.workflows import Graph
from timeball.cluster.state.schema import workflows
from timeball.cluster.state.schema.operations import UploadGraph
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.workflows import GraphPart, StepDefinition, WorkflowResult
from timeball.cluster.state.store import Store


def upload_graph(store: Store, operation: UploadGraph) -> WorkflowResult:
    """Start or extend a draft."""
    graph = take_graph(store, operation.part)
    if isinstance(graph, WorkflowResult):
        return graph
    follows = operation.follows
    execution = None if follows is None else store.execution(follows[0], follows[1])
    # Each part is checked, because a draft holds memory before it is a workflow.
    if not budget.has_room(store, len(graph.steps)):
        if execution is not None:
            note_follow_ups(store, execution, graph.usage)
        return WorkflowResult(ChangeStatus.FULL, 0, workflows.PENDING)
    if execution is None:
        status = budget.refusal_of_all(store, graph.usage)
    else:
        # A completion's steps may use the queue's margin, because they let a running job end.
        status = refusal_of_follow_ups(store, execution, graph.usage)
    if status is not None:
        return WorkflowResult(status)
    index = store.workflows
    index.graphs[graph.id] = graph
    index.drafts[graph.id] = store.log_time_ms
    index.count_draft(graph, 1)
    return WorkflowResult(ChangeStatus.CREATED, graph.id)


def take_graph(store: Store, part: GraphPart) -> Graph | WorkflowResult:
    """Return the graph that ends with `part`, or a refusal. Either way it is not in the state."""
    graph = take_draft(store, part.draft) if part.draft else Graph(store.number_job())
    # The draft has expired or lacks a part. The status is one that makes the client try again.
    if graph is None or len(graph.steps) != part.start:
        return WorkflowResult(ChangeStatus.FULL, 0, workflows.DRAFT)
    for step in part.steps:
        if not is_valid_step(store, graph, step):
            return WorkflowResult(ChangeStatus.INVALID)
        graph.append(step)
    if (
        not 0 < len(graph.steps) <= workflows.MAX_GRAPH_STEPS
        or graph.edges > workflows.MAX_GRAPH_EDGES
        or len(graph.queues) > workflows.MAX_WORKFLOW_QUEUES
        or len(graph.requirements) > workflows.MAX_GRAPH_REQUIREMENTS
    ):
        return WorkflowResult(ChangeStatus.INVALID, 0, workflows.SIZE)
    return graph


def take_draft(store: Store, graph_id: int) -> Graph | None:
    """Remove a draft from the state and return it; None if there is no such draft."""
    index = store.workflows
    if index.drafts.pop(graph_id, None) is None:
        return None
    graph = index.graphs.pop(graph_id)
    index.count_draft(graph, -1)
    return graph


def is_valid_step(store: Store, graph: Graph, step: StepDefinition) -> bool:
    """Check the next step of a graph. Parents must come first, so no cycle can be written."""
    name = step.name
    after = step.after
    job = step.job
    return (
        0 < len(name) <= workflows.MAX_NAME_CHARS
        # A slash separates the name of an added step from that of the step which added it.
        and "/" not in name
        and name not in graph.places
        and step.when in workflows.WHENS
        and (not after or (min(after) >= 0 and max(after) < len(graph.steps)))
        and (len(after) < 2 or len(set(after)) == len(after))
        # With a key or a debounce, a step might not get a job of its own.
        and not job.idempotency_key
        and (job.options is None or job.options.debounce is None)
        and is_valid_one_shot(store, job)
    )


def refusal_of_budget(store: Store, demand: dict[str, Usage]) -> WorkflowResult | None:
    """Return why the memory budget or a queue's quota has no room for new work, if it has none."""
    status = budget.refusal_of_all(store, demand)
    return None if status is None else WorkflowResult(status)


def refusal_of_graph(store: Store, graph: Graph) -> WorkflowResult | None:
    """Return why the cluster does not accept a new workflow, if it does not.

    A step is checked only here. Its job is created whatever holds later, so it is never stranded.
    """
    refusal = budget.capacity_refusal_of_all(
        store, len(graph.steps), graph.queues, graph.requirements
    )
    return refusal or refusal_of_budget(store, graph.usage)
