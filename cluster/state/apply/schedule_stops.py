"""Stops a declared schedule that has left the code, and lets it return (decision 0033).

A stopped schedule keeps its job, its record, its pause and the runs that are due. Its times pass
as in an outage, so its catch-up rule decides about them when code declares it again.
"""

from msgspec.structs import replace

from timeball.cluster.state.apply.executions import skip_occurrence
from timeball.cluster.state.apply.schedule_moves import is_movable
from timeball.cluster.state.apply.timetables import end_stop, find_timetable, reset_to_present
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.no_runs import UNDECLARED
from timeball.cluster.state.model.records import Job, Origin, OutcomeKind, Recurrence
from timeball.cluster.state.model.run_facts import origin_of
from timeball.cluster.state.model.schedule_history import record_stop
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.bounds import MAX_REASON_CHARS
from timeball.cluster.state.schema.operations import SetStopped
from timeball.cluster.state.schema.results import Changed, ChangeStatus
from timeball.cluster.state.store import Store


def set_stopped(store: Store, operation: SetStopped) -> Changed:
    """Stop a schedule, or let it return."""
    job = store.job_to_change(operation.job)
    record = find_timetable(job)
    if isinstance(record, ChangeStatus):
        return Changed(record)
    assert job is not None
    if operation.other_queues and (known := store.declarations.get(record.name)) is not None:
        known = replace(known, other_queues=operation.other_queues)
        if not known.is_valid():
            return Changed(ChangeStatus.INVALID)
        store.declarations.put(known)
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
    if store.level >= feature_levels.RECORDED_STOPS:
        record_stop(record, store.log_time_ms - record.offset_ms)
        store.recharge_schedule(job)
    store.plan(job)
    store.touched.append(job)
    store.events.of_job(job, EventKind.JOB_UPDATED)
    if store.level < feature_levels.PROVEN_STOPS:
        for run in list(record.live.values()):
            if is_movable(run) and origin_of(run) is Origin.TIMETABLE:
                skip_occurrence(store, run, OutcomeKind.SKIPPED, UNDECLARED)
    store.touched.extend(record.live.values())  # they may have waited for the planner
