"""Cancels the executions that have not ended by their job's deadline.

The deadline counts from when an execution can first run, and again from a replay. Nothing stops
or extends it: neither a retry, a suspension, a restart nor a pause. The leader proposes the
cancellation, and a claim that comes first makes it instead, so no attempt starts later.

It is an ordinary cancellation with the reason `DEADLINE_EXCEEDED`: children are cancelled, a
clean-up gets its own time, and an attempt that succeeds before it can be stopped counts.
"""

from timeball.cluster.state.apply import cancellation, jobs, timetables, waits
from timeball.cluster.state.apply.durable.tables import start_deadline
from timeball.cluster.state.model.records import DEADLINE_EXCEEDED, Execution
from timeball.cluster.state.schema.feature_levels import WAIT_RULES
from timeball.cluster.state.schema.operations import CancelOverdue
from timeball.cluster.state.store import Store


def cancel_overdue(store: Store, operation: CancelOverdue) -> list[int]:
    """Cancel each execution whose deadline log time has reached."""
    count = 0
    for job_id, nominal_ms in operation.executions:
        execution = store.execution_to_change(job_id, nominal_ms)
        # The execution may have ended, or an edit may have moved its deadline, since the proposal.
        if execution is not None and cancel_if_overdue(store, execution):
            count += 1
    return [count]


def cancel_if_overdue(store: Store, execution: Execution) -> bool:
    """Return whether this has cancelled an execution, which was looked up for a change."""
    if not 0 < store.deadlines.times.get(execution, 0) <= store.log_time_ms:
        return False
    if store.level >= WAIT_RULES and waits.delays_deadline(store, execution):
        start_deadline(store, execution)  # another has got ahead of it since
        return False
    # The reason must be set first: it makes this end count as a failure, not as a plain cancel.
    execution.reason = DEADLINE_EXCEEDED
    if execution.job.recurrence is None:
        jobs.cancel_job(store, execution.job.id, why=DEADLINE_EXCEEDED)
    else:
        # Only this run ends, because cancelling the job would end the whole schedule.
        cancellation.cancel(store, execution, DEADLINE_EXCEEDED)
        # A missed deadline triggers `pause_on_failure`, as a dead letter does.
        timetables.died(store, execution)
    return True
