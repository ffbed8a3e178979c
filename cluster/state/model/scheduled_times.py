"""The time of a schedule that an execution is for.

A run passes its time on to its children, its steps and its copies, and those pass it on in turn.
They stay one-time jobs, which do not count for the schedule. A job that a run enqueues has its own
time, or a chain of such jobs would keep one day for ever.
"""

# Compiled with mypyc.

from msgspec.structs import replace

from timeball.cluster.state.model.previous_success import previous_success_of
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.run_facts import time_of
from timeball.cluster.state.model.timetables import time_zone_of
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import NewJob, Scheduled
from timeball.cluster.state.schema.feature_levels import SCHEDULED_TIMES


def scheduled_of(execution: Execution) -> Scheduled | None:
    """Return None for an execution that is no run of a schedule, and has no time from one."""
    if execution.job.recurrence is None:
        return execution.job.options.scheduled
    return Scheduled(time_of(execution), time_zone_of(execution), previous_success_of(execution))


def with_scheduled(new: NewJob, scheduled: Scheduled | None, level: int) -> NewJob:
    """Return a one-time job that is for this time."""
    if scheduled is None or level < SCHEDULED_TIMES:
        return new
    return replace(new, options=replace(new.options or NO_OPTIONS, scheduled=scheduled))
