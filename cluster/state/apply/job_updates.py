"""Changing a job's definition: update by id, and put by name.

An execution that has started or ended keeps its definition. Later executions use the new one.
If the times change, the due executions keep it too, and the one that is not yet due is withdrawn
and planned again.
"""

# Compiled with mypyc.

from typing import Final

from msgspec.structs import replace

from timeball.cluster.state.apply import budget, run_definitions
from timeball.cluster.state.apply.deletions import is_cancelled_by_delete
from timeball.cluster.state.apply.durable import deadlocks
from timeball.cluster.state.apply.durable.tables import begin_turn, start_deadline
from timeball.cluster.state.apply.executions import (
    skip_as_expired,
    skip_occurrence,
    touch_shared_line,
)
from timeball.cluster.state.apply.jobs import create, shared_policy
from timeball.cluster.state.apply.overlap import skip_expired_of
from timeball.cluster.state.apply.timetables import (
    end_paused,
    end_stop,
    find_timetable,
    reset_to_present,
)
from timeball.cluster.state.indexes.ended_schedules import is_repeat
from timeball.cluster.state.model.backoff import jitter_offset
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.expiry import expires_by
from timeball.cluster.state.model.records import (
    AT_INSTANT,
    Execution,
    ExecutionState,
    Job,
    JobState,
    Origin,
    OutcomeKind,
    Recurrence,
    Runs,
)
from timeball.cluster.state.model.run_facts import origin_of
from timeball.cluster.state.model.schedule_history import begin_recording, record_timetable
from timeball.cluster.state.model.schedule_migration import immediate_ms_of
from timeball.cluster.state.model.schedule_records import (
    ends_at_put,
    from_carried,
    go_on_from,
    owner_tag,
    takes_up,
)
from timeball.cluster.state.model.sizes import definition_bytes, string_bytes
from timeball.cluster.state.model.task_schedules import (
    after_edit,
    changes_place,
    in_place_of,
    only_describes_put,
)
from timeball.cluster.state.model.timetables import shares_line
from timeball.cluster.state.model.transitions import TransitionEvent
from timeball.cluster.state.schema import bounds, feature_levels
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.defaults import DEFAULT_POLICY, NO_OPTIONS
from timeball.cluster.state.schema.definitions import Definition, Options, Timetable
from timeball.cluster.state.schema.operations import Change, NewJob, PutJob, UpdateJob
from timeball.cluster.state.schema.results import Changed, ChangeStatus
from timeball.cluster.state.schema.validation import is_valid_options, is_valid_timetable
from timeball.cluster.state.store import Store
from timeball.wheel import PRIORITIES

_SCHEDULED: Final = ExecutionState.SCHEDULED
EDITED: Final = "edited"
"""Why the run of a scheduled workflow was skipped."""


def update_job(store: Store, operation: UpdateJob) -> Changed:
    """Apply a partial change to a job's definition."""
    job = store.job_to_change(operation.job)
    if job is None:
        return Changed(ChangeStatus.UNKNOWN)
    if operation.version and operation.version != job.version:
        return Changed(ChangeStatus.OTHER_VERSION, job.id, job.version)
    change = operation.change
    options = _changed_options(job.options, change)
    if options.put is not None and change.options is None:
        # What an edit sets no longer follows the task's declaration, or the next deploy would undo
        # it.
        options = after_edit(job, change, options)
    return _change(store, job, change, options)


def put_job(store: Store, operation: PutJob) -> Changed:
    """Replace the definition of the named job, or create the job."""
    name = operation.name
    new = operation.job
    keyed = new.idempotency_key or new.key_rule is not None
    if not 0 < len(name) <= bounds.MAX_QUEUE_CHARS or new.timetable is None or keyed:
        return Changed(ChangeStatus.INVALID)
    # A run that puts its own next time must not bring back a schedule that was deleted meanwhile.
    if is_cancelled_by_delete(store, operation.caller):
        return Changed(ChangeStatus.DELETED)
    named = store.names.get(name)
    if named is None:
        return _put_without_job(store, operation)
    job = store.job_to_change(named.id)
    # The name belongs to a queue outside the API key's scope, so its id is not revealed.
    if job is None:
        return Changed(ChangeStatus.OTHER_VERSION)
    if operation.only_new:
        return Changed(ChangeStatus.OTHER_VERSION, job.id, job.version)
    if ends_at_put(job, new, store.log_time_ms, store.level):
        end_paused(store, job)
        return _put_without_job(store, operation)
    return _replace(store, job, in_place_of(job, new))


def _put_without_job(store: Store, operation: PutJob) -> Changed:
    """Take up the record that the name's last job has left, or begin a new one."""
    name = operation.name
    new = operation.job
    finished = store.ended_schedules.by_name.get(name)
    if finished is None:
        return _begin_round(store, operation)
    goes_on = store.level >= feature_levels.SCHEDULE_RECORDS and takes_up(
        new, finished, store.log_time_ms, operation.own_job
    )
    is_for_task = new.options is not None and new.options.put is not None
    # Programs put their schedules at every start, which must not repeat the runs of an ended one.
    if (goes_on or is_for_task) and not operation.only_new and is_repeat(finished, new):
        return Changed(ChangeStatus.UNCHANGED, finished.id, finished.version)
    if not goes_on:
        return _begin_round(store, operation)
    job = None if operation.only_new else store.job_to_change(finished.id)
    if job is None or job.state is not JobState.ACTIVE or not _fits(job, in_place_of(job, new)):
        # A job that takes up a record has no first run: the planner goes on from the record.
        return _create(store, replace(new, first_ms=0), name, finished.recurrence)
    # Its last runs are unfinished. The same job goes on, so that `overlap` still covers them.
    recurrence = job.recurrence
    assert recurrence is not None
    go_on_from(recurrence, store.log_time_ms, keeps_last_end=recurrence.after_end)
    store.reopen_timetable(job, recurrence)
    store.recharge_job(job)
    store.touched.append(job)
    return _replace(store, job, in_place_of(job, new))


def _begin_round(store: Store, operation: PutJob) -> Changed:
    new = operation.job
    assert new.timetable is not None
    if operation.record is None:
        return _create(store, new, operation.name, None)
    # `Recurrence` reads the timetable, which `create` checks only later.
    is_valid = is_valid_timetable(new.timetable)
    record = from_carried(operation.record, new.timetable, store.log_time_ms) if is_valid else None
    if record is None:
        return Changed(ChangeStatus.INVALID)
    return _create(store, replace(new, first_ms=0), operation.name, record)


def _fits(job: Job, new: NewJob) -> bool:
    """Return whether a definition agrees with a job in all that cannot change."""
    options = new.options or NO_OPTIONS
    is_same_kind = (options.workflow is None) == (job.options.workflow is None)
    return is_same_kind and not changes_place(job, new.queue, new.partition_key, options)


def _replace(store: Store, job: Job, new: NewJob) -> Changed:
    options = new.options or NO_OPTIONS
    if changes_place(job, new.queue, new.partition_key, options):
        return Changed(ChangeStatus.FIXED, job.id, job.version)
    change = Change(
        new.payload,
        new.retry or DEFAULT_POLICY,
        new.priority,
        new.timeout_ms,
        new.timetable,
        tenant=new.tenant,
    )
    return _change(store, job, change, options.replacing(job.options))


def _create(store: Store, new: NewJob, name: str, record: Recurrence | None) -> Changed:
    created = create(store, new, name, None, record)
    if created.status is CreateStatus.CREATED:
        return Changed(ChangeStatus.CREATED, created.job, 1)
    return Changed(ChangeStatus[created.status.name])  # without a key, it is never a duplicate


def _change(store: Store, job: Job, change: Change, new_options: Options) -> Changed:
    definition = _definition(store, job, change)
    options = _shared_options(job, new_options)
    if definition is None or options is None:
        return Changed(ChangeStatus.INVALID, job.id, job.version)
    if (options.workflow is None) != (job.options.workflow is None):
        return Changed(ChangeStatus.FIXED, job.id, job.version)
    # The debounce key names the line in which the job is indexed.
    if options.debounce != job.options.debounce:
        return Changed(ChangeStatus.INVALID, job.id, job.version)
    requires = options.requires
    counts = store.queues[job.queue]
    if requires != job.options.requires and not counts.can_add_requirements(requires, store.level):
        return Changed(ChangeStatus.TOO_MANY_REQUIREMENTS, job.id, job.version)
    refusal = _refusal_of_growth(store, job, definition, options, change)
    if refusal is not None:
        return Changed(refusal, job.id, job.version)
    if job.recurrence is None:
        status = _change_one_shot(store, job, change, definition, options)
    else:
        status = _change_recurring(store, job, change, definition, options)
    if status is ChangeStatus.CHANGED:
        store.events.of_job(job, EventKind.JOB_UPDATED)
        # Another overlap rule may put runs behind one that waits for them.
        deadlocks.check_changed(store, [job])
    return Changed(status, job.id, job.version)


def _refusal_of_growth(
    store: Store, job: Job, definition: Definition, options: Options, change: Change
) -> ChangeStatus | None:
    size = string_bytes(_tenant(job, change)) + definition_bytes(
        definition.payload,
        job.partition_key,
        job.idempotency_key,
        definition.retry,
        options,
        change.timetable or job.timetable,
    )
    if job.id in store.packed.looked_up:
        before = job.priority, job.retry, job.timeout_ms, job.tenant, job.options
        settings = definition.priority, definition.retry, definition.timeout_ms
        if (*settings, _tenant(job, change), options) != before:
            # It leaves its line, and so may stay an object. Its lookup has counted that already.
            size = max(size, job.size + 1)
    # An edit that does not grow the job is allowed even in a full queue.
    return budget.refusal(store, job.queue, 0, size - job.size) if size > job.size else None


def _definition(store: Store, job: Job, change: Change) -> Definition | None:
    """Return the changed definition; None if it exceeds the limits."""
    retry = job.retry if change.retry is None else shared_policy(store, change.retry)
    payload = job.payload if change.payload is None else change.payload
    priority = job.priority if change.priority < 0 else change.priority
    timeout_ms = job.timeout_ms if change.timeout_ms < 0 else change.timeout_ms
    if (
        retry is None
        or len(payload) > bounds.MAX_PAYLOAD_BYTES
        or priority >= PRIORITIES
        or len(_tenant(job, change)) > bounds.MAX_KEY_CHARS
        or timeout_ms > bounds.MAX_DURATION_MS
        or not 0 <= change.first_ms <= bounds.MAX_TIME_MS
        or change.delay_ms > bounds.MAX_DURATION_MS
        or (change.timetable is not None and not is_valid_timetable(change.timetable))
    ):
        return None
    return Definition(job.version + 1, payload, retry, priority, timeout_ms)


def _changed_options(before: Options, change: Change) -> Options:
    """Apply a partial change to a job's options. All other options keep their values."""
    if change.options is not None:
        return replace(
            change.options.replacing(before),
            concurrency_key=before.concurrency_key,
            debounce=before.debounce,
            scheduled=before.scheduled,
        )
    return replace(
        before,
        requires=before.requires if change.requires is None else change.requires,
        task=before.task if change.task is None else change.task,
        tags=before.tags if change.tags is None else change.tags,
        limits=before.limits if change.limits is None else change.limits,
        batch=before.batch if change.batch is None else change.batch,
        expires_ms=before.expires_ms if change.expires_ms < 0 else change.expires_ms,
        deadline_ms=before.deadline_ms if change.deadline_ms < 0 else change.deadline_ms,
        expires_after_ms=(
            before.expires_after_ms if change.expires_after_ms < 0 else change.expires_after_ms
        ),
    )


def _shared_options(job: Job, options: Options) -> Options | None:
    """Return the instance of `options` that the job should hold; None if they are invalid."""
    if options == job.options:
        return job.options
    if options == NO_OPTIONS:
        # Other rules test for this instance by identity.
        return NO_OPTIONS
    return options if is_valid_options(options) else None


def _change_one_shot(
    store: Store, job: Job, change: Change, definition: Definition, options: Options
) -> ChangeStatus:
    execution = job.executions
    assert isinstance(execution, Execution)
    if change.timetable is not None:
        return ChangeStatus.NOT_RECURRING
    if job.state is not JobState.ACTIVE:
        return ChangeStatus.ENDED
    # All attempts of an execution must be repeats of each other, so one lease ends its edits.
    if execution.state is not _SCHEDULED or execution.token:
        return ChangeStatus.BEGUN
    nominal_ms = change.first_ms or execution.nominal_ms
    if change.delay_ms >= 0:
        nominal_ms = min(store.log_time_ms + change.delay_ms, bounds.MAX_TIME_MS)
    if (
        nominal_ms == execution.nominal_ms
        and options == job.options
        and not _differs(job, definition, change)
    ):
        return ChangeStatus.UNCHANGED
    store.will_change(execution)
    store.discard_pending(execution)
    before_ms = execution.nominal_ms
    if nominal_ms != before_ms:  # the nominal time is part of the execution's identity
        store.events.of_execution(execution, EventKind.WITHDRAWN)
        execution.nominal_ms = nominal_ms
        if execution.table is not None:
            execution.table.expiry_from_ms = 0
        if not execution.suspended:  # or it still waits for the job that had its key
            execution.due_ms = nominal_ms
        if store.level >= feature_levels.TIME_REPAIR:
            # A repair of log time restarts a delay, but keeps an absolute time.
            job.delay_ms = change.delay_ms if change.delay_ms >= 0 else AT_INSTANT
    store.add_pending(execution)
    store.touched.append(execution)
    if nominal_ms != before_ms:
        store.events.of_execution(execution, EventKind.CREATED)
        start_deadline(store, execution)
    _define(store, job, definition, options)
    store.set_tenant(job, _tenant(job, change))
    store.recharge_job(job)
    if expires_by(execution, max(execution.due_ms, store.log_time_ms)):
        skip_as_expired(store, execution, TransitionEvent.SKIP)
    return ChangeStatus.CHANGED


def _change_recurring(
    store: Store, job: Job, change: Change, definition: Definition, options: Options
) -> ChangeStatus:
    recurrence = find_timetable(job)
    if isinstance(recurrence, ChangeStatus):
        return recurrence
    if change.first_ms or change.delay_ms >= 0:
        return ChangeStatus.RECURRING
    timetable = recurrence.timetable if change.timetable is None else change.timetable
    replanned = timetable != recurrence.timetable
    kept = definition.with_options(job.options).at_level(store.level)
    has_other_options = definition.with_options(options).at_level(store.level) != kept
    redefined = _differs(job, definition, change) or has_other_options
    # An edit that changes nothing still makes the leader try a parked schedule again.
    if not (replanned or redefined or recurrence.parked):
        if options == job.options:
            return ChangeStatus.UNCHANGED
        # This is no edit, so the version stays, on which outbox rows and conditional writes rely.
        if only_describes_put(job.options, options):
            _define(store, job, replace(definition, version=job.version), options)
            store.recharge_job(job)
            return ChangeStatus.UNCHANGED
    if recurrence.stopped and owner_tag(options) != owner_tag(job.options):
        end_stop(store, job)  # it no longer depends on any code
    if replanned:
        run_definitions.before_new_times(store, job, recurrence, timetable)
    if redefined:
        run_definitions.before_edit(store, job, recurrence, definition.payload)
    has_new_steps = options.workflow != job.options.workflow
    begin_recording(job, store.level, store.log_time_ms)
    _define(store, job, definition, options)
    store.set_tenant(job, _tenant(job, change))
    store.unplan(job)
    if replanned:
        _replan(store, job, recurrence, timetable)
    store.recharge_job(job)
    recurrence.parked = ""
    store.plan(job)
    store.touched.append(job)
    if has_new_steps and store.level >= feature_levels.DUE_DEFINITIONS:
        _skip_runs_of_former_times(store, recurrence)
    if options is not NO_OPTIONS:
        skip_expired_of(store, recurrence)
    # Includes executions waiting for a retry: a new overlap rule may block or unblock them.
    store.touched.extend(
        [execution for execution in recurrence.live.values() if execution.state is _SCHEDULED]
    )
    if replanned and shares_line(recurrence, store.level):
        touch_shared_line(store, recurrence.rounds)
    return ChangeStatus.CHANGED


def _skip_runs_of_former_times(store: Store, recurrence: Recurrence) -> None:
    """They must not get steps that are meant for other times, and a `Definition` keeps none."""
    for run in list(recurrence.live.values()):
        is_of_former_time = not run.token and run.nominal_ms in recurrence.begun
        if is_of_former_time and origin_of(run) is Origin.TIMETABLE:
            skip_occurrence(store, run, OutcomeKind.SKIPPED, EDITED)


def _replan(store: Store, job: Job, recurrence: Recurrence, timetable: Timetable) -> None:
    offset_ms = jitter_offset(job.id, timetable.jitter_ms)
    assert isinstance(job.executions, Runs)
    reset_to_present(store, recurrence, offset_ms)
    if timetable.immediately and store.level >= feature_levels.SCHEDULE_RECORDS:
        recurrence.immediate_ms = recurrence.immediate_ms or immediate_ms_of(job, recurrence)
    if recurrence.after_end and not timetable.after_end:  # no time was missed
        recurrence.planned_ms = max(recurrence.planned_ms, store.log_time_ms - offset_ms)
    elif timetable.after_end and recurrence.planned_ms not in recurrence.live:
        recurrence.passed_ms = recurrence.planned_ms  # there is no end to wait for
    is_due = recurrence.planned_ms in job.executions or recurrence.skipping_ms > 0
    if is_due and not timetable.after_end and store.level >= feature_levels.ZONE_CHANGES:
        recurrence.passed_ms = recurrence.planned_ms  # the new rules need not name that time
    record_timetable(recurrence, store.log_time_ms - offset_ms)
    recurrence.follow(store.share_timetable(timetable), job.id)
    for execution in recurrence.live.values():
        begin_turn(store, execution)


def _tenant(job: Job, change: Change) -> str:
    return job.tenant if change.tenant is None else change.tenant


def _differs(job: Job, definition: Definition, change: Change) -> bool:
    return (job.payload, job.retry, job.priority, job.timeout_ms, job.tenant) != (
        definition.payload,
        definition.retry,
        definition.priority,
        definition.timeout_ms,
        _tenant(job, change),
    )


def _define(store: Store, job: Job, definition: Definition, options: Options) -> None:
    counts = store.queues[job.queue]
    counts.count_options(job.options, -1)
    counts.count_options(options, 1)
    job.version = definition.version
    job.payload = definition.payload
    job.retry = definition.retry
    job.priority = definition.priority
    job.timeout_ms = definition.timeout_ms
    store.recurring.count_home(job, -1)
    former_ms = job.options.deadline_ms
    store.count_for_tenant(job, -1)
    job.options = options
    store.count_for_tenant(job, 1)
    store.recurring.count_home(job, 1)
    store.index_pause(job)
    if options.deadline_ms != former_ms:
        for execution in store.executions_of(job):
            store.will_change(execution)
            if not former_ms:  # a first deadline counts from the change
                start_deadline(store, execution)
            store.deadlines.update(execution)
