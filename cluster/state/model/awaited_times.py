"""Says what a wait for one of a schedule's times gets: the outcome of that time's latest run.

A time that the schedule has passed without a run fails its waiters, who would otherwise wait for
ever, and hold up their own schedules. Any other time may yet be planned or backfilled, until the
schedule ends.
"""

from typing import Final

from timeball.cluster.state.model.latest_runs import HasTime, history_entry, latest_run
from timeball.cluster.state.model.no_runs import why_no_run
from timeball.cluster.state.model.records import Execution, ExecutionState, Job, OutcomeKind, Runs
from timeball.cluster.state.model.timetables import outcome_of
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


def outcome_of_skip(job: Job, time_ms: int, has_time: HasTime | None) -> Ending | None:
    """Return the failure for a time that a schedule has passed without a run; else None."""
    assert job.recurrence is not None
    assert isinstance(job.executions, Runs)
    run = job.executions.get(time_ms)
    skip = history_entry(job.recurrence, time_ms, has_time) if run is None else outcome_of(run)
    if skip is None or skip.kind == OutcomeKind.FIRED:
        return None
    _, why = why_no_run(job.recurrence, skip, time_ms)
    detail = f"that time has had no run. {why} Backfill it, and then retry this job"
    return Ending(error=AttemptError(NO_RUN, detail))


def outcome_of_time(
    job: Job | None, time_ms: int, has_time: HasTime | None = None
) -> Execution | Ending | None:
    """Return the ended run that decides the wait, or else its outcome; None if the wait goes on."""
    if job is None or job.recurrence is None:
        return _ENDED
    assert isinstance(job.executions, Runs)
    latest = latest_run(job, time_ms, has_time)
    # A schedule that has moved to another job has brought only the time of its last success.
    if latest is None and time_ms in job.recurrence.successes:
        return Ending()
    if latest is None or latest.state is ExecutionState.SKIPPED:
        return outcome_of_skip(job, time_ms, has_time) or (_ENDED if job.recurrence.ended else None)
    if latest.state not in TERMINAL:
        return None
    return job.executions.get(latest.nominal_ms) or REMEMBERED[latest.state]
