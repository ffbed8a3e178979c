"""The rules for one step: whether it runs, and how it is cancelled, reset and dropped."""

# Compiled with mypyc.

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply import reactions
from timeball.cluster.state.apply.dead_letters import replay_dead
from timeball.cluster.state.apply.durable import overdue
from timeball.cluster.state.apply.durable.endings import child_of
from timeball.cluster.state.apply.durable.tables import table_of
from timeball.cluster.state.apply.jobs import cancel_job, create_accepted
from timeball.cluster.state.apply.longer_timeouts import next_step_timeout_ms
from timeball.cluster.state.apply.retention import RETENTION, delete_dead
from timeball.cluster.state.indexes.workflows import step_event
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.expiry import OUT_OF_TIME
from timeball.cluster.state.model.records import RUN_OVERDUE, Execution, ExecutionState, JobState
from timeball.cluster.state.model.scheduled_times import with_scheduled
from timeball.cluster.state.model.workflows import (
    ACTIVE,
    CANCEL_FORCED,
    CANCELLED,
    NO_FAILURE,
    NOT_CANCELLED,
    PARENT_FAILED,
    PARENT_SKIPPED,
    SKIPPED,
    WAITING,
    WORKFLOW_CANCELLED,
    Subgraph,
)
from timeball.cluster.state.schema import feature_levels, workflows
from timeball.cluster.state.schema.results import ItemResult
from timeball.cluster.state.schema.workflows import StepEnd
from timeball.cluster.state.store import Store

WORKFLOW_RETRIED: Final = "workflow_retried"
"""The event reason for a dead letter that a retry replaced by a new job."""
_ON_SUCCESS: Final[int] = workflows.ON_SUCCESS
_ON_FAILURE: Final[int] = workflows.ON_FAILURE
_RELEASED: Final = EventKind.WORKFLOW_STEP_RELEASED


def decide(store: Store, subgraph: Subgraph, place: int, former: StepEnd | None = None) -> None:
    """Run, skip or cancel a waiting step whose parents have all ended.

    `former` is how the step had ended, if a retry has just reset it.
    """
    assert subgraph.states[place] == WAITING
    steps = subgraph.graph.steps
    # The cause is a parent's position plus 1: positive if it failed, negative if it was skipped.
    cause = subgraph.causes[place]
    when = steps[place].when
    # Steps that would not have run anyway are skipped first, so a cancel does not fail them.
    if when == _ON_SUCCESS and cause < 0:
        reason = f"{PARENT_SKIPPED}:{steps[-cause - 1].name}"
        _end_unrun(store, subgraph, place, SKIPPED, reason, failed=False)
    elif when == _ON_FAILURE and cause <= 0:
        _end_unrun(store, subgraph, place, SKIPPED, NO_FAILURE, failed=False)
    elif _is_cancelled(subgraph, when):
        _end_unrun(store, subgraph, place, CANCELLED, WORKFLOW_CANCELLED, failed=True)
    elif when == _ON_SUCCESS and cause > 0:
        reason = f"{PARENT_FAILED}:{steps[cause - 1].name}"
        # It counts as failed, so that the failure reaches its descendants and a retry reopens it.
        _end_unrun(store, subgraph, place, SKIPPED, reason, failed=True)
    else:
        _release(store, subgraph, place, former)


def _is_cancelled(subgraph: Subgraph, when: int) -> bool:
    degree = subgraph.workflow.cancel
    # Steps for failures and clean-ups run after an ordinary cancel, to undo what was done.
    return degree == CANCEL_FORCED or (degree != NOT_CANCELLED and when == _ON_SUCCESS)


def _end_unrun(
    store: Store, subgraph: Subgraph, place: int, state: int, reason: str, *, failed: bool
) -> None:
    _unlink(store, subgraph, place, WORKFLOW_RETRIED)
    end = StepEnd(failed, reason, store.log_time_ms)
    store.workflows.end_step(subgraph, place, state, end, store.events)
    reactions.step_ended(store, subgraph, place, reason)


def _release(store: Store, subgraph: Subgraph, place: int, former: StepEnd | None) -> None:
    index = store.workflows
    holder = _dead_holder(store, subgraph, place)
    execution = _replayed(store, subgraph, place) if subgraph.jobs[place] else None
    if execution is None:
        new = subgraph.graph.steps[place].job
        if 0 < new.first_ms <= store.log_time_ms:  # its expiry counts from now, not from then
            new = replace(new, first_ms=0)
        if former is not None and store.level >= feature_levels.LONGER_TIMEOUTS:
            timeout_ms = next_step_timeout_ms(store.declarations.tasks, new, former)
            new = replace(new, timeout_ms=timeout_ms)
        new = with_scheduled(new, subgraph.workflow.scheduled, store.level)
        execution = create_accepted(store, new)
        if holder is not None and execution.state is ExecutionState.SCHEDULED:
            table_of(store, execution)
            store.durable.keys.add(execution)  # it goes first, as a replay would
        elif subgraph.graph.steps[place].when != _ON_SUCCESS:
            _borrow_key(store, subgraph, execution)
        subgraph.jobs[place] = execution.job.id
        index.steps_by_job[execution.job.id] = (subgraph, place)
    index.set_step(subgraph, place, ACTIVE, None)
    step_event(store.events, _RELEASED, subgraph, place, execution.job.id, execution.nominal_ms)
    if execution.state is not ExecutionState.SCHEDULED:  # it expired before it was due
        # It ended before it was linked to the step, so its end has not reached the workflow.
        index.execution_ended(execution, store.events)


def _borrow_key(store: Store, subgraph: Subgraph, clean_up: Execution) -> None:
    """Let a clean-up step pass its workflow's dead letters, whose retry has to wait for its end."""
    job = clean_up.job
    if clean_up.state is not ExecutionState.SCHEDULED:
        return
    holders = store.durable.keys.dead_holders_of(job.queue, job.options.concurrency_key)
    for holder in sorted(holders):  # the latest wins: it may have borrowed from an earlier one
        step = store.workflows.steps_by_job.get(holder[0])
        if step is not None and step[0].workflow is subgraph.workflow:
            table_of(store, clean_up).key_lender = holder


def _replayed(store: Store, subgraph: Subgraph, place: int) -> Execution | None:
    """Replay a retried step's dead letter, so that its execution id and attempts continue."""
    ended = child_of(store, subgraph.jobs[place])
    if (
        ended
        and ended.reason in OUT_OF_TIME
        and overdue.can_resume(store.level, store.log_time_ms, ended)
    ):
        # Only a dead letter can be replayed, and a new job would repeat its checkpoints' work.
        overdue.make_dead(store, ended)
    execution = dead_letter(store, subgraph.jobs[place])
    if execution is not None:
        overdue.renew_expiry(store, execution)
    if execution is not None and replay_dead(store, execution) is ItemResult.ACCEPTED:
        return execution
    _unlink(store, subgraph, place, WORKFLOW_RETRIED)
    return None


def _dead_holder(store: Store, subgraph: Subgraph, place: int) -> tuple[int, int] | None:
    """Return the step's dead letter if it holds a concurrency key. It may have left memory."""
    new = subgraph.graph.steps[place].job
    if subgraph.jobs[place] and new.options is not None:
        for holder in store.durable.keys.dead_holders_of(new.queue, new.options.concurrency_key):
            if holder[0] == subgraph.jobs[place]:
                return holder
    return None


def dead_letter(store: Store, job_id: int) -> Execution | None:
    """Return the execution of a step's job, ready to be changed, if it is dead."""
    job = store.jobs.get(job_id)
    execution = None if job is None else job.executions
    if not isinstance(execution, Execution) or execution.state is not ExecutionState.DEAD:
        return None
    store.will_change(execution)
    return execution


def _unlink(store: Store, subgraph: Subgraph, place: int, reason: str) -> None:
    """Separate a step from its ended job, whose dead letter must not run on its own.

    A retry deletes the letter. When the workflow is removed, the letter stays and its job is
    cancelled: dead letters leave memory oldest first, which the list of them relies on.
    """
    job_id = subgraph.jobs[place]
    if job_id:
        holder = _dead_holder(store, subgraph, place)
        if holder is not None and reason != RETENTION:
            store.durable.keys.discard_dead(holder)
        execution = dead_letter(store, job_id)
        if execution is not None and reason == RETENTION:
            execution.job.state = JobState.CANCELLED
        elif execution is not None:
            delete_dead(store, execution, reason)
            store.counters.purged += 1
        store.workflows.steps_by_job.pop(job_id, None)
        subgraph.jobs[place] = 0


def cancel_step(store: Store, subgraph: Subgraph, place: int) -> None:
    """Cancel the job of an active step, unless it handles failures or cleans up."""
    if _is_cancelled(subgraph, subgraph.graph.steps[place].when):
        force = subgraph.workflow.cancel == CANCEL_FORCED and store.level >= feature_levels.CLEANUP
        _note_overdue_run(store, subgraph, place)
        cancel_job(store, subgraph.jobs[place], force)


def _note_overdue_run(store: Store, subgraph: Subgraph, place: int) -> None:
    started_by = subgraph.workflow.started_by
    if started_by is None or store.level < feature_levels.RESUMED_OVERDUE:
        return
    run = store.execution(started_by[0], started_by[1])
    step = child_of(store, subgraph.jobs[place])
    is_overdue = run is not None and run.missed_deadline and not run.finished_ms
    if is_overdue and step is not None and not step.cancel_requested:
        store.will_change(step)
        # With this reason, a retry resumes the step from its checkpoints; see `_replayed`.
        step.reason = RUN_OVERDUE


def open_parents(subgraph: Subgraph, place: int) -> int:
    """Count the parents of a step that it would have to wait for."""
    is_open = subgraph.open
    return sum(is_open[parent] for parent in subgraph.graph.steps[place].after)


def reset_step(store: Store, subgraph: Subgraph, place: int, unmet: int) -> None:
    """Make an ended step wait again, for `unmet` parents. Its other parents have not failed."""
    cause = 0
    for parent in subgraph.graph.steps[place].after:
        if not subgraph.open[parent] and subgraph.states[parent] == SKIPPED:
            cause = -parent - 1
            break
    subgraph.unmet[place] = unmet
    subgraph.causes[place] = cause
    former = subgraph.ends[place]
    store.workflows.set_step(subgraph, place, WAITING, None)
    if unmet:  # its input will be new, so it will be a new job
        _unlink(store, subgraph, place, WORKFLOW_RETRIED)
    else:
        decide(store, subgraph, place, former)


def drop_step(store: Store, subgraph: Subgraph, place: int) -> None:
    """Prepare the removal of an ended step."""
    _unlink(store, subgraph, place, RETENTION if subgraph.workflow.dropping else WORKFLOW_RETRIED)
