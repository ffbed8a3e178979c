"""Plans the next occurrences of recurring jobs, with bounded work per loop iteration.

A timetable whose planning fails is parked by a log operation: it stops, with its error visible on
every node, until it is resumed or edited. Other timetables continue. A timetable that needs more of
the cluster's catch-up budget waits where it is.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Callable, Sequence

from timeball.cluster.dispatch.interfaces import Context
from timeball.cluster.dispatch.proposal_batcher import ProposalBatcher
from timeball.cluster.dispatch.recurring import catchup
from timeball.cluster.runtime.timers import Handle
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema.operations import Advance, AdvanceTimetables, ParkTimetables
from timeball.cluster.state.schema.results import AdvanceResult

_log = logging.getLogger(__name__)

_Parking = tuple[int, int, str]
"""Job, version and reason of a timetable to park."""


class Planner:
    """Advances the timetables whose planned time has come."""

    def __init__(
        self, context: Context, *, reschedule: Callable[[Job], None], wake: Callable[[], None]
    ) -> None:
        """`reschedule` receives jobs to schedule again. `wake` requests a call of `step`."""
        self._context = context
        self._state = context.state
        self._reschedule = reschedule
        self._wake = wake
        self._due: OrderedDict[Job, None] = OrderedDict()
        self._waiting: OrderedDict[Job, None] = OrderedDict()
        """Jobs that wait for catch-up budget."""
        self._budget_timer: Handle | None = None
        self._more = False
        """True if waiting jobs have budget but were left for the next tick."""
        self._steps: dict[Job, Advance | _Parking] = {}
        """Proposed steps. A job is in at most one of `_due`, `_waiting` and `_steps`."""
        self._reserved = 0
        """Catch-up runs in the proposed steps."""
        self._planned_by_ms = 0
        """The latest time at which a step was planned. The entry's log time must not be earlier:
        the occurrence would not be due yet, and the overlap rule, which is applied only in that
        step, would skip it.
        """
        self._advances: ProposalBatcher[Advance] = ProposalBatcher(
            "advance", context,
            build=AdvanceTimetables, wanted=self._may_move, settled=self._settled,
            weigh=lambda advance: max(len(advance.nominals), 1), as_of=lambda: self._planned_by_ms,
        )  # fmt: skip
        self._parkings: ProposalBatcher[_Parking] = ProposalBatcher(
            "park", context,
            build=ParkTimetables, wanted=self._may_park, settled=self._parked,
        )  # fmt: skip

    def due(self, job: Job) -> None:
        """Queue a job whose planned time has come."""
        assert not self.is_pending(job), "one step at a time"
        self._due[job] = None

    @property
    def has_due(self) -> bool:
        """Whether `step` has something to do."""
        return bool(self._due) or self._more

    def is_pending(self, job: Job) -> bool:
        """Whether the job's next step is to be planned, or is proposed."""
        return job in self._steps or job in self._due or job in self._waiting

    def moved(self, job: Job) -> None:
        """Forget a job's pending step, because the log advanced or changed the job."""
        step = self._steps.pop(job, None)
        if step is None:
            self._due.pop(job, None)
            self._waiting.pop(job, None)
        elif type(step) is Advance:
            self._reserved -= step.caught_up

    def step(self, now_ms: int) -> None:
        """Plan some due jobs, then waiting jobs as far as the budget allows."""
        per_tick = left = self._context.settings.plans_per_tick
        room = self._free_budget(now_ms) if self._due or self._waiting else 0
        early: list[Job] = []
        while queue := self._due or (self._waiting if room > 0 else None):
            job = next(iter(queue))
            weight = catchup.weight(job, now_ms, self._context.settings.catch_up_grace_ms)
            if weight > left and left < per_tick:
                break
            left -= weight
            del queue[job]
            room = self._plan(job, now_ms, room, early)
        for job in early:
            self._reschedule(job)
        self._more = bool(self._waiting) and room > 0
        if self._waiting and not self._more:
            self._wait_for_budget()

    def close(self) -> None:
        """Stop at the end of the term."""
        if self._budget_timer is not None:
            self._budget_timer.cancel()
        self._advances.close()
        self._parkings.close()
        self._due.clear()
        self._waiting.clear()
        self._steps.clear()

    def _free_budget(self, now_ms: int) -> int:
        """Return how many more catch-up runs may be proposed."""
        return max(self._state.catch_up_budget(now_ms) - self._reserved, 0)

    def _wait_for_budget(self) -> None:
        if self._budget_timer is None:
            retry_ms = self._context.settings.retry_ms
            self._budget_timer = self._context.timers.call_later(retry_ms, self._wake_up)

    def _wake_up(self) -> None:
        self._budget_timer = None
        self._wake()

    def _plan(self, job: Job, now_ms: int, room: int, early: list[Job]) -> int:
        """Propose a job's next step and return the remaining budget.

        A job whose time has not come after all is appended to `early`.
        """
        settings = self._context.settings
        # One failing timetable must not stop the others. Parking makes the error visible.
        try:
            advance = catchup.plan(
                job,
                now_ms,
                grace_ms=settings.catch_up_grace_ms,
                limit=settings.catch_up_step,
                room=room,
            )
        except Exception as error:  # noqa: BLE001
            self._park(job, f"{type(error).__name__}: {error}")
            return room
        if advance is not None:
            self._steps[job] = advance
            self._planned_by_ms = max(self._planned_by_ms, now_ms)
            self._reserved += advance.caught_up
            self._advances.put(advance)
            return room - advance.caught_up
        if job.timetable_advances and job.next_advance_ms <= now_ms:
            self._waiting[job] = None
            return 0
        early.append(job)
        return room

    def _park(self, job: Job, why: str) -> None:
        _log.error("job %d: schedule parked until it is resumed or edited: %s", job.id, why)
        self._context.instruments.timetable_parked(job.id)
        parking = (job.id, job.version, why)
        self._steps[job] = parking
        self._parkings.put(parking)

    def _may_move(self, advance: Advance) -> bool:
        job = self._state.job(advance.job)
        return job is not None and self._steps.get(job) is advance

    def _may_park(self, parking: _Parking) -> bool:
        job = self._state.job(parking[0])
        return job is not None and self._steps.get(job) is parking

    def _settled(self, advances: Sequence[Advance], verdicts: Sequence[object]) -> None:
        for advance, verdict in zip(advances, verdicts, strict=True):
            job = self._state.job(advance.job)
            if job is None or self._steps.get(job) is not advance:
                continue  # the log advanced it, and `moved` was notified
            self.moved(job)
            if verdict is AdvanceResult.INVALID:
                self._park(job, f"advancing the schedule to {advance.planned_ms} was rejected")
            elif verdict is AdvanceResult.NO_BUDGET:
                self._waiting[job] = None
                self._wait_for_budget()
            else:
                self._reschedule(job)

    def _parked(self, parkings: Sequence[_Parking], verdicts: Sequence[object]) -> None:
        for parking, _refused in zip(parkings, verdicts, strict=True):
            job = self._state.job(parking[0])
            if job is not None and self._steps.get(job) is parking:
                self.moved(job)
                self._reschedule(job)
