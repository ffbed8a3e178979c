"""Creating, cancelling, retrying and ending workflows, and their retention.

Each rule changes the workflow's own record and leaves the work on its steps to the `agenda`.
"""

# Compiled with mypyc.

from collections.abc import Sequence
from typing import Final

from timeball.cluster.state.apply import budget, notification_counts, unused_keys
from timeball.cluster.state.apply.jobs import key_of_tenant
from timeball.cluster.state.apply.retention import (
    allowed_bytes,
    has_spare_schedules,
    is_awaited_by_run,
    keeps_all_dead,
)
from timeball.cluster.state.apply.workflows.graphs import (
    refusal_of_budget,
    refusal_of_graph,
    take_draft,
    take_graph,
)
from timeball.cluster.state.indexes.idempotency_keys import (
    IdempotencyKey,
    OwnedKey,
    digest_of_tenant,
    short_fingerprint,
)
from timeball.cluster.state.indexes.memory import WARNING_PCT
from timeball.cluster.state.indexes.workflows import EndedWorkflows, workflow_event
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.sizes import EXECUTION_BYTES, Usage
from timeball.cluster.state.model.workflows import (
    CANCEL,
    CANCEL_FORCED,
    CANCEL_REQUESTED,
    DROP,
    NOT_CANCELLED,
    RESET,
    START,
    Graph,
    Subgraph,
    Workflow,
    WorkflowState,
)
from timeball.cluster.state.schema import bounds, feature_levels, workflows
from timeball.cluster.state.schema.api_keys import Scope, in_scope
from timeball.cluster.state.schema.definitions import Scheduled
from timeball.cluster.state.schema.operations import CancelWorkflow, CreateWorkflow, RetryWorkflow
from timeball.cluster.state.schema.results import ChangeStatus
from timeball.cluster.state.schema.workflows import StepDefinition, WorkflowResult
from timeball.cluster.state.store import Store

_KEY_SPACE: Final = "workflow:"
"""Takes the place of a queue in the names of idempotency keys. No queue's name has a colon."""
_FINISHED_PART: Final = 32
_FAILED_PART: Final = 16
"""See `retention.allowed_bytes`."""
_END_EVENTS: Final = {
    WorkflowState.SUCCEEDED: EventKind.WORKFLOW_SUCCEEDED,
    WorkflowState.FAILED: EventKind.WORKFLOW_FAILED,
    WorkflowState.CANCELLED: EventKind.WORKFLOW_CANCELLED,
}


def create_workflow(store: Store, operation: CreateWorkflow) -> WorkflowResult:
    """Create a workflow, or return the one that holds its idempotency key."""
    # The draft is taken first, so that a repeat deletes it too.
    graph = take_graph(store, operation.part)
    steps = operation.part.steps if operation.key else ()
    tenants = _tenants_of(store, steps)
    key = _own_key(store, operation.key_scope, operation.key, operation.fingerprint, tenants)
    fingerprint = short_fingerprint(operation.fingerprint)
    earlier = find_keyed(store, operation.key_scope, operation.key, operation.fingerprint, steps)
    if earlier is not None:
        return earlier
    if isinstance(graph, WorkflowResult):
        return graph
    if len(operation.name) > workflows.MAX_NAME_CHARS or len(key) > bounds.MAX_KEY_CHARS:
        return WorkflowResult(ChangeStatus.INVALID)
    refusal = refusal_of_graph(store, graph)
    if refusal is not None:
        return refusal
    for queue in sorted(graph.queues):
        if (status := budget.refusal_for_leftovers(store, queue)) is not None:
            return WorkflowResult(status, 0, queue)
    name = (_KEY_SPACE + operation.key_scope, key)
    queue = budget.charged_queue(store, graph.steps[0].job.queue)
    if key and not budget.has_room_for_key(store, queue, name):
        return WorkflowResult(ChangeStatus.FULL, 0, workflows.KEY_WINDOWS)
    workflow = start_workflow(store, graph, operation.name)
    if key:
        # A window of 0 would mean that the key is held until a job ends.
        window_ms = store.settings.idempotency_window_ms or 1
        record = IdempotencyKey(
            name=name,
            since_ms=store.log_time_ms,
            fingerprint=fingerprint,
            job=workflow.id,
            nominal_ms=0,
            window_ms=window_ms,
            queue=queue,
            has_default_window=bool(queue),
        )
        store.keys.add(OwnedKey(record, "", digest_of_tenant(tenants)) if tenants else record)
    return WorkflowResult(ChangeStatus.CREATED, workflow.id)


def find_keyed(
    store: Store, scope: str, key: str, fingerprint: bytes, steps: Sequence[StepDefinition]
) -> WorkflowResult | None:
    """Return the result of a create whose idempotency key is held; None if it is free.

    `steps` are those of the graph's last part.
    """
    key = _own_key(store, scope, key, fingerprint, _tenants_of(store, steps))
    known = _holder_of_key(store, scope, key, fingerprint)
    if known is None:
        return None
    if known.fingerprint != short_fingerprint(fingerprint):
        return WorkflowResult(ChangeStatus.TAKEN, 0, key)
    return WorkflowResult(ChangeStatus.UNCHANGED, known.job)


def _tenants_of(store: Store, steps: Sequence[StepDefinition]) -> str:
    if store.level < feature_levels.KEYS_OF_TENANTS:
        return ""
    return "\n".join(sorted({step.job.tenant for step in steps if step.job.tenant}))


def _own_key(store: Store, scope: str, key: str, fingerprint: bytes, tenants: str) -> str:
    """Like `jobs.with_own_key`, for a workflow."""
    if not (key and tenants):
        return key
    own = key_of_tenant(key, tenants)
    if _holder_of_key(store, scope, own, fingerprint) is not None:
        return own
    known = _holder_of_key(store, scope, key, fingerprint)
    if known is None or known.fingerprint != short_fingerprint(fingerprint):
        return key
    return key if known.tenant_digest() in (0, digest_of_tenant(tenants)) else own


def _holder_of_key(store: Store, scope: str, key: str, fingerprint: bytes) -> IdempotencyKey | None:
    known = store.keys.find((_KEY_SPACE + scope, key), store.log_time_ms) if key else None
    if known is None and scope and store.level >= feature_levels.KEYS_OF_EITHER_SCOPE:
        # The first request may have come before the caller's API key was limited to queues.
        known = store.keys.find_repeated((_KEY_SPACE, key), fingerprint, store.log_time_ms)
    return known


def start_workflow(
    store: Store,
    graph: Graph,
    name: str,
    started_by: tuple[int, int] | None = None,
    schedule_queue: str = "",
) -> Workflow:
    """Start a run of an accepted graph. It takes one of the entry's job ids."""
    index = store.workflows
    workflow = Workflow(store.number_job(), name, store.log_time_ms)
    workflow.started_by = started_by
    workflow.set_schedule_queue(schedule_queue)
    index.add(workflow)
    index.totals[WorkflowState.RUNNING] += 1
    add_subgraph(store, workflow, graph, None, 0)
    index.schedule(workflow, (START, 0, 0, 0))
    workflow_event(store.events, EventKind.WORKFLOW_CREATED, workflow)
    return workflow


def note_run(store: Store, workflow: Workflow, scheduled: Scheduled | None) -> None:
    """Give a new workflow the time of the execution that started it, if that has one."""
    if scheduled is not None and store.level >= feature_levels.PREVIOUS_SUCCESS:
        assert workflow.started_by is not None
        workflow.time_zone = scheduled.time_zone
        workflow.previous_success_ms = scheduled.previous_success_ms
        if scheduled.time_ms != workflow.started_by[1]:
            workflow.scheduled_ms = scheduled.time_ms


def add_subgraph(
    store: Store, workflow: Workflow, graph: Graph, owner: Subgraph | None, place: int
) -> None:
    """Add a graph's steps to a workflow, all of them waiting."""
    index = store.workflows
    index.will_change(workflow, owner)
    index.graphs[graph.id] = graph
    index.attach(Subgraph(workflow, workflow.subgraphs_made, graph, owner, place))
    workflow.subgraphs_made += 1


def cancel_workflow(store: Store, operation: CancelWorkflow) -> WorkflowResult:
    """Cancel a workflow by its id."""
    workflow = store.workflows.get(operation.workflow)
    if workflow is None:
        return WorkflowResult(ChangeStatus.UNKNOWN)
    degree = CANCEL_FORCED if operation.force else CANCEL_REQUESTED
    changed = cancel(store, workflow, degree, store.scope)
    if changed:
        unused_keys.free_key_of_workflow(store, workflow)
    return WorkflowResult(ChangeStatus.CHANGED if changed else ChangeStatus.UNCHANGED, workflow.id)


def cancel(store: Store, workflow: Workflow, degree: int, scope: Scope) -> bool:
    """Request that a running workflow be cancelled. Return whether that is news."""
    if workflow.state is not WorkflowState.RUNNING or workflow.cancel >= degree:
        return False
    if scope and not all(map(in_scope(scope), workflow.queues)):  # a step has added others
        return False
    store.workflows.will_change(workflow)
    workflow.cancel = degree
    # The agenda cancels the steps later, and must stay within the queues of this API key.
    workflow.scope = scope
    store.workflows.schedule(workflow, (CANCEL, 0, 0, 0))
    workflow_event(store.events, EventKind.WORKFLOW_CANCEL_REQUESTED, workflow)
    return True


def retry_workflow(store: Store, operation: RetryWorkflow) -> WorkflowResult:
    """Let a failed or cancelled workflow run again, from its failed steps."""
    index = store.workflows
    workflow = index.get(operation.workflow)
    if workflow is None:
        return WorkflowResult(ChangeStatus.UNKNOWN)
    if workflow.state is WorkflowState.RUNNING:
        return WorkflowResult(ChangeStatus.BEGUN, workflow.id)
    if workflow.state is WorkflowState.SUCCEEDED:
        return WorkflowResult(ChangeStatus.UNCHANGED, workflow.id)
    if not budget.has_room(store, workflow.step_count):
        return WorkflowResult(ChangeStatus.FULL, workflow.id, workflows.PENDING)
    # The definitions of the steps are still charged, so only their executions need room.
    demand = {
        queue: Usage(usage.jobs, usage.jobs * EXECUTION_BYTES)
        for queue, usage in workflow.usage.items()
    }
    refusal = refusal_of_budget(store, demand)
    if refusal is not None:
        return WorkflowResult(refusal.status, workflow.id)
    index.will_change(workflow)
    index.ended_like(workflow).remove(workflow)
    index.set_state(workflow, WorkflowState.RUNNING)
    workflow.cancel = NOT_CANCELLED
    workflow.finished_ms = 0
    workflow.retries += 1
    index.schedule(workflow, (RESET, 0, 0, 0))
    workflow_event(store.events, EventKind.WORKFLOW_RETRIED, workflow)
    return WorkflowResult(ChangeStatus.CHANGED, workflow.id)


def end_workflow(store: Store, workflow: Workflow) -> None:
    """End a workflow that has no open step and no agenda."""
    index = store.workflows
    state = WorkflowState.SUCCEEDED
    # A cancel that came too late to stop any step leaves the workflow succeeded.
    if workflow.subgraphs[0].failed:
        state = WorkflowState.CANCELLED if workflow.cancel else WorkflowState.FAILED
    index.set_state(workflow, state)
    workflow.finished_ms = store.log_time_ms
    index.ended_like(workflow).add(workflow)
    index.totals[state] += 1
    store.ended_workflows.append(workflow)
    workflow_event(store.events, _END_EVENTS[state], workflow)
    if state is WorkflowState.FAILED and store.notification_rules:
        notification_counts.workflow_failed(store, workflow)


def trim_workflows(store: Store) -> None:
    """Delete an abandoned draft, and begin to drop ended workflows that exceed a limit."""
    index = store.workflows
    settings = store.settings
    now_ms = store.log_time_ms
    if index.drafts:
        oldest = next(iter(index.drafts))
        if index.drafts[oldest] + workflows.DRAFT_KEPT_MS <= now_ms:
            take_draft(store, oldest)
    if index.finished.size:
        gone_ms = now_ms - settings.keep_finished_ms
        _trim(store, index.finished, settings.keep_finished, settings.keep_finished_bytes, gone_ms)
    if index.failed.size:
        # Like dead letters, failed workflows have no age limit here, so that they can be retried.
        _trim(store, index.failed, settings.keep_dead, settings.keep_dead_bytes, -1)
    if store.memory.used > store.memory.retention_limit:
        _trim_to_budget(store, index.finished, _FINISHED_PART)
        # Ended schedules are missed less, so they go first unless memory is short.
        if (_is_short(store) or not has_spare_schedules(store)) and not keeps_all_dead(store):
            _trim_to_budget(store, index.failed, _FAILED_PART)


def _is_short(store: Store) -> bool:
    return store.memory.used * 100 > store.memory.limit * WARNING_PCT


def _trim_to_budget(store: Store, ended: EndedWorkflows, part: int) -> None:
    """The last workflow is spared, unless it takes the room of new work."""
    by_id = ended.by_id
    allowed = allowed_bytes(store, ended.memory_bytes, part)
    spared = int(not _is_short(store))
    for _ in range(min(bounds.TRIM_STEP + len(store.touched), len(by_id) - spared)):
        if ended.memory_bytes <= allowed:
            return
        _drop_oldest(store, ended, by_id[next(iter(by_id))])


def _trim(store: Store, ended: EndedWorkflows, most: int, most_bytes: int, gone_ms: int) -> None:
    """The size limit spares the last workflow, so that even a huge one can be read and retried."""
    by_id = ended.by_id
    for _ in range(min(bounds.TRIM_STEP + len(store.touched), len(by_id))):
        oldest = by_id[next(iter(by_id))]
        fits = len(by_id) <= most and (ended.size <= most_bytes or len(by_id) == 1)
        if fits and oldest.finished_ms > gone_ms:
            return
        _drop_oldest(store, ended, oldest)


def _drop_oldest(store: Store, ended: EndedWorkflows, oldest: Workflow) -> None:
    if is_awaited_by_run(store, oldest):
        # A replayed run will resume it, and would otherwise start all its steps again.
        ended.by_id.move_to_end(oldest.id)
    else:
        begin_drop(store, oldest)


def begin_drop(store: Store, workflow: Workflow) -> None:
    """Begin to delete an ended workflow. A large one takes several entries."""
    index = store.workflows
    index.will_change(workflow)
    index.ended_like(workflow).remove(workflow)
    workflow.dropping = True
    index.schedule(workflow, (DROP, 0, 0, 0))
