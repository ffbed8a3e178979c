"""Pauses and resumes one execution.

A paused execution gets no lease, and nothing else about it changes. Messages and the results of
children are stored and make it due, and it can expire, reach its deadline or be cancelled. A
cancellation ends the pause, so that a clean-up can run.

A lease that it already has goes on. Its worker is notified, and suspends a durable task before the
next checkpoint.
"""

from timeball.cluster.state.apply.durable import tables
from timeball.cluster.state.apply.durable.overdraft import fits_control
from timeball.cluster.state.model.durable import TABLE_BYTES, warning_bytes
from timeball.cluster.state.model.events import EventKind
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema import bounds
from timeball.cluster.state.schema.durable import Pause
from timeball.cluster.state.schema.operations import SetPaused
from timeball.cluster.state.schema.results import Changed, ChangeStatus
from timeball.cluster.state.store import Store


def set_paused(store: Store, operation: SetPaused) -> Changed:
    """Pause or resume an execution. One that is being cancelled counts as ended."""
    execution = store.execution_to_change(operation.job, operation.nominal_ms)
    if execution is None:
        return Changed(ChangeStatus.UNKNOWN)
    job = execution.job
    reason = operation.reason[: bounds.MAX_REASON_CHARS]
    if job.options.workflow is not None:  # no worker holds it
        return Changed(ChangeStatus.INVALID, job.id, job.version)
    if execution.state in TERMINAL or execution.cancel_requested:
        return Changed(ChangeStatus.ENDED, job.id, job.version)
    if execution.is_paused == operation.paused:
        return Changed(ChangeStatus.UNCHANGED, job.id, job.version)
    # A pause is stored in the execution's table. Only creating one needs room, for which a reserve
    # exists, because an operator needs pauses when the cluster is full.
    if not operation.paused:
        tables.end_pause(store, execution)
    elif execution.has_extra_state or fits_control(store, TABLE_BYTES + warning_bytes(reason)):
        tables.table_of(store, execution).pause = Pause(store.log_time_ms, reason)
        store.durable.add_paused(execution)
        store.recharge(execution)
        # The leader must take it out of its ready queue.
        store.touched.append(execution)
    else:
        return Changed(ChangeStatus.NO_MEMORY, job.id, job.version)
    store.events.notify_worker(execution)
    if job.recurrence is None:
        kind = EventKind.JOB_PAUSED if operation.paused else EventKind.JOB_RESUMED
        store.events.of_job(job, kind, reason)
    else:  # those two would say that the schedule has stopped
        why = "run_paused" if operation.paused else "run_resumed"
        store.events.of_job(job, EventKind.JOB_UPDATED, why)
    return Changed(ChangeStatus.CHANGED, job.id, job.version)
