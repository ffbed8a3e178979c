"""Records to views: how jobs, executions and grants look on the wire."""

# Compiled with mypyc.

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal, cast

from timeball.client import messages
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.encoding.payloads import render_value
from timeball.cluster.api.encoding.timestamps import render_optional, render_timestamp
from timeball.cluster.api.parsing.job_options import render_expiry
from timeball.cluster.api.views.schedules import NEXT_FIRES, render_fires, render_timetable
from timeball.cluster.dispatch.leases.tracker import Lease
from timeball.cluster.http.messages import Format
from timeball.cluster.state.indexes.idempotency_keys import UNTIL_ENDED, IdempotencyKey
from timeball.cluster.state.model.expiry import expires_ms
from timeball.cluster.state.model.records import (
    Attempt,
    Execution,
    ExecutionState,
    Job,
    JobState,
    Origin,
    Outcome,
    Recurrence,
    origin_of,
    payload_of,
    retry_of,
    timeout_of,
)
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY
from timeball.cluster.state.schema.limits import MAX_TIME_MS
from timeball.cluster.state.schema.operations import RetryPolicy
from timeball.cluster.state.schema.values import AttemptError

JOB_STATES: Final[dict[str, JobState]] = {state.name.lower(): state for state in JobState}
EXECUTION_STATES: Final[dict[str, ExecutionState]] = {
    state.name.lower(): state for state in ExecutionState
} | {"retry": ExecutionState.SCHEDULED}

JobStateName = Literal["active", "completed", "cancelled"]
_JOB_STATE_NAMES: Final[dict[JobState, JobStateName]] = {
    JobState.ACTIVE: "active",
    JobState.COMPLETED: "completed",
    JobState.CANCELLED: "cancelled",
}
EXECUTION_STATE_NAMES: Final[dict[ExecutionState, messages.ExecutionStateName]] = {
    ExecutionState.SCHEDULED: "scheduled",
    ExecutionState.LEASED: "leased",
    ExecutionState.RUNNING: "running",
    ExecutionState.SUCCEEDED: "succeeded",
    ExecutionState.DEAD: "dead",
    ExecutionState.CANCELLED: "cancelled",
    ExecutionState.SKIPPED: "skipped",
}
OutcomeName = Literal[
    "open", "succeeded", "failed", "lease_expired", "timed_out", "released", "cancelled"
]
_OUTCOME_NAMES: Final[dict[Outcome, OutcomeName]] = {
    Outcome.OPEN: "open",
    Outcome.SUCCEEDED: "succeeded",
    Outcome.FAILED: "failed",
    Outcome.LEASE_EXPIRED: "lease_expired",
    Outcome.TIMED_OUT: "timed_out",
    Outcome.RELEASED: "released",
    Outcome.CANCELLED: "cancelled",
}
# Names of the module: an attribute of another one is looked up at each use.
_Delivery: Final = messages.Delivery
_NO_ERROR: Final = AttemptError()
OriginName = Literal["timetable", "trigger", "backfill"]
_ORIGIN_NAMES: Final[dict[Origin, OriginName]] = {
    Origin.TIMETABLE: "timetable",
    Origin.TRIGGER: "trigger",
    Origin.BACKFILL: "backfill",
}


def execution_state(execution: Execution) -> messages.ExecutionStateName:
    """The state by its name; a scheduled execution that was tried before shows as `retry`."""
    if execution.state is ExecutionState.SCHEDULED and execution.attempts_used:
        return "retry"
    return EXECUTION_STATE_NAMES[execution.state]


def job_state(job: Job) -> JobStateName:
    """The state by its name."""
    return _JOB_STATE_NAMES[job.state]


def job_view(
    job: Job,
    executions: list[Execution],
    key: IdempotencyKey | None,
    form: Format,
    now_ms: int,
    *,
    fires: int = NEXT_FIRES,
) -> messages.JobView:
    """A job with its key; `fires` bounds how many instants of its timetable are computed."""
    counts: dict[str, int] = {}
    options = job.options
    for execution in executions:
        name = execution_state(execution)
        counts[name] = counts.get(name, 0) + 1
    return messages.JobView(
        job_id=str(job.id),
        queue=job.queue,
        state=job_state(job),
        payload=render_value(job.payload, form),
        schedule=_schedule(job, executions),
        priority=job.priority,
        partition_key=job.partition_key,
        retry=render_policy(job.retry),
        timeout_ms=job.timeout_ms or None,
        idempotency_key=job.idempotency_key or None,
        created_at=render_timestamp(job.created_ms),
        next_fires=_next_fires(job, executions, now_ms, fires),
        execution_counts=counts,
        version=job.version,
        timetable=None if job.recurrence is None else timetable_view(job.recurrence, executions),
        idempotency=None if key is None else _key_view(key),
        concurrency_key=options.concurrency_key,
        requires=options.requires,
        tags=options.tags,
        expires_at=render_expiry(options.expires_ms),
        expires_after_ms=options.expires_after_ms or None,
    )


def _key_view(key: IdempotencyKey) -> messages.KeyView:
    expires_at = None
    if key.window_ms != UNTIL_ENDED:
        expires_at = render_timestamp(min(key.since_ms + key.window_ms, MAX_TIME_MS))
    return messages.KeyView(
        scope="cluster" if isinstance(key.name, str) else "queue",
        until="window_ends" if expires_at else "job_ends",
        expires_at=expires_at,
    )


def timetable_view(
    recurrence: Recurrence, executions: Sequence[Execution]
) -> messages.TimetableView:
    """How a timetable stands."""
    paused = None
    if recurrence.paused_ms:
        since_at = render_timestamp(recurrence.paused_ms)
        paused = messages.Paused(since_at=since_at, reason=recurrence.pause_reason)
    return messages.TimetableView(
        name=recurrence.name or None,
        planned_at=render_timestamp(recurrence.planned_ms),
        ended=recurrence.ended,
        paused=paused,
        parked=recurrence.parked or None,
        fired=recurrence.fired,
        coalesced=recurrence.coalesced,
        skipped=recurrence.skipped,
        missed=recurrence.missed,
        runs=_runs(recurrence, executions),
    )


def _runs(recurrence: Recurrence, executions: Sequence[Execution]) -> int:
    """Count the runs that have started: `fired` includes those that are only planned."""
    runs = recurrence.fired
    for execution in executions:
        if origin_of(execution) is not Origin.TIMETABLE:
            runs += bool(execution.attempts)
        elif not execution.attempts and execution.state is not ExecutionState.SKIPPED:
            runs -= 1
    return runs


def render_policy(policy: RetryPolicy) -> messages.Retry:
    """A retry policy, as it can be sent again."""
    return messages.Retry(
        max_attempts=policy.max_attempts,
        initial_ms=policy.initial_ms,
        multiplier_pct=policy.multiplier_pct,
        max_ms=policy.max_ms,
        jitter_pct=policy.jitter_pct,
        backoff=cast("messages.BackoffName", policy.backoff),
        delays_ms=policy.delays_ms,
        non_retryable_errors=policy.non_retryable_errors,
    )


def _schedule(job: Job, executions: list[Execution]) -> messages.Schedule | None:
    if job.timetable is not None:
        return render_timetable(job.timetable)
    if executions and executions[0].nominal_ms != job.created_ms:
        return messages.At(time=render_timestamp(_first_due_ms(executions[0])))
    return None


def _next_fires(job: Job, executions: list[Execution], now_ms: int, count: int) -> list[str]:
    if job.timetable is not None:
        return render_fires(job, now_ms, count)
    return [
        render_timestamp(_first_due_ms(execution))
        for execution in executions
        if execution.state is ExecutionState.SCHEDULED and _first_due_ms(execution) > now_ms
    ]


def _first_due_ms(execution: Execution) -> int:
    """The nominal time of a one-shot job, unless a repair of log time has made it due earlier."""
    return min(execution.nominal_ms, execution.due_ms)


def attempt_view(attempt: Attempt, form: Format) -> messages.AttemptView:
    """One lease of an execution."""
    error = attempt.error or _NO_ERROR
    return messages.AttemptView(
        number=attempt.number,
        worker=attempt.worker,
        token=attempt.token,
        outcome=_OUTCOME_NAMES[attempt.outcome],
        claimed_at=render_timestamp(attempt.claimed_ms),
        started_at=render_optional(attempt.started_ms),
        finished_at=render_optional(attempt.finished_ms),
        error_type=error.error_type,
        message=error.message,
        backtrace=error.backtrace,
        progress=render_value(attempt.progress, form),
    )


def execution_view(execution: Execution, form: Format, now_ms: int) -> messages.ExecutionView:
    """An execution with its attempts."""
    job = execution.job
    origin = None if job.recurrence is None else _ORIGIN_NAMES[origin_of(execution)]
    scheduled = execution.state is ExecutionState.SCHEDULED
    return messages.ExecutionView(
        execution_id=encode_execution_id(str(job.id), execution.nominal_ms),
        job_id=str(job.id),
        queue=job.queue,
        state=execution_state(execution),
        reason=execution.reason,
        origin=origin,
        nominal_at=render_timestamp(execution.nominal_ms),
        due_at=render_timestamp(execution.due_ms),
        due=scheduled and execution.due_ms <= now_ms,
        finished_at=render_optional(execution.finished_ms),
        attempts_used=execution.attempts_used,
        max_attempts=retry_of(execution).max_attempts,
        cancel_requested=execution.cancel_requested,
        result=render_value(execution.result, form),
        attempts=[attempt_view(attempt, form) for attempt in execution.attempts],
        expires_at=render_expiry(expires_ms(execution)),
    )


def deliveries(leases: list[Lease], form: Format) -> list[messages.Delivery]:
    """Granted leases, as their worker receives them; neighbours mostly share time and policy."""
    told: list[messages.Delivery] = []
    nominal_ms, id_ending = -1, ""
    policy, max_attempts = DEFAULT_POLICY, DEFAULT_POLICY.max_attempts
    for lease in leases:
        execution = lease.execution
        if execution.nominal_ms != nominal_ms:
            nominal_ms = execution.nominal_ms
            id_ending = encode_execution_id("", nominal_ms)
        if retry_of(execution) is not policy:
            policy = retry_of(execution)
            max_attempts = policy.max_attempts
        job_id = str(execution.job.id)
        identity = job_id + id_ending
        delivery = _Delivery(
            identity,
            job_id,
            execution.job.queue,
            lease.token,
            lease.attempt,
            max_attempts,
            nominal_ms,
            execution.due_ms,
            lease.lease_ms,
            timeout_of(execution),
            identity,
            render_value(payload_of(execution), form),
        )
        told.append(delivery)
    return told
