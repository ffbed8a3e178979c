"""Finds all schedules that are late, failing or blocked, for the attention list.

Every open web UI polls that list. Requests therefore share one survey, and that of many schedules
is used again for a while. A survey that takes too long continues with the next request.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from timeball.cluster.health import schedule_scan
from timeball.cluster.health.schedule_health import UNHEALTHY, Health
from timeball.cluster.state.indexes.listings import listing_key
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.queries import StateReader

MAX_CAUSES: Final = 25
"""The limit on causes for each queue and status. Further causes are counted together."""
MANY = 10_000
_REST_FACTOR: Final = 10
"""A survey of `MANY` schedules stays in use this many times as long as its request took."""
_ABANDONED_S: Final = 60
_OTHER_CAUSES: Final = "For the causes, see `timeball schedule list --health {}`"


class Group(NamedTuple):
    """Schedules with the same queues, status and cause."""

    first: Job
    size: int
    health: Health
    """That of the first. Its cause is the group's, and so may stand for several."""


@dataclass
class Survey:
    """One pass over the schedules."""

    is_of_leader: bool = False
    erase_index: int = 0
    """The latest erase that is known to have deleted nothing that the survey quotes."""
    groups: dict[tuple[tuple[str, ...], str], dict[str, Group]] = field(default_factory=dict)
    """The unhealthy schedules, by queues and status, and then by cause."""
    checked: int = 0
    after: str = ""
    is_complete: bool = False
    expires_s: float = float("-inf")

    def add(self, job: Job, health: Health) -> None:
        self.after = listing_key(job)
        self.checked = self.checked + 1
        if health.status in UNHEALTHY:
            workflow = job.options.workflow
            cause = health.cause
            # One survey serves all API keys, and a key sees a schedule only if it has all of its
            # queues.
            queues = (job.queue, *(workflow.queues if workflow else ()))
            causes = self.groups.setdefault((queues, health.status), {})
            # Causes quote errors and durations, so each schedule may have its own.
            if cause not in causes and len(causes) >= MAX_CAUSES:
                cause = _OTHER_CAUSES.format(health.status)
                health = Health(health.status, cause, 0)
            group = causes.get(cause) or Group(job, 0, health)
            causes[cause] = group._replace(size=group.size + 1)

    def quotes_erased(self, state: StateReader, health_of: Callable[[Job], Health]) -> bool:
        """Whether a name or an error in it may have been erased. Other erases cost no new pass."""
        if self.erase_index == state.erasures.index:
            return False
        # Only an ended schedule can be erased, and only the cause of a failing one quotes a run.
        for (_, status), causes in self.groups.items():
            for cause, (first, _, _) in causes.items():
                has_error = status == "failing" and cause != _OTHER_CAUSES.format(status)
                if first.timetable_ended or (has_error and health_of(first).cause != cause):
                    return True
        self.erase_index = state.erasures.index
        return False


class UnhealthySchedules:
    """A node's latest survey."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._survey = Survey()

    async def read(
        self, state: StateReader, health_of: Callable[[Job], Health], *, is_leader: bool
    ) -> Survey:
        """Return a recent survey, which is incomplete if the time has run out."""
        clock = asyncio.get_running_loop().time
        began_s = clock()
        async with self._lock:
            # Only the leader knows the workers, so its verdicts differ from a follower's.
            is_old = self._survey.expires_s <= clock() or self._survey.is_of_leader != is_leader
            if is_old or self._survey.quotes_erased(state, health_of):
                self._survey = Survey(is_leader, state.erasures.index)
            if (survey := self._survey).is_complete:
                return survey
            scan = schedule_scan.ScheduleScan(state, survey.after)
            async for job in scan:
                survey.add(job, health_of(job))
                scan.spent_us += schedule_scan.HEALTH_US
                if survey.checked >= MANY and clock() - began_s >= schedule_scan.MAX_SCAN_S:
                    survey.expires_s = clock() + _ABANDONED_S
                    break
            else:
                survey.is_complete = True
                # A smaller survey is cheap. It stays expired, so that each request sees the
                # present.
                if survey.checked >= MANY:
                    survey.expires_s = clock() + _REST_FACTOR * (clock() - began_s)
            # An erase may also come between two slices of the scan.
            return Survey() if survey.quotes_erased(state, health_of) else survey
