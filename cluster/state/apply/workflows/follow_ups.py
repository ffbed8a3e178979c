"""Completions that create jobs or steps.

The follow-ups and the success are one operation under one fencing token. Either all of them are
applied or none is, so follow-ups exist exactly once for an accepted completion. They
pass the checks of `jobs.create` once, together, before anything changes.

A refusal ends the attempt. Rejecting only the report would leave the worker nothing to do but wait
for its lease to expire.
"""

# Compiled with mypyc.

from collections.abc import Sequence

from timeball.cluster.state.apply import budget, jobs, leases
from timeball.cluster.state.apply.durable.backpressure import note_follow_ups, refusal_of_follow_ups
from timeball.cluster.state.apply.workflows.graphs import take_graph
from timeball.cluster.state.apply.workflows.lifecycle import add_subgraph, note_run, start_workflow
from timeball.cluster.state.indexes.idempotency_keys import KeyName, short_fingerprint
from timeball.cluster.state.indexes.workflows import step_event
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.scheduled_times import scheduled_of
from timeball.cluster.state.model.sizes import EXECUTION_BYTES, Usage, add_usage, new_job_bytes
from timeball.cluster.state.model.workflows import Graph, Subgraph
from timeball.cluster.state.schema import feature_levels, workflows
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.operations import NewJob, SucceedWithFollowUps
from timeball.cluster.state.schema.results import ChangeStatus, ItemResult
from timeball.cluster.state.schema.workflows import WorkflowResult
from timeball.cluster.state.store import Store


def succeed_with_follow_ups(
    store: Store, operation: SucceedWithFollowUps
) -> ItemResult | WorkflowResult:
    """Return the verdict on the success, or why the follow-ups are refused and nothing changed."""
    success = operation.success
    # The draft is taken first, so that even a rejected report deletes it.
    graph = None if operation.steps is None else take_graph(store, operation.steps)
    verdict = leases.check_success(store, success)
    if verdict is not ItemResult.ACCEPTED:
        return verdict
    if isinstance(graph, WorkflowResult):
        return graph
    execution = store.execution(success.job, success.nominal_ms)
    assert execution is not None
    of_result = leases.result_verdict(store, execution, success.result)
    # Without room, `succeed_one` only releases the lease, so no follow-up is created.
    if of_result is ItemResult.NO_ROOM:
        return leases.succeed_one(store, success)
    step = store.workflows.steps_by_job.get(success.job)
    new_jobs = [jobs.with_own_key(store, new) for new in operation.jobs]
    refusal = _refusal_of_jobs(store, new_jobs, success.job)
    if refusal is None and graph is not None and step is not None:
        refusal = _refusal_of_growth(step[0], graph)
    # A step that ends begins to count toward `max_pending`.
    refusal = refusal or _refusal_of_cluster(
        store, execution, operation.jobs, graph, int(step is not None)
    )
    if refusal is None and of_result is not ItemResult.ACCEPTED:
        refusal = WorkflowResult(ChangeStatus.NO_MEMORY)
    if refusal is not None and refusal.status in (ChangeStatus.FULL, ChangeStatus.NO_MEMORY):
        # The leader lets such a completion through if its queue stalls.
        note_follow_ups(store, execution, _demand(operation.jobs, graph))
    refusal = refusal or _refusal_of_size(store, execution, operation, graph)
    if refusal is not None:
        return refusal
    if graph is not None and step is not None:  # before the step ends, so that its children wait
        subgraph, place = step
        add_subgraph(store, subgraph.workflow, graph, subgraph, place)
        kind = EventKind.WORKFLOW_STEPS_ADDED
        step_event(store.events, kind, subgraph, place, success.job, success.nominal_ms)
    scheduled = scheduled_of(execution)  # the success may drop a part of it
    # The added steps may have taken the room since the check, and the success must not fail now. It
    # precedes the jobs, because it frees a key that one of them may take.
    verdict = leases.succeed_one(store, success, has_room=True)
    for new in new_jobs:
        if new.idempotency_key and jobs.holder_of_key(store, new) is not None:
            store.counters.duplicates += 1
        else:
            jobs.create_accepted(store, new)
    if graph is not None and step is None:
        workflow = start_workflow(store, graph, "", (success.job, success.nominal_ms))
        note_run(store, workflow, scheduled)
    return verdict


def _refusal_of_jobs(
    store: Store, new_jobs: Sequence[NewJob], job_id: int
) -> WorkflowResult | None:
    """Check each job and its key, as if `job_id` had succeeded and the earlier jobs existed.

    A job may pass a key that it holds until its end to its own follow-up.
    """
    fingerprints: dict[KeyName, int] = {}
    job = store.jobs.get(job_id)
    assert job is not None
    is_last = job.recurrence is None or (job.recurrence.ended and len(job.recurrence.live) == 1)
    freed = store.keys.kept(job_id) if is_last else None
    more_held = 0 if freed is None else -1
    for new in new_jobs:
        if not jobs.is_valid_one_shot(store, new):
            return WorkflowResult(ChangeStatus.INVALID)
        if not new.idempotency_key:
            continue
        name = jobs.name_of_key(new)
        known = jobs.holder_of_key(store, new)
        earlier = fingerprints.get(name) if known is None or known is freed else known.fingerprint
        if earlier is not None:
            is_foreign = known and jobs.is_of_other_owner(store, known, new, new.options)
            if is_foreign or jobs.status_of_repeat(new, earlier) is not CreateStatus.DUPLICATE:
                return WorkflowResult(ChangeStatus.TAKEN, 0, new.idempotency_key)
        elif new.key_rule is not None and new.key_rule.until_ended:
            more_held += 1
            if not budget.can_hold_keys(store, new.queue, more_held):
                return WorkflowResult(ChangeStatus.FULL, 0, workflows.KEYS)
        elif not budget.has_room_for_key(store, new.queue, name, is_follow_up=True):
            return WorkflowResult(ChangeStatus.FULL, 0, workflows.KEY_WINDOWS)
        fingerprints[name] = short_fingerprint(new.fingerprint)
    return None


def _refusal_of_growth(subgraph: Subgraph, graph: Graph) -> WorkflowResult | None:
    workflow = subgraph.workflow
    if subgraph.prefix.count("/") >= workflows.MAX_DEPTH:
        return WorkflowResult(ChangeStatus.INVALID, workflow.id, workflows.DEPTH)
    if (
        workflow.step_count + len(graph.steps) > workflows.MAX_WORKFLOW_STEPS
        or workflow.edges + graph.edges > workflows.MAX_WORKFLOW_EDGES
        or len(graph.queues.union(workflow.queues)) > workflows.MAX_WORKFLOW_QUEUES
    ):
        return WorkflowResult(ChangeStatus.INVALID, workflow.id, workflows.SIZE)
    return None


def _refusal_of_size(
    store: Store, execution: Execution, operation: SucceedWithFollowUps, graph: Graph | None
) -> WorkflowResult | None:
    """Follow-ups may use the margin. One that only takes its job's place needs no room."""
    demand = _demand(operation.jobs, graph)
    if graph is None and len(operation.jobs) == 1:
        job = execution.job
        own = demand.get(job.queue) if job.recurrence is None else None
        if own is not None and budget.may_grow(store, job.queue, own.size - job.size):
            return None
        # A chain of jobs must go on in a full queue, which it does not make any fuller.
        is_no_larger = own is not None and own.size - EXECUTION_BYTES <= job.size
        if is_no_larger and store.level >= feature_levels.DRAINING_BUDGET:
            return None
    status = refusal_of_follow_ups(store, execution, demand)
    return None if status is None else WorkflowResult(status)


def _demand(new_jobs: Sequence[NewJob], graph: Graph | None) -> dict[str, Usage]:
    demand: dict[str, Usage] = {}
    for new in new_jobs:
        add_usage(demand, new.queue, 1, new_job_bytes(new))
    if graph is not None:
        for queue, usage in graph.usage.items():
            add_usage(demand, queue, usage.jobs, usage.size)
    return demand


def _refusal_of_cluster(
    store: Store, execution: Execution, new_jobs: Sequence[NewJob], graph: Graph | None, extra: int
) -> WorkflowResult | None:
    queues = {new.queue for new in new_jobs}
    requirements: set[tuple[str, tuple[str, ...]]] = set()
    for new in new_jobs:
        if new.options is not None and new.options.requires:
            requirements.add((new.queue, new.options.requires))
    count = len(new_jobs) + extra
    if graph is not None:
        count += len(graph.steps)
        queues |= graph.queues
        requirements |= graph.requirements
    # A draining queue takes the follow-ups of its own jobs, which could not finish otherwise.
    own = execution.job.queue if store.level >= feature_levels.DRAINING_FOLLOW_UPS else ""
    return budget.capacity_refusal_of_all(store, count, queues, requirements, own)
