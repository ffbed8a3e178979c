"""Cancels jobs on request. The delete of a named schedule cancels all rounds of its name."""

# Compiled with mypyc.

from timeball.cluster.state.apply import cancellation
from timeball.cluster.state.apply.durable import waiters
from timeball.cluster.state.apply.executions import touch_shared_line
from timeball.cluster.state.apply.jobs import cancel_job
from timeball.cluster.state.model.records import ExecutionState, Job, JobState
from timeball.cluster.state.model.timetables import shares_line
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.api_keys import in_scope
from timeball.cluster.state.schema.operations import CancelJobs
from timeball.cluster.state.schema.results import CancelStatus
from timeball.cluster.state.store import Store


def cancel_jobs(store: Store, operation: CancelJobs) -> list[CancelStatus]:
    """Cancel each job. Log order decides a race with a claim."""
    return [_delete(store, job_id, operation) for job_id in operation.jobs]


def _delete(store: Store, job_id: int, operation: CancelJobs) -> CancelStatus:
    name = _name_to_delete(store, job_id) if operation.whole_name else ""
    if not name:
        return _cancel_alone(store, job_id, operation)
    latest = store.latest_round(name)
    assert latest is not None
    # Without their list, the rounds share no line, which each cancelled run would search again.
    rounds = store.rounds.take(name)
    status = _delete_job(store, job_id, operation)
    # The latest round may be in no list, as when only the copy of an ended schedule is left.
    for other_id in sorted({latest.id, *[job.id for job in rounds]} - {job_id}):
        if _delete_job(store, other_id, operation) is CancelStatus.REQUESTED:
            status = CancelStatus.REQUESTED
    # Rounds whose runs have yet to stop are listed again, so that a new put waits behind them.
    for job in rounds:
        store.index_round(job)
    touch_shared_line(store, store.rounds.by_name.get(name, []))
    return status


def _cancel_alone(store: Store, job_id: int, operation: CancelJobs) -> CancelStatus:
    status = _delete_job(store, job_id, operation)
    job = store.jobs.get(job_id)
    if job is not None and job.recurrence is not None and shares_line(job.recurrence, store.level):
        # A timer has left its series, although its run may have yet to clean up.
        touch_shared_line(store, job.recurrence.rounds)
    return status


def _name_to_delete(store: Store, job_id: int) -> str:
    """Return the name whose rounds go with a job; "" if the job goes alone."""
    job = store.jobs.get(job_id) or store.ended_schedules.by_id.get(job_id)
    if job is None or job.recurrence is None or store.level < feature_levels.ROUNDS:
        return ""
    latest = store.latest_round(job.recurrence.name)
    if latest is None or job.is_deleted or not _is_in_scope(store, job):
        return ""
    return job.recurrence.name


def _is_in_scope(store: Store, job: Job) -> bool:
    return not store.scope or in_scope(store.scope)(job.queue)


def _delete_job(store: Store, job_id: int, operation: CancelJobs) -> CancelStatus:
    """Cancel one job except for the run that is spared, and forget that it has ended."""
    ended = store.ended_schedules.by_id.get(job_id)
    if ended is not None and _is_in_scope(store, ended):
        # Without the copy, a later put of the same definition starts the schedule again.
        store.ended_schedules.forget_job(job_id)
        if store.jobs.get(job_id) is None:
            return CancelStatus.FINISHED
    spared = None
    # A run that deletes its own schedule is spared, so that it can finish.
    if operation.spared_ms is not None and operation.spared_job in (0, job_id):
        spared = store.execution_to_change(job_id, operation.spared_ms)
    if spared is None or spared.state in TERMINAL or spared.job.state is not JobState.ACTIVE:
        return cancel_job(store, job_id, operation.force)
    job = spared.job
    store.end_timetable(job)
    waiters.review_times(store, job)
    if job.recurrence is not None:
        job.recurrence.deleted = True
    job.state = JobState.CANCELLED  # for the moment, so that no run is given the turn of another
    for run in store.executions_of(job):
        if run is not spared and run.state not in TERMINAL:
            store.will_change(run)
            cancellation.cancel(store, run, force=operation.force)
    # The spared run needs an active job, which then completes with it. `deleted` records the
    # delete.
    job.state = JobState.ACTIVE
    store.touched.append(spared)
    return CancelStatus.REQUESTED


def is_cancelled_by_delete(store: Store, caller: tuple[int, int] | None) -> bool:
    """Return whether a run of a deleted schedule is cancelled. A plain task goes on anyway."""
    run = None if caller is None else store.execution(caller[0], caller[1])
    if run is None or not run.job.is_deleted:
        return False
    # Callers refuse such a run's put, which would bring the deleted schedule back.
    return run.cancel_requested or run.state is ExecutionState.CANCELLED
