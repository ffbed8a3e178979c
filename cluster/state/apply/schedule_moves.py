"""Moves a declared schedule to the job that its code now names, in another queue.

The new job gets the record and the runs that have not begun. Those that have begun finish in the
old job, as do those with a pause or a message. If a worker has created the new job already, both
have counted the times since then.
"""

from msgspec.structs import replace

from timeball.cluster.state.apply.durable import waiters
from timeball.cluster.state.apply.executions import add_execution, complete_if_idle, skip_occurrence
from timeball.cluster.state.apply.job_updates import put_job
from timeball.cluster.state.apply.jobs import create
from timeball.cluster.state.apply.run_definitions import keeps_time, present_definition
from timeball.cluster.state.apply.timetables import reset_to_present
from timeball.cluster.state.model.backfills import backfills_of
from timeball.cluster.state.model.records import (
    Execution,
    Job,
    JobState,
    Origin,
    OutcomeKind,
    Recurrence,
    Runs,
)
from timeball.cluster.state.model.run_facts import origin_of, time_of
from timeball.cluster.state.model.schedule_history import record_return
from timeball.cluster.state.model.schedule_records import copy_record, go_on_from
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.create_result import CreateStatus
from timeball.cluster.state.schema.operations import NewJob, PutJob
from timeball.cluster.state.schema.results import Changed, ChangeStatus
from timeball.cluster.state.store import Store

MOVED = "moved"
"""Why a run of the old job was skipped."""


def move_schedule(store: Store, old_id: int, name: str, new: NewJob) -> Changed:
    """Put the job of a name, and let it take over from another. If the put fails, none changes."""
    old = store.ended_schedules.by_id.get(old_id) or store.job_to_change(old_id)
    if old is None or old.recurrence is None or old.recurrence.name == name:
        return Changed(ChangeStatus.OTHER_VERSION)
    if new.timetable is None or new.idempotency_key:
        return Changed(ChangeStatus.INVALID)
    # The ended copy is read first, because creating a job of that name drops it.
    finished = store.ended_schedules.by_name.get(name)
    if is_new := name not in store.names:
        # With a record, even an empty one, the job is created without a first run.
        created = create(store, replace(new, first_ms=0), name, None, Recurrence(new.timetable, 0))
        if created.status is not CreateStatus.CREATED:
            return Changed(ChangeStatus[created.status.name])
    else:
        changed = put_job(store, PutJob(name, new))
        if changed.status not in (ChangeStatus.CHANGED, ChangeStatus.UNCHANGED):
            return changed
    job = store.names[name]
    _take_record(store, old, job, is_new=is_new)
    store.ended_schedules.forget_job(old_id)
    if (old := store.job_to_change(old_id)) is not None and old.state is JobState.ACTIVE:
        _take_waiting_runs(store, old, job, 0 if finished is None else finished.planned_ms)
    return Changed(ChangeStatus.CREATED if is_new else ChangeStatus.CHANGED, job.id, job.version)


def _take_record(store: Store, old: Job, job: Job, *, is_new: bool) -> None:
    source = old.recurrence
    target = job.recurrence
    assert source is not None
    assert target is not None
    if not source.ended and source.planned_ms > store.log_time_ms:
        store.unplan(old)
        # The planned run is withdrawn, so that its time is left to the new job and is not counted.
        reset_to_present(store, source, 0)
        store.plan(old)
    store.unplan(job)
    if is_new:
        copy_record(source, target)
        target.skip_to_ms = source.skip_to_ms
        target.skipping_ms = source.skipping_ms
        if source.stopped and store.level < feature_levels.PROVEN_STOPS:
            target.skip_to_ms = max(store.log_time_ms - target.offset_ms, 0)
        if source.ended:
            go_on_from(target, store.log_time_ms, keeps_last_end=target.after_end)
        elif not (source.after_end or target.after_end):  # jitter may still delay the planned run
            target.passed_ms = source.passed_ms
    else:
        reset_to_present(store, target, target.offset_ms)
        was_stopped = source.planned_ms <= job.created_ms  # so no time is in both counts
        # `made` counts toward `max_runs`, so a time that both jobs have had must count only once.
        target.made = target.made + source.made if was_stopped else max(target.made, source.made)
        target.skips = max(target.skips, source.skips)
        target.successes = sorted({*target.successes, *source.successes[-1:]})
        if source.paused_ms and not target.paused_ms:
            target.paused_ms = source.paused_ms
            target.pause_reason = source.pause_reason
            target.resume_ms = source.resume_ms
    if store.level >= feature_levels.RECORDED_STOPS:
        target.moved_from = old.id
        if is_new and source.stopped:  # the new job catches up with the times of the stop
            target.stops = source.stops[-1:]
            record_return(target, store.log_time_ms - target.offset_ms)
            store.recharge_schedule(job)
    target.succeeded_ms = max(target.succeeded_ms, source.succeeded_ms)
    store.plan(job)
    store.touched.append(job)


def _take_waiting_runs(store: Store, old: Job, job: Job, covered_ms: int) -> None:
    """End the old job. A finished job of the new name has had the times up to `covered_ms`."""
    source = old.recurrence
    target = job.recurrence
    assert source is not None
    assert target is not None
    waiters.follow_move(store, old, job, is_movable)
    store.end_timetable(old)
    source.deleted = True
    passed_over = _times_passed_over(store, job, target)
    runs = store.executions_of(old)
    backfills = source.backfills
    if backfills is not None and backfills.waiting and store.level >= feature_levels.REPEATS:
        backfills_of(target).at_once = backfills.at_once
        backfills_of(target).latest_ms = backfills.latest_ms
        target.triggered_ms = max(target.triggered_ms, source.triggered_ms)
        runs.sort(key=time_of)
    for run in filter(is_movable, runs):
        origin = origin_of(run)
        at_ms = run.nominal_ms
        # The new job runs the times after its creation itself, so those would otherwise run twice.
        is_missing = covered_ms < at_ms <= job.created_ms or at_ms in passed_over
        # No timetable would make a triggered or backfilled run again.
        is_owed = origin is not Origin.TIMETABLE or is_missing
        if is_owed and store.execution(job.id, run.nominal_ms) is None:
            if origin is Origin.TIMETABLE:
                target.fired += 1
            else:
                target.set_origin(run.nominal_ms, origin)
            _keep_definition(store, old, job, at_ms)
            add_execution(
                store,
                job,
                at_ms,
                due_ms=run.due_ms,
                sequence=store.number_occurrence(),
                in_order=False,
                repeats_ms=0 if run.table is None else run.table.repeats_ms,
            )
        skip_occurrence(store, run, OutcomeKind.SKIPPED, MOVED)
    assert isinstance(job.executions, Runs)
    job.executions.sort()
    waiters.review_times(store, job)
    if old.state is JobState.ACTIVE:
        complete_if_idle(store, old)


def _keep_definition(store: Store, old: Job, job: Job, nominal_ms: int) -> None:
    """As in an edit, a due run gets no arguments that are meant for other times."""
    source = old.recurrence
    target = job.recurrence
    assert source is not None
    assert target is not None
    if store.level < feature_levels.DUE_DEFINITIONS:
        return
    if nominal_ms in source.begun or not keeps_time(source.timetable, target.timetable, nominal_ms):
        kept = source.begun.get(nominal_ms) or present_definition(old, store.level)
        target.keep_definition(nominal_ms, kept)
        store.recharge_job(job)


def _times_passed_over(store: Store, job: Job, record: Recurrence) -> range:
    """Return the times between a job's latest own time and where its planner goes on.

    The old job can have a run there, because each job's interval has counted from its creation.
    """
    if store.execution(job.id, record.planned_ms) is not None:
        return range(0)
    last_ms = store.log_time_ms if record.after_end else record.planned_ms
    return range(max(record.passed_ms, job.created_ms) + 1, last_ms + 1)


def is_movable(run: Execution) -> bool:
    """Return whether a run waits, and has nothing that a new run in its place would lack."""
    has_messages = run.table is not None and run.table.has_messages
    return not (run.state in TERMINAL or run.token or run.is_paused or has_messages)
