"""The leader's metrics of the health of recurring jobs, with bounded labels and work."""

import asyncio
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Final, get_args

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from timeball.client.messages import HealthStatus, owner_of
from timeball.client.messages.schedule_list import TASK_OWNER_PREFIX
from timeball.cluster.dispatch.dispatcher import Dispatcher
from timeball.cluster.health.schedule_health import UNHEALTHY, Health, ScheduleJudge
from timeball.cluster.monitoring.families import LEADER, gauge
from timeball.cluster.state.indexes.listings import listing_key
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.model.records import Job

LABELLED_SCHEDULES: Final = 100
JUDGED_PER_SCRAPE: Final = 10_000
_SLICE: Final = 50


@dataclass
class _Survey:
    """One pass over the recurring jobs, which may take several scrapes."""

    after: str = ""
    counts: Counter[str] = field(default_factory=Counter)
    unhealthy: dict[str, str] = field(default_factory=dict)
    succeeded_ms: dict[str, int] = field(default_factory=dict)

    def add(self, job: Job, health: Health) -> None:
        assert job.recurrence is not None
        self.after = listing_key(job)
        name = job.recurrence.name
        self.counts[health.status] += 1
        if health.status in UNHEALTHY and len(self.unhealthy) < LABELLED_SCHEDULES:
            self.unhealthy[name or f"job {job.id}"] = health.status
        # The schedules that a program puts for each of its users would take all the labels.
        listed = name and not owner_of(job.options.tags).startswith(TASK_OWNER_PREFIX)
        if listed and len(self.succeeded_ms) < LABELLED_SCHEDULES:
            self.succeeded_ms[name] = health.succeeded_ms


class ScheduleMetrics(Collector):
    """Reports the last complete survey, or the first one so far."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._leading = False
        self.clear()

    def clear(self) -> None:
        """Drop the surveys."""
        # They are one object at first, so that a new leader reports its first pass while it runs.
        self._running = self._shown = _Survey()

    async def read(self, state: StateMachine, dispatcher: Dispatcher | None, now_ms: int) -> None:
        """Continue the survey. `dispatcher` is None on a node that does not serve."""
        # A survey yields to the loop, and two readers would count the same jobs.
        async with self._lock:
            self._leading = dispatcher is not None
            # A follower knows no workers, and could not tell blocked from late. An old survey must
            # not return with a later term.
            if dispatcher is None:
                self.clear()
                return
            judge = ScheduleJudge(state, dispatcher, now_ms)
            survey = self._running
            for _ in range(JUDGED_PER_SCRAPE // _SLICE):
                jobs = state.recurring.after(survey.after, _SLICE)
                for job in jobs:
                    survey.add(job, judge.health_of(job))
                if len(jobs) < _SLICE:
                    self._running = _Survey()
                    self._shown = survey
                    return
                await asyncio.sleep(0)

    def collect(self) -> Iterator[Metric]:
        if not self._leading:
            return
        counts = {status: self._shown.counts[status] for status in get_args(HealthStatus)}
        yield gauge(
            "schedules",
            f"Recurring jobs, by health. A scrape checks up to {JUDGED_PER_SCRAPE:,}; with more, "
            f"it gives the last full pass{LEADER}",
            counts,
            "health",
        )
        first = f"each of the first {LABELLED_SCHEDULES}"
        yield gauge(
            "unhealthy_schedule",
            f"1 for {first} late, failing or blocked schedules, by schedule and health{LEADER}",
            dict.fromkeys(self._shown.unhealthy.items(), 1),
            ("schedule", "health"),
        )
        yield gauge(
            "schedule_last_success_timestamp_seconds",
            f"When {first} named schedules last succeeded (Unix time), or 0, by schedule. "
            f"Those of put_schedule are left out{LEADER}",
            {name: time_ms / 1_000 for name, time_ms in self._shown.succeeded_ms.items()},
            "schedule",
        )
