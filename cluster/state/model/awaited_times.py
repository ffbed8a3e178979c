"""Says what a wait for one of a schedule's times gets: the outcome of that time's latest run.

A time without a run, or whose run was skipped, keeps its waiters waiting. It may yet be planned or
backfilled, until the schedule ends.
"""

from typing import Final

from timeball.cluster.state.model.latest_runs import latest_run
from timeball.cluster.state.model.records import Execution, ExecutionState, Job, Runs
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.definitions import AttemptError
from timeball.cluster.state.schema.durable import CHILD_CANCELLED, CHILD_DEAD, NO_RUN, Ending

_ENDED: Final = Ending(error=AttemptError(NO_RUN, "the schedule has ended without that run"))
REMEMBERED: Final = {
    ExecutionState.SUCCEEDED: Ending(),
    ExecutionState.DEAD: Ending(error=AttemptError(CHILD_DEAD, "the run died")),
    ExecutionState.CANCELLED: Ending(error=AttemptError(CHILD_CANCELLED, "the run was cancelled")),
}
"""The outcomes of runs that have left memory, of which the schedule keeps only the state."""


def outcome_of_time(job: Job | None, time_ms: int) -> Execution | Ending | None:
    """Return the ended run that decides the wait, or else its outcome; None if the wait goes on."""
    if job is None or job.recurrence is None:
        return _ENDED
    assert isinstance(job.executions, Runs)
    latest = latest_run(job, time_ms)
    # A schedule that has moved to another job has brought only the time of its last success.
    if latest is None and time_ms in job.recurrence.successes:
        return Ending()
    if latest is None or latest.state is ExecutionState.SKIPPED:
        return _ENDED if job.recurrence.ended else None
    if latest.state not in TERMINAL:
        return None
    return job.executions.get(latest.nominal_ms) or REMEMBERED[latest.state]
