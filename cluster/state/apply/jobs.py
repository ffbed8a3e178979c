"""Creating and cancelling jobs."""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final, TypeAlias

from msgspec.structs import astuple

from timeball.cluster.state.apply import budget
from timeball.cluster.state.apply.executions import (
    add_execution,
    finish,
    free_key_if_idle,
    request_cancel,
)
from timeball.cluster.state.apply.queues import is_draining
from timeball.cluster.state.indexes.dedup import RememberedRequest
from timeball.cluster.state.indexes.idempotency_keys import (
    UNTIL_ENDED,
    IdempotencyKey,
    key_name,
    short_fingerprint,
)
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.jitter import jitter_offset
from timeball.cluster.state.model.records import (
    AT_INSTANT,
    Execution,
    ExecutionState,
    Job,
    JobState,
    Recurrence,
)
from timeball.cluster.state.model.sizes import EXECUTION_BYTES, definition_bytes
from timeball.cluster.state.model.transitions import TransitionEvent
from timeball.cluster.state.schema import feature_levels, limits
from timeball.cluster.state.schema.create_result import Created, CreateStatus
from timeball.cluster.state.schema.defaults import DEFAULT_KEY_RULE, DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.definitions import KeyRule, Options, RetryPolicy, Timetable
from timeball.cluster.state.schema.operations import CancelJobs, CreateJobs, NewJob
from timeball.cluster.state.schema.results import CancelStatus, JobsCreated
from timeball.cluster.state.schema.validation import (
    is_valid_key_rule,
    is_valid_options,
    is_valid_policy,
    is_valid_timetable,
)
from timeball.cluster.state.store import NO_EXECUTIONS, Store
from timeball.wheel import PRIORITIES

_CREATED: Final = CreateStatus.CREATED
_INVALID: Final = Created(CreateStatus.INVALID, 0, 0)
_FULL: Final = Created(CreateStatus.FULL, 0, 0)
_DRAINING: Final = Created(CreateStatus.DRAINING, 0, 0)
_TOO_MANY: Final = Created(CreateStatus.TOO_MANY_REQUIREMENTS, 0, 0)
_KEYS_FULL: Final = Created(CreateStatus.KEYS_FULL, 0, 0)
_Fields: TypeAlias = tuple[
    str,
    bytes,
    int,
    int,
    Timetable | None,
    int,
    str,
    RetryPolicy | None,
    int,
    str,
    bytes,
    Options | None,
    KeyRule | None,
]
"""The fields of `NewJob` by position. Compiled code reads a tuple faster than a struct."""

_REMEMBERED: Final = (CreateStatus.CREATED, CreateStatus.DUPLICATE)


def create_jobs(store: Store, operation: CreateJobs) -> JobsCreated:
    """Create each job, or return the earlier result for its key or for the whole request.

    If the request id belongs to a trigger, nothing is created and the result has no jobs.
    """
    request_id = operation.request_id
    if not request_id:
        return JobsCreated([create(store, new) for new in operation.jobs])
    if len(request_id) > limits.MAX_KEY_CHARS:
        return JobsCreated([_INVALID] * len(operation.jobs))
    window_ms = store.settings.request_memory_ms
    known = first = store.requests.find(request_id, store.log_time_ms, window_ms)
    checksum = operation.checksum
    if known is None and checksum and operation.first_part:
        first = store.requests.find(operation.first_part, store.log_time_ms, window_ms)
    if first is not None and checksum and (first.of_trigger or first.checksum not in (0, checksum)):
        jobs = [created.job for created in first.answer() if created.job]
        return JobsCreated([Created(CreateStatus.REQUEST_REUSED, 0, 0, jobs[0] if jobs else 0)])
    if known is not None:
        if known.of_trigger:
            return JobsCreated([], repeated=True)
        first_answer = known.answer()
        store.counters.duplicates += len(first_answer)
        return JobsCreated(first_answer, repeated=True)
    answer = [create(store, new) for new in operation.jobs]
    if any(created.status in _REMEMBERED for created in answer):
        record = RememberedRequest(request_id, store.log_time_ms, answer, False, checksum)
        store.requests.add(record)
    return JobsCreated(answer)


def create(store: Store, new: NewJob, name: str = "", has_room: bool = False) -> Created:
    """Create one job, or return the job that holds its idempotency key.

    `has_room` means that the caller has checked the budget and the quotas.
    """
    settings = store.settings
    fields: _Fields = astuple(new)
    queue, _, first_ms, delay_ms, _, _, _, retry, _, key, _, options, key_rule = fields
    rule = key_rule or DEFAULT_KEY_RULE
    if key:
        known_as = key_name(key, queue, within_queue=rule.within_queue)
        known = store.keys.find(known_as, store.log_time_ms)
        if known is not None:
            return _known(store, new, rule, known)
    policy = shared_policy(store, retry)
    if policy is None or not _within_limits(fields):
        return _INVALID
    if key_rule is not None and not (
        key and is_valid_key_rule(key_rule, settings.idempotency_max_window_ms)
    ):
        return _INVALID
    if store.configured and is_draining(store, queue):
        return _DRAINING
    if store.backlog >= settings.max_pending or (
        queue not in store.queues and len(store.queues) >= limits.max_queues(store.level)
    ):
        return _FULL
    if options is not None and not _may_require(store, queue, options.requires):
        return _TOO_MANY
    if key and rule.until_ended and store.keys.held >= settings.idempotency_keys_held:
        return _KEYS_FULL
    size = _size_of(fields, policy)
    refusal = None if has_room else budget.refusal(store, queue, 1, size + EXECUTION_BYTES)
    if refusal is not None:
        return Created(CreateStatus[refusal.name], 0, 0)
    nominal_ms = _nominal_ms(store, first_ms, delay_ms)
    job = _add_job(store, fields, policy, nominal_ms, name, size)
    if (
        (first_ms or delay_ms)
        and job.recurrence is None
        and store.level >= feature_levels.TIME_REPAIR
    ):
        job.delay_ms = AT_INSTANT if first_ms else delay_ms
    if key:
        _hold_key(store, new, rule, job, nominal_ms)
        if job.state is not JobState.ACTIVE:  # it expires before it is due
            store.keys.release(job.id)
    return Created(_CREATED, job.id, nominal_ms)


def is_valid_one_shot(store: Store, new: NewJob) -> bool:
    """Return whether a job runs once, and `create` would not find it invalid."""
    rule, max_window_ms = new.key_rule, store.settings.idempotency_max_window_ms
    if rule is not None and not (new.idempotency_key and is_valid_key_rule(rule, max_window_ms)):
        return False
    return (
        new.timetable is None
        and shared_policy(store, new.retry) is not None
        and _within_limits(astuple(new))
    )


def create_accepted(store: Store, new: NewJob) -> Execution:
    """Create a valid one-shot job without a key that the cluster has accepted earlier."""
    fields: _Fields = astuple(new)
    _, _, first_ms, delay_ms, _, _, _, retry, _, _, _, _, _ = fields
    policy = shared_policy(store, retry)
    assert policy is not None
    nominal_ms = _nominal_ms(store, first_ms, delay_ms)
    job = _add_job(store, fields, policy, nominal_ms, "", _size_of(fields, policy))
    if first_ms or delay_ms:
        job.delay_ms = AT_INSTANT if first_ms else delay_ms
    assert isinstance(job.executions, Execution)
    return job.executions


def _nominal_ms(store: Store, first_ms: int, delay_ms: int) -> int:
    return first_ms or min(store.log_time_ms + delay_ms, limits.MAX_TIME_MS)


def _may_require(store: Store, queue: str, requires: tuple[str, ...]) -> bool:
    counts = store.queues.get(queue)
    return counts is None or counts.can_add_requirements(requires, store.level)


def _known(store: Store, new: NewJob, rule: KeyRule, known: IdempotencyKey) -> Created:
    """Return the result of a create whose idempotency key is already held."""
    if known.fingerprint != short_fingerprint(new.fingerprint):
        return Created(CreateStatus.KEY_REUSED, 0, 0, known.job)
    if rule.reject:
        store.counters.rejected += 1
        status = CreateStatus.REJECTED
    else:
        store.counters.duplicates += 1
        status = CreateStatus.DUPLICATE
    return Created(status, known.job, _first_nominal(store, known))


def _hold_key(store: Store, new: NewJob, rule: KeyRule, job: Job, nominal_ms: int) -> None:
    # A window of 0 would mean UNTIL_ENDED.
    window_ms = rule.window_ms or store.settings.idempotency_window_ms or 1
    record = IdempotencyKey(
        key_name(job.idempotency_key, job.queue, within_queue=rule.within_queue),
        job.created_ms,
        short_fingerprint(new.fingerprint),
        job.id,
        nominal_ms,
        UNTIL_ENDED if rule.until_ended else window_ms,
    )
    if rule.until_ended:
        store.keys.keep(record)
        store.keys.hold(record)
    else:
        store.keys.add(record)


def _first_nominal(store: Store, known: IdempotencyKey) -> int:
    """Return the first nominal time of a key's job; for a one-shot job, the current one."""
    job = store.jobs.get(known.job)
    if job is None or job.recurrence is not None:
        return known.nominal_ms
    return job.planned_ms


def _size_of(fields: _Fields, policy: RetryPolicy) -> int:
    _, payload, _, _, timetable, _, partition_key, _, _, key, _, options, _ = fields
    return definition_bytes(payload, partition_key, key, policy, options or NO_OPTIONS, timetable)


def _add_job(
    store: Store, fields: _Fields, policy: RetryPolicy, nominal_ms: int, name: str, size: int
) -> Job:
    queue, payload, _, _, timetable, priority, partition_key, _, timeout_ms, key, _, options, _ = (
        fields
    )
    due_ms = nominal_ms
    job = Job(
        store.number_job(),
        queue,
        payload,
        store.log_time_ms,
        policy,
        priority,
        partition_key,
        timeout_ms,
        key,
        NO_EXECUTIONS if timetable is None else {},
        options=options or NO_OPTIONS,
    )
    job.size = size
    if timetable is not None:
        # Nominal times before the job's creation have passed, even if jitter would delay them.
        passed_ms = min(store.log_time_ms, nominal_ms - 1)
        job.recurrence = Recurrence(
            timetable, nominal_ms, name=name, made=1, fired=1, passed_ms=passed_ms
        )
        offset_ms = jitter_offset(job.id, timetable.jitter_ms)
        due_ms = min(nominal_ms + offset_ms, limits.MAX_TIME_MS)
        store.touched.append(job)
        store.events.of_job(job, EventKind.JOB_CREATED)
    store.add_job(job)
    add_execution(store, job, nominal_ms, due_ms, job.id)
    return job


def shared_policy(store: Store, retry: RetryPolicy | None) -> RetryPolicy | None:
    """Return the interned instance of a retry policy; None if the policy is invalid."""
    if retry is None or retry == DEFAULT_POLICY:
        return DEFAULT_POLICY
    known = store.policies.get(retry)
    if known is None and is_valid_policy(retry):
        known = store.share_policy(retry)
    return known


def _within_limits(fields: _Fields) -> bool:
    (
        queue,
        payload,
        first_ms,
        delay_ms,
        timetable,
        priority,
        partition_key,
        _,
        timeout_ms,
        key,
        fingerprint,
        options,
        _,
    ) = fields
    return (
        0 < len(queue) <= limits.MAX_QUEUE_CHARS
        and len(payload) <= limits.MAX_PAYLOAD_BYTES
        and 0 <= first_ms <= limits.MAX_TIME_MS
        and 0 <= delay_ms <= limits.MAX_DURATION_MS
        and 0 <= timeout_ms <= limits.MAX_DURATION_MS
        and 0 <= priority < PRIORITIES
        # Most jobs have none of these.
        and (not partition_key or len(partition_key) <= limits.MAX_KEY_CHARS)
        and (not key or len(key) <= limits.MAX_KEY_CHARS)
        and (not fingerprint or len(fingerprint) <= limits.MAX_FINGERPRINT_BYTES)
        and (options is None or is_valid_options(options))
        and (timetable is None or is_valid_timetable(timetable))
    )


def cancel_jobs(store: Store, operation: CancelJobs) -> list[CancelStatus]:
    """Cancel each job. Log order decides a race with a claim."""
    return [cancel_job(store, job_id) for job_id in operation.jobs]


def cancel_job(store: Store, job_id: int) -> CancelStatus:
    """Cancel a job's scheduled executions, and ask the workers of the others to stop."""
    job = store.job_to_change(job_id)
    if job is None:
        return CancelStatus.UNKNOWN
    if job.state is JobState.COMPLETED:
        return CancelStatus.FINISHED
    if job.state is JobState.ACTIVE:
        store.end_timetable(job)
        job.state = JobState.CANCELLED
        store.events.of_job(job, EventKind.JOB_CANCELLED)
        for execution in store.executions_of(job):
            store.will_change(execution)
            if execution.state is ExecutionState.SCHEDULED:
                finish(store, execution, TransitionEvent.CANCEL, ExecutionState.CANCELLED)
                store.counters.cancelled += 1
            elif _held(execution):
                request_cancel(store, execution)
        free_key_if_idle(store, job)
    return _cancel_status(store, job)


def _cancel_status(store: Store, job: Job) -> CancelStatus:
    executions = store.executions_of(job)
    if any(_held(execution) for execution in executions):
        return CancelStatus.REQUESTED
    if job.recurrence is None and executions[0].state is not ExecutionState.CANCELLED:
        return CancelStatus.FINISHED
    return CancelStatus.CANCELLED


def _held(execution: Execution) -> bool:
    return execution.state in (ExecutionState.LEASED, ExecutionState.RUNNING)
