"""Finds the run of a schedule that is deleting it, so that the run can finish."""

from __future__ import annotations

from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.schema import feature_levels


def calling_run(call: ScopedCall, job_id: int, caller: str) -> int | None:
    """Return the nominal time of the schedule's run that an execution is, or is a part of.

    A part is a child, or a step of the run's workflow, at any depth.
    """
    state = call.services.state
    if not caller or state.level < feature_levels.SPARED_RUNS:
        return None
    name: tuple[int, int] | None = call.identity(caller)
    while name is not None and (execution := state.execution(*name)) is not None:
        if name[0] == job_id:
            return None if execution.job.recurrence is None else name[1]
        if (step := state.workflows.steps_by_job.get(name[0])) is not None:
            name = step[0].workflow.started_by
        elif execution.table is not None and (parent := execution.table.parent) is not None:
            name = (parent.job, parent.nominal_ms) if parent.job < name[0] else None
        else:
            break
    return None
