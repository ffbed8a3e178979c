"""What holds for one execution: the settings that it runs with, and where it came from.

A one-time job has all of that itself. A schedule's run may differ from its job, because a run that
has begun keeps its definition when the schedule is edited.
"""

# Compiled with mypyc.

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.model.records import Execution, ExecutionState, Job, Origin, RunDetails
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import Definition, Options, RetryPolicy
from timeball.cluster.state.schema.feature_levels import ONLY_STARTS
from timeball.cluster.state.schema.named_limits import PER_TENANT, Uses, for_tenant

# Module constants: reading an enum member from its class takes ten times as long.
_DEAD: Final = ExecutionState.DEAD
_CANCELLED: Final = ExecutionState.CANCELLED
_TIMETABLE: Final = Origin.TIMETABLE
_BACKFILL: Final = Origin.BACKFILL


def run_details(execution: Execution) -> RunDetails:
    """Return what a recurring job forgets about an execution when that is deleted."""
    recurrence = execution.job.recurrence
    if recurrence is None:
        return None, None, None
    at_ms = execution.nominal_ms
    asked = recurrence.asked
    begun = recurrence.begun
    return (
        asked.get(at_ms) if asked else None,
        begun.get(at_ms) if begun else None,
        recurrence.previous.get(at_ms) if recurrence.previous else None,
    )


def definition_of(execution: Execution) -> Job | Definition:
    """Return an execution's definition: the job's current one, or the one it started with."""
    job = execution.job
    recurrence = job.recurrence
    if recurrence is None or not recurrence.begun:
        return job
    return recurrence.begun.get(execution.nominal_ms, job)


def payload_of(execution: Execution) -> bytes:
    """Return the payload that an execution runs with."""
    job = execution.job
    return job.payload if job.recurrence is None else definition_of(execution).payload


def timeout_of(execution: Execution) -> int:
    """Return an execution's time limit per attempt in milliseconds (0: none)."""
    job = execution.job
    return job.timeout_ms if job.recurrence is None else definition_of(execution).timeout_ms


def retry_of(execution: Execution) -> RetryPolicy:
    """Return an execution's retry policy."""
    job = execution.job
    return job.retry if job.recurrence is None else definition_of(execution).retry


def may_repeat(execution: Execution, level: int) -> bool:
    """Whether an execution whose handler has run may run again without using an attempt.

    One attempt is one start, so no attempt of a job that has only one is refunded. A worker applies
    that rule to the jobs that it interrupts, because only it knows which have begun.
    """
    if level < ONLY_STARTS or retry_of(execution).max_attempts > 1:
        return True
    # A durable run only replays what it has stored.
    return execution.table is not None and len(execution.table.checkpoints) > 0


def options_of(execution: Execution) -> Options:
    """Return its job's options, with the limits, batch key, task and tags that it started with."""
    options = execution.job.options
    recurrence = execution.job.recurrence
    if recurrence is None or not recurrence.begun:
        return options
    kept = recurrence.begun.get(execution.nominal_ms)
    # A definition has no limits if it was kept below feature level 15, and no task below 22.
    if kept is None or kept.limits is None:
        return options
    batch = None if options.batch is None else replace(options.batch, key=kept.batch_key)
    if kept.task is None:
        return replace(options, limits=kept.limits, batch=batch)
    return replace(options, limits=kept.limits, batch=batch, task=kept.task, tags=kept.tags)


def queue_of(execution: Execution) -> str:
    """Return the queue in which an execution runs, or has ended."""
    kept = definition_of(execution)
    return kept.queue or execution.job.queue


def limits_of(execution: Execution) -> Uses:
    """Return the uses of named limits that each lease of an execution needs."""
    job = execution.job
    options = job.options if job.recurrence is None else options_of(execution)
    if options is NO_OPTIONS:
        return ()
    uses = options.limits
    for use in uses:
        if use.key == PER_TENANT:
            return for_tenant(uses, job.tenant)
    return uses


def has_failed(execution: Execution) -> bool:
    """Return whether an execution has died, or has ended because of its deadline."""
    state = execution.state
    return state is _DEAD or (state is _CANCELLED and execution.missed_deadline)


def origin_of(execution: Execution) -> Origin:
    """Return what created an execution."""
    recurrence = execution.job.recurrence
    if recurrence is None or not recurrence.asked:
        return _TIMETABLE
    return recurrence.asked.get(execution.nominal_ms, _TIMETABLE)


def is_backfilled(execution: Execution) -> bool:
    """Return whether a backfill has created an execution."""
    return origin_of(execution) is _BACKFILL


def time_of(run: Execution) -> int:
    """Return the time that a schedule's run is for. Only a repeat's is not its nominal time."""
    table = run.table
    return run.nominal_ms if table is None else table.repeats_ms or run.nominal_ms
