"""Recurring jobs that start a workflow for each occurrence.

No worker receives such an occurrence. The entry that creates its workflow also leases it to that
workflow, whose id is the attempt's worker, and the entry that ends the workflow ends the attempt.
The occurrence is therefore active for exactly as long as the whole run, and the rules for overlap,
catch-up, pauses and dead letters apply to it unchanged.

The steps are stored in the job's options, so they change atomically with the rest of its
definition.
"""

import msgspec

from timeball.cluster.state.apply import leases, retention
from timeball.cluster.state.apply.dead_letters import replay_dead
from timeball.cluster.state.apply.durable import overdue
from timeball.cluster.state.apply.executions import lease_execution
from timeball.cluster.state.apply.workflows import lifecycle, steps
from timeball.cluster.state.apply.workflows.graphs import refusal_of_graph, take_graph
from timeball.cluster.state.model import workflows as step_states
from timeball.cluster.state.model.attempts import Attempt
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.expiry import expires_by
from timeball.cluster.state.model.records import Execution, ExecutionState
from timeball.cluster.state.model.scheduled_times import scheduled_of
from timeball.cluster.state.model.timetables import own_line_of, runs_in_line, waits
from timeball.cluster.state.model.workflows import (
    CANCEL_REQUESTED,
    ID_PREFIX,
    Subgraph,
    Workflow,
    WorkflowState,
    workflow_id_of,
)
from timeball.cluster.state.schema import bounds, feature_levels, operations
from timeball.cluster.state.schema.definitions import ALLOW
from timeball.cluster.state.schema.results import NO_ROOM, ChangeStatus, ItemResult
from timeball.cluster.state.schema.workflows import OVERLAP, GraphPart, WorkflowResult, decode_steps
from timeball.cluster.state.store import Store

# The error types of an occurrence's attempts.
FAILED = "WorkflowFailed"
CANCELLED = "WorkflowCancelled"
REFUSED = "WorkflowRefused"

_NO_WORKFLOW = "workflow"
"""The worker of an attempt whose workflow could not be created."""
_STOPPED_AS = {
    step_states.CANCELLED: ExecutionState.CANCELLED,
    step_states.SKIPPED: ExecutionState.SKIPPED,
}


def start_runs(store: Store, operation: operations.StartWorkflowRuns) -> list[bool]:
    """Start the workflow of each occurrence that a worker could claim if it were a plain one."""
    return [_start_run(store, *occurrence) for occurrence in operation.executions]


def _start_run(store: Store, job_id: int, nominal_ms: int) -> bool:
    execution = store.execution_to_change(job_id, nominal_ms)
    if execution is None or execution.job.options.workflow is None:
        return False
    # The leader has chosen from an older state, so the conditions of a claim are checked again.
    if execution.state is not ExecutionState.SCHEDULED or waits(execution, store.level):
        return False
    if execution.due_ms > store.log_time_ms or expires_by(execution, store.log_time_ms):
        return False
    workflow = store.workflows.get(workflow_id_of(execution))
    if workflow is None:
        result = _create(store, execution)
        workflow = store.workflows.get(result.id)
    else:  # its dead letter was replayed, which resumes the run
        result = lifecycle.retry_workflow(store, operations.RetryWorkflow(workflow.id))
    # Even a refused run is leased, because only an attempt can record the error and be retried.
    _lease_to_workflow(store, execution, workflow)
    # This follows the lease, because that determines the run's previous success.
    if workflow is not None and result.status is ChangeStatus.CREATED:
        lifecycle.note_run(store, workflow, scheduled_of(execution))
    # A refusal fails an attempt, so the job's retry policy decides when to try again.
    if workflow is None or result.status in NO_ROOM:
        _fail(store, execution, REFUSED, _why_refused(result), final=False)
    elif workflow.state is WorkflowState.SUCCEEDED:  # it was retried apart from its occurrence
        end_run(store, workflow)
    return True


def _create(store: Store, execution: Execution) -> WorkflowResult:
    job = execution.job
    assert job.options.workflow is not None
    try:
        graph = take_graph(store, GraphPart(decode_steps(job.options.workflow.steps)))
    # The steps are stored as bytes, and a rule that raises would halt every node.
    except msgspec.DecodeError, UnicodeDecodeError:
        return WorkflowResult(ChangeStatus.INVALID)
    if isinstance(graph, WorkflowResult):
        return graph
    refusal = refusal_of_graph(store, graph)
    if refusal is not None:
        return refusal
    name = "" if job.recurrence is None else job.recurrence.name
    workflow = lifecycle.start_workflow(
        store, graph, name, (job.id, execution.nominal_ms), job.queue
    )
    return WorkflowResult(ChangeStatus.CREATED, workflow.id)


def _why_refused(result: WorkflowResult) -> str:
    if result.status is ChangeStatus.DRAINING:
        return "the queue of one of the steps is draining"
    if result.status is ChangeStatus.INVALID:
        return "the steps are invalid"
    if result.status in (ChangeStatus.NO_MEMORY, ChangeStatus.OVER_MEMORY_SHARE):
        return "the cluster's memory budget has no room for the steps"
    if result.status in (ChangeStatus.OVER_QUOTA, ChangeStatus.OVER_PENDING_SHARE):
        return "the queue of one of the steps is at its quota, or at its share of `max_pending`"
    return "the cluster has no room for the steps: it is at `max_pending` or a limit on queues"


def _lease_to_workflow(store: Store, execution: Execution, workflow: Workflow | None) -> None:
    """Lease an occurrence to its workflow. The lease needs no heartbeats."""
    job = execution.job
    token = store.number_tokens(1)
    holder = _NO_WORKFLOW if workflow is None else f"{ID_PREFIX}{workflow.id}"
    number = execution.latest.number + 1 if execution.token else 1
    lease_execution(store, execution, token)
    execution.attempts_used += 1
    attempt = Attempt(token, holder, bounds.MAX_DURATION_MS, store.log_time_ms, number)
    earlier = execution.attempts[1 - bounds.ATTEMPTS_KEPT :]
    execution.tries = (*earlier, attempt) if earlier else attempt
    store.recharge(execution)
    store.counters.claimed += 1
    store.events.of_execution(execution, EventKind.LEASED)
    leases.start(store, operations.Start([(job.id, execution.nominal_ms, token)]))


def end_run(store: Store, workflow: Workflow) -> None:
    """End the occurrence that an ended workflow holds, if it holds one."""
    execution = _occurrence_of(store, workflow)
    if execution is None or execution.state is not ExecutionState.RUNNING:
        return
    store.will_change(execution)
    holder = execution.latest.worker
    if workflow.state is WorkflowState.SUCCEEDED:
        success = operations.Success(execution.job.id, execution.nominal_ms, execution.token)
        leases.succeed_one(store, success)
    elif workflow.state is WorkflowState.CANCELLED:
        # With this, the failure ends the occurrence as cancelled, and not as a dead letter.
        execution.cancel_requested = True
        _fail(store, execution, CANCELLED, f"workflow {holder} was cancelled", final=True)
    else:
        # The failure is final, because the steps have had their own retries.
        _fail(store, execution, FAILED, f"a step of workflow {holder} failed", final=True)


def _fail(
    store: Store, execution: Execution, error_type: str, message: str, *, final: bool
) -> None:
    failure = operations.Failure(
        execution.job.id,
        execution.nominal_ms,
        execution.token,
        error_type,
        message,
        non_retryable=final,
    )
    leases.fail(store, operations.Fail([failure]))


def cancel_runs(store: Store) -> None:
    """Cancel the workflows of the occurrences that this entry asked to stop."""
    stopping = store.workflows.stopping
    for execution, scope in stopping:
        workflow = store.workflows.get(workflow_id_of(execution))
        if workflow is not None:
            lifecycle.cancel(store, workflow, CANCEL_REQUESTED, scope)
    stopping.clear()


def restore_unused_steps(store: Store) -> None:
    """Give their own end back to the overdue steps of the runs that this entry has ended.

    A run's replay makes such a step a dead letter ahead of the retry of its workflow. If the run
    ends before that retry, the workflow and the archives still have it as cancelled or skipped.
    """
    ended_runs = store.workflows.ended_runs
    if store.level >= feature_levels.UNUSED_STEPS:
        for run in ended_runs:
            workflow = store.workflows.get(workflow_id_of(run))
            if workflow is not None:
                for subgraph in workflow.subgraphs.values():
                    _restore_steps(store, subgraph)
    ended_runs.clear()


def _restore_steps(store: Store, subgraph: Subgraph) -> None:
    for place, job_id in enumerate(subgraph.jobs):
        ended_as = _STOPPED_AS.get(subgraph.states[place])
        if ended_as is None:
            continue
        letter = steps.dead_letter(store, job_id)
        if letter is not None and not retention.will_resume(store, letter):
            retention.settle_finished(store)  # this entry may also have made it dead
            overdue.make_stopped(store, letter, ended_as)


def retry_workflow(store: Store, operation: operations.RetryWorkflow) -> WorkflowResult:
    """Retry any workflow. If it is a schedule's run, its dead occurrence is active again."""
    workflow = store.workflows.get(operation.workflow)
    if workflow is None:
        return WorkflowResult(ChangeStatus.UNKNOWN)
    retriable = workflow.state in (WorkflowState.FAILED, WorkflowState.CANCELLED)
    # A retry starts steps at once, without waiting in its schedule's line, so it must be refused.
    if retriable and _would_overlap(store, workflow):
        return WorkflowResult(ChangeStatus.BEGUN, workflow.id, OVERLAP)
    result = lifecycle.retry_workflow(store, operation)
    if result.status is not ChangeStatus.CHANGED:
        return result
    workflow.scope = store.scope
    if (execution := _occurrence_of(store, workflow)) is not None:
        store.will_change(execution)
        dead = execution.state is ExecutionState.DEAD
        if dead and replay_dead(store, execution) is ItemResult.ACCEPTED:
            _lease_to_workflow(store, execution, workflow)
    return result


def _would_overlap(store: Store, workflow: Workflow) -> bool:
    """Whether a workflow is a run of a schedule, and others that have begun fill its line."""
    job_id, nominal_ms = workflow.started_by or (0, 0)
    job = store.jobs.get(job_id)
    if job is None or job.options.workflow is None or job.recurrence is None:
        return False
    run = store.execution(job_id, nominal_ms)
    backfills = None if run is None else own_line_of(run)
    if backfills is not None:
        return len(backfills.begun.keys() - {nominal_ms}) >= backfills.at_once
    others = [x for x in runs_in_line(job.recurrence, store.level) if x.nominal_ms != nominal_ms]
    return job.recurrence.timetable.overlap != ALLOW and any(one.token for one in others)


def _occurrence_of(store: Store, workflow: Workflow) -> Execution | None:
    """Return the occurrence whose latest attempt is this workflow."""
    execution = None if workflow.started_by is None else store.execution(*workflow.started_by)
    return execution if execution is not None and workflow_id_of(execution) == workflow.id else None
