"""Replaying and purging dead letters.

Both operations can name the token of the last attempt. An execution that was selected by a filter,
replayed and has died again for another reason is then left alone, and a repeat does nothing.
"""

# Compiled with mypyc.

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply.durable import replays, successors, tables
from timeball.cluster.state.apply.executions import reschedule
from timeball.cluster.state.apply.longer_timeouts import next_timeout_ms
from timeball.cluster.state.apply.retention import delete_dead
from timeball.cluster.state.apply.run_definitions import present_definition
from timeball.cluster.state.indexes import continued
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.expiry import expires_by
from timeball.cluster.state.model.records import Execution, ExecutionState, JobState
from timeball.cluster.state.model.run_facts import timeout_of
from timeball.cluster.state.model.transitions import TransitionEvent
from timeball.cluster.state.model.workflows import workflow_id_of
from timeball.cluster.state.schema.api_keys import in_scope
from timeball.cluster.state.schema.feature_levels import LONGER_TIMEOUTS, REFUSED_REPEATS
from timeball.cluster.state.schema.operations import NUMBERED_PER_ENTRY, PurgeDead, Replay
from timeball.cluster.state.schema.results import ItemResult
from timeball.cluster.state.store import Store

REQUESTED: Final = "requested"
"""The event reason for a dead execution that a user purged."""


def replay(store: Store, operation: Replay) -> list[ItemResult]:
    """Give dead executions a new attempt budget. Their earlier attempts are kept."""
    letters = operation.executions
    results = [ItemResult.UNKNOWN] * len(letters)
    # A parent replays its dead children, so a child listed after it would be reported as not dead.
    for place in replays.children_first([store.execution(one[0], one[1]) for one in letters]):
        results[place] = _replay(store, letters[place], operation)
    return results


def _replay(store: Store, letter: tuple[int, int, int], operation: Replay) -> ItemResult:
    job_id, nominal_ms, token = letter
    execution = _dead(store, job_id, nominal_ms, token)
    if not isinstance(execution, Execution):
        return execution
    # A step is retried through its workflow, which must reopen the steps that depend on it.
    if job_id in store.workflows.steps_by_job:
        return ItemResult.IN_WORKFLOW
    if continued.is_continued(store.keys, store.log_time_ms, execution):
        return ItemResult.CONTINUED
    return replay_dead(store, execution, operation.from_checkpoint, operation.drop_messages)


def replay_dead(
    store: Store, execution: Execution, from_checkpoint: str = "", drop_messages: bool = False
) -> ItemResult:
    """Replay a dead execution that was looked up for a change."""
    # This is checked before `_reopen`, because a refusal must change nothing.
    if not replays.has_checkpoint(store, execution, from_checkpoint):
        return ItemResult.UNKNOWN_CHECKPOINT
    result = _reopen(store, execution)
    if result is ItemResult.ACCEPTED and execution.has_extra_state:
        # `_reopen` is passed on for the dead children, because `replays` cannot import this module.
        replays.prepare(store, execution, from_checkpoint, _reopen, drop_messages=drop_messages)
    return result


def _reopen(store: Store, execution: Execution) -> ItemResult:
    job = execution.job
    if job.state is JobState.CANCELLED:
        return ItemResult.JOB_CANCELLED
    if expires_by(execution, max(store.log_time_ms, execution.due_ms)):
        return ItemResult.EXPIRED
    if would_repeat_steps(store, execution):
        return ItemResult.WORKFLOW_GONE
    # This is the last refusal, because it takes the key if it succeeds. Without the key, two jobs
    # that it should exclude could run.
    if job.idempotency_key and not successors.acquire_key_again(store, execution):
        return ItemResult.KEY_TAKEN
    if job.state is JobState.COMPLETED and job.recurrence is not None:
        store.events.of_job(job, EventKind.JOB_REOPENED)
    if (run := store.workflows.get(workflow_id_of(execution))) is not None:
        store.workflows.will_change(run)
        run.scope = store.scope  # a later entry retries it
    # A pinned run goes on with its own version's code, and so with that code's timeout.
    if store.level >= LONGER_TIMEOUTS and not execution.version:
        _lengthen_timeout(store, execution)
    job.state = JobState.ACTIVE
    execution.attempts_used = 0
    execution.reason = ""
    if job.options.debounce is not None:
        # It joins the end of its line, unless that line waits for the key that it holds. The
        # replays of one entry share a number, so the newest of them runs last, although lists of
        # dead letters start with it.
        holds_key = (job.id, execution.nominal_ms) in store.durable.keys.dead
        if not (holds_key and store.key_limit(job.queue) == 1):
            execution.sequence = store.applied_index * NUMBERED_PER_ENTRY
        store.debounced.add(execution)
    reschedule(store, execution, TransitionEvent.REPLAY, store.log_time_ms)
    tables.start_deadline(store, execution)
    store.counters.replayed += 1
    return ItemResult.ACCEPTED


def _lengthen_timeout(store: Store, dead: Execution) -> None:
    timeout_ms = next_timeout_ms(store.declarations.tasks, dead)
    job = dead.job
    if job.recurrence is None:
        job.timeout_ms = timeout_ms
    elif timeout_ms != timeout_of(dead):
        kept = job.recurrence.begun.get(dead.nominal_ms) or present_definition(job, store.level)
        job.recurrence.set_definition(dead.nominal_ms, replace(kept, timeout_ms=timeout_ms))


def would_repeat_steps(store: Store, execution: Execution) -> bool:
    """Return whether a replay is refused because it would start a run's workflow from the top."""
    return store.level >= REFUSED_REPEATS and store.workflows.has_lost(execution)


def purge_dead(store: Store, operation: PurgeDead) -> list[ItemResult]:
    """Delete dead executions, and free the concurrency keys that they hold."""
    return [_purge(store, *letter) for letter in operation.executions]


def _purge(store: Store, job_id: int, nominal_ms: int, token: int) -> ItemResult:
    execution = _dead(store, job_id, nominal_ms, token)
    if isinstance(execution, Execution):
        delete_dead(store, execution, REQUESTED)
        store.durable.keys.discard_dead((job_id, nominal_ms))
        store.counters.purged += 1
        return ItemResult.ACCEPTED
    # The archives may have lost the letter or let it expire, and its key must still be freed.
    hold = store.durable.keys.dead.get((job_id, nominal_ms))
    if hold is None or store.execution(job_id, nominal_ms) is not None:
        return execution
    if store.scope and not in_scope(store.scope)(hold.queue):
        return execution
    purge_absent(store, hold.queue, job_id, nominal_ms, token=0)
    return ItemResult.ACCEPTED


def purge_absent(store: Store, queue: str, job_id: int, nominal_ms: int, *, token: int) -> None:
    """Purge a letter that has left memory. The archives delete it when they see the event."""
    dead = ExecutionState.DEAD
    store.events.add(
        EventKind.PURGED, dead, queue, job_id, nominal_ms, token, 0, nominal_ms, "", REQUESTED
    )
    store.durable.keys.discard_dead((job_id, nominal_ms))
    store.counters.purged += 1


def _dead(store: Store, job_id: int, nominal_ms: int, token: int) -> Execution | ItemResult:
    """Return the dead execution, or the result that explains why there is none."""
    execution = store.execution_to_change(job_id, nominal_ms)
    if execution is None:
        return ItemResult.UNKNOWN
    # A token of 0 stands for any attempt.
    if execution.state is not ExecutionState.DEAD or token not in (0, execution.token):
        return ItemResult.NOT_DEAD
    return execution
