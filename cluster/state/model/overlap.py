"""The order in which overlapping occurrences of a recurring job run.

An occurrence is active from its due time until it ends, including retries. A job's occurrences form
a line: leased ones first, then suspended ones, then those waiting for a retry, then the rest by due
time. Unless the overlap rule is `allow`, only the first in line may be leased.
"""

# Compiled with mypyc.

from __future__ import annotations

from typing import Final

from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.schema.definitions import ALLOW

_SCHEDULED: Final = ExecutionState.SCHEDULED


def waits(execution: Execution) -> bool:
    """Return whether a scheduled occurrence is blocked by another occurrence of its job."""
    recurrence = execution.job.recurrence
    if recurrence is None or len(recurrence.live) < 2 or recurrence.timetable.overlap == ALLOW:
        return False
    place = place_in_line(execution)
    return any(place_in_line(other) < place for other in recurrence.live.values())


def first_in_line(job: Job) -> Execution | None:
    """Return the occurrence that runs first; None if there is none or overlap is allowed."""
    recurrence = job.recurrence
    if recurrence is None or not recurrence.live or recurrence.timetable.overlap == ALLOW:
        return None
    return min(recurrence.live.values(), key=place_in_line)


def place_in_line(execution: Execution) -> tuple[int, int, int, int]:
    """Return an execution's sort key in the line. It is unique within a job."""
    began = 1 if execution.resumes else 2 if execution.token else 3
    rank = began if execution.state is _SCHEDULED else 0
    return rank, execution.due_ms, execution.sequence, execution.nominal_ms
