"""Stops a declared schedule that has left the code, and lets it return (decision 0033).

A stopped schedule keeps its job, its record and its pause. Its times pass as in a pause, but only
code that declares it again ends that.
"""

from timeball.cluster.state.apply.executions import skip_occurrence
from timeball.cluster.state.apply.schedule_moves import is_movable
from timeball.cluster.state.apply.timetables import end_stop, find_timetable, reset_to_present
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.records import Job, Origin, OutcomeKind, Recurrence, origin_of
from timeball.cluster.state.schema.bounds import MAX_REASON_CHARS
from timeball.cluster.state.schema.operations import SetStopped
from timeball.cluster.state.schema.results import Changed, ChangeStatus
from timeball.cluster.state.store import Store

UNDECLARED = "undeclared"
"""Why a run of a stopped schedule was skipped."""


def set_stopped(store: Store, operation: SetStopped) -> Changed:
    """Stop a schedule, or let it return."""
    job = store.job_to_change(operation.job)
    record = find_timetable(job)
    if isinstance(record, ChangeStatus):
        return Changed(record)
    assert job is not None
    if bool(record.stopped) == bool(operation.reason):
        return Changed(ChangeStatus.UNCHANGED, job.id, job.version)
    if operation.reason:
        _stop(store, job, record, operation.reason[:MAX_REASON_CHARS])
    else:
        end_stop(store, job)
    return Changed(ChangeStatus.CHANGED, job.id, job.version)


def _stop(store: Store, job: Job, record: Recurrence, reason: str) -> None:
    store.unplan(job)
    reset_to_present(store, record, record.offset_ms)
    record.stopped = reason
    store.plan(job)
    store.touched.append(job)
    store.events.of_job(job, EventKind.JOB_UPDATED)
    # Their task may be gone. A run that has begun, or that somebody has asked for, stays.
    for run in list(record.live.values()):
        if is_movable(run) and origin_of(run) is Origin.TIMETABLE:
            skip_occurrence(store, run, OutcomeKind.SKIPPED, UNDECLARED)
    store.touched.extend(record.live.values())  # they may have waited for those
