"""The filters that the list of schedules and their forecast share."""

from functools import cache, partial
from typing import get_args

from timeball.client import messages
from timeball.client.definitions.job_names import schedule_job_name
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.health.schedule_health import UNHEALTHY
from timeball.cluster.health.schedule_scan import HEALTH_US, ScheduleScan
from timeball.cluster.schedule.coming_runs import next_due_ms
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.queries import ALWAYS
from timeball.cluster.wire.query import QUEUE, TAG, TASK, TENANT, Parameter

FILTERS = (
    QUEUE,
    TASK,
    TAG,
    TENANT,
    Parameter("state", messages.ScheduleState, "Filter by state."),
    Parameter("health", messages.HealthFilter, "`unhealthy` is late, failing or blocked."),
    Parameter(
        "search", str, "Only jobs whose `name` or `given_name` contains this, in any letter case."
    ),
)
_NEXT_DUE_US = 10


def state_of(job: Job) -> messages.ScheduleState:
    """Return the state of a recurring job that has not ended."""
    assert job.recurrence is not None
    if job.recurrence.parked:
        return "parked"
    # Clients decode a fixed set of states, so a stopped schedule has none of its own.
    return "paused" if job.recurrence.paused_ms or job.recurrence.stopped else "active"


class ScheduleFilter:
    """A request's filters. A job must pass both tests, of which the first is much faster."""

    def __init__(self, call: ApiCall) -> None:
        self._call = call
        query = call.query
        self._queue = query.queue()
        self._task = query.task()
        self._tag = query.tag()
        self._tenant = query.tenant()
        self._state = query.choice("state", get_args(messages.ScheduleState))
        self._search = query.get("search", "").lower()
        # A job's name is the given one after a queue, perhaps shortened with a hash. It is computed
        # once for each queue, and not for each job.
        self._job_name_in = cache(partial(schedule_job_name, name=query.get("search", "")))
        self._health = query.choice("health", get_args(messages.HealthFilter))
        self._due = query.time_range("due")
        call.require_access(self._queue)

    def matches_definition(self, job: Job) -> bool:
        """Test the caller's access, and all that is stored in the job."""
        return (
            (not self._search or self._matches_name(job))
            and self._queue in (None, job.queue)
            and self._tenant in (None, job.tenant)
            and self._task in (None, job.options.task)
            and (self._tag is None or self._tag in job.options.tags)
            and (self._state is None or self._state == state_of(job))
            and self._call.may_see(job)
        )

    def _matches_name(self, job: Job) -> bool:
        assert job.recurrence is not None
        name = job.recurrence.name
        put = job.options.put
        if self._search in name.lower():
            return True
        if put is not None and put.name:
            return self._search in put.name.lower()
        # An older client did not send the given name, so only the whole of it can be recognised.
        return name == self._job_name_in(job.queue if put is None else put.home)

    def matches_runs(self, job: Job, scan: ScheduleScan) -> bool:
        """Test the due times and the health, and charge the scan for that."""
        assert job.recurrence is not None
        services = self._call.services
        if self._due != ALWAYS:
            scan.spent_us += _NEXT_DUE_US
            due_ms = next_due_ms(job.recurrence, services.now_ms(), self._due.from_ms)
            if due_ms is None or due_ms >= self._due.before_ms:
                return False
        if self._health is None:
            return True
        scan.spent_us += HEALTH_US
        status = services.schedule_health(job).status
        return status in UNHEALTHY if self._health == "unhealthy" else status == self._health
