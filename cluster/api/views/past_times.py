"""Says what became of one past time of a recurring job: why it did not run, or that it did.

The answer comes from facts: an execution, an entry of the job's history, and the timetable that the
job had then (see `state.model.schedule_history`). Where those are gone, it says so.
"""

from collections.abc import Iterator, Sequence
from datetime import date
from typing import NamedTuple

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.api.views.durable import Caller
from timeball.cluster.api.views.schedules import describe_timetable
from timeball.cluster.api.views.timetable_history import (
    fire_view,
    latest_by_time,
    outcome_view,
    run_view,
)
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.explain import explain_fires, local_time
from timeball.cluster.schedule.timetable import day_bounds, has_time, walk
from timeball.cluster.schedule.zones import zone
from timeball.cluster.state.model.latest_runs import history_entry
from timeball.cluster.state.model.no_runs import LEFT_THE_CODE
from timeball.cluster.state.model.records import Execution, Job, Origin, OutcomeKind
from timeball.cluster.state.model.run_facts import origin_of
from timeball.cluster.state.model.schedule_history import known_since, was_stopped
from timeball.cluster.state.schema.definitions import FormerTimetable, Timetable
from timeball.cluster.wire.timestamps import render_timestamp

_MINUTE_MS = 60_000
_OVERTAKEN_TIMES = 1_440
"""How many times are looked at that an edit has overtaken: a day of one each minute."""
_WITHOUT_RUN = ("skipped", "missed", "coalesced")
_FORGOTTEN = "The cluster no longer knows what became of that time."


class Period(NamedTuple):
    """The times from `from_ms`, and before `end_ms`, that a person asks about."""

    from_ms: int
    end_ms: int
    is_day: bool


def period_of(timetable: Timetable, at: date | int) -> Period:
    """Return a day in the schedule's zone, or a minute: an interval's times may have seconds."""
    if isinstance(at, int):
        return Period(at, at + _MINUTE_MS, is_day=False)
    try:
        first_ms, last_ms = day_bounds(timetable, at)
    except TimetableError as error:
        raise InvalidRequest.at("at", f"give a timestamp, because of {error}") from error
    if not 0 <= first_ms <= last_ms <= messages.MAX_INSTANT_MS:
        raise InvalidRequest.at("at", "the day is outside the years 1970 to 9999")
    return Period(first_ms, last_ms + 1, is_day=True)


def explain_time(
    caller: Caller, job: Job, executions: Sequence[Execution], period: Period, now_ms: int
) -> messages.TimeExplained:
    """Explain one of a job's times in a period, given its executions of then."""
    if period.from_ms > now_ms:
        return messages.TimeExplained("future", "That time has not come yet.")
    try:
        return _Past(caller, job, executions, now_ms).explain(period)
    except TimetableError as error:
        return messages.TimeExplained("unknown", f"Its times cannot be computed: {error}.")


def _has_had_no_run(time: messages.TimeExplained) -> bool:
    if time.outcome is None:
        return time.cause in ("paused", "unplanned")
    return time.outcome.fate in _WITHOUT_RUN


class _Past:
    """The facts about a job's past."""

    def __init__(
        self, caller: Caller, job: Job, executions: Sequence[Execution], now_ms: int
    ) -> None:
        assert job.recurrence is not None
        self._caller = caller
        self._job = job
        self._recurrence = job.recurrence
        self._now_ms = now_ms
        self._known_ms = known_since(job, now_ms)
        self._runs = latest_by_time(
            job, (x for x in executions if origin_of(x) is not Origin.TRIGGER)
        )

    def explain(self, period: Period) -> messages.TimeExplained:
        times = self._explain_own_times(period)
        first = next(times, None)
        if first is None:
            return self._explain_other_time(period)
        if not period.is_day or _has_had_no_run(first):
            return first
        return next(filter(_has_had_no_run, times), first)

    def _explain_own_times(self, period: Period) -> Iterator[messages.TimeExplained]:
        """A day may have 86,400 times, so this takes only those at which the answer can change."""
        recurrence = self._recurrence
        times = set(self._runs)
        for entry in recurrence.history:
            times.update((entry.first_ms, entry.last_ms))
        last_ms = period.end_ms - 1

        def add(timetable: Timetable, after_ms: int, until_ms: int, count: int) -> None:
            after_ms = max(after_ms, period.from_ms - 1)
            until_ms = min(until_ms, last_ms)
            if not timetable.after_end and after_ms < until_ms:
                times.update(walk(timetable, after_ms, until_ms, count))

        edited_ms = 0
        for one in recurrence.former:
            add(one.timetable, 0, last_ms, 1)
            # A catch-up by a later timetable may have run any part of these.
            add(one.timetable, max(edited_ms, one.planned_ms), one.edited_ms, _OVERTAKEN_TIMES)
            edited_ms = one.edited_ms
        for after_ms in (0, max(edited_ms, recurrence.planned_ms)):
            add(recurrence.timetable, after_ms, last_ms, 1)
        for at_ms in sorted(one for one in times if period.from_ms <= one < period.end_ms):
            if (found := self._explain_own_time(at_ms)) is not None:
                yield found

    def _explain_own_time(self, at_ms: int) -> messages.TimeExplained | None:
        """Return None if the schedule did not have this time."""
        nominal_at = render_timestamp(at_ms)
        if (run := self._runs.get(at_ms)) is not None:
            outcome = run_view(self._caller, self._job, at_ms, run, now_ms=self._now_ms)
            return messages.TimeExplained("outcome", "", nominal_at, outcome)
        timetable = self._timetable_at(at_ms)
        existed = at_ms >= self._job.created_ms
        is_named = existed and timetable is not None and has_time(timetable, at_ms)
        entry = history_entry(self._recurrence, at_ms, has_time)
        # After an edit, the planner also accounts for earlier times of the new timetable, if it was
        # behind. Unless one has run, it is not a time that the schedule had.
        is_added = timetable is not None and not is_named and self._overtaken(at_ms) is not None
        if entry is not None and (entry.kind == OutcomeKind.FIRED or not is_added):
            outcome = outcome_view(self._recurrence, entry, at_ms)
            return messages.TimeExplained("outcome", "", nominal_at, outcome)
        return messages.TimeExplained(*self._why_no_record(at_ms), nominal_at) if is_named else None

    def _timetable_at(self, at_ms: int) -> Timetable | None:
        """Return the timetable that the job had at a time, if that is known."""
        if at_ms <= self._known_ms and self._job.version > 1:
            return None
        later = (one.timetable for one in self._recurrence.former if at_ms <= one.edited_ms)
        return next(later, self._recurrence.timetable)

    def _overtaken(self, at_ms: int) -> FormerTimetable | None:
        """Return the timetable of a time, if an edit has replaced it before it got there."""
        former = self._recurrence.former
        return next((one for one in former if one.planned_ms < at_ms <= one.edited_ms), None)

    def _why_no_record(self, at_ms: int) -> tuple[messages.TimeCause, str]:
        """Explain a time that the schedule had, and that has no execution and no entry."""
        recurrence = self._recurrence
        if at_ms > self._now_ms:
            return "future", "That time has not come yet."
        former = self._overtaken(at_ms)
        is_forgotten = former is None and at_ms <= recurrence.planned_ms
        if is_forgotten:
            return "unknown", _FORGOTTEN
        if was_stopped(recurrence, at_ms):
            return "unplanned", LEFT_THE_CODE
        if former is not None:
            if former.was_paused:
                return "paused", "The schedule was paused, and was edited before it went on."
            return "unplanned", "The schedule was edited before the cluster got to that time."
        if recurrence.paused_ms and at_ms > recurrence.paused_ms - recurrence.offset_ms:
            reason = f" Reason: {recurrence.pause_reason}" if recurrence.pause_reason else ""
            return "paused", f"The schedule was paused.{reason}"
        if recurrence.ended:
            return "unplanned", "The schedule ended before it got to that time."
        if cause := recurrence.stopped or recurrence.parked:
            return "unplanned", f"The schedule has stopped: {cause}."
        return "unplanned", "The cluster has yet to get to that time."

    def _explain_other_time(self, period: Period) -> messages.TimeExplained:
        """Explain a period in which the schedule had no time, as far as is known."""
        from_ms, end_ms, is_day = period
        if end_ms <= self._job.created_ms:
            own_zone = zone(self._recurrence.timetable.time_zone or "UTC")
            created = local_time(self._job.created_ms // 1_000 * 1_000, own_zone)
            detail = f"The schedule did not exist until {created}."
            return messages.TimeExplained("unscheduled", detail)
        from_ms = max(from_ms, self._job.created_ms)
        timetable = self._timetable_at(from_ms)
        if timetable is None:
            return messages.TimeExplained("unknown", _FORGOTTEN)
        had_none = "It had no run on that day." if is_day else "It had no run at that time."
        was = f"Its rule was then: {describe_timetable(timetable)}."
        if timetable.after_end:  # an entry does not have the times between its ends
            history = self._recurrence.history
            is_within = any(one.first_ms < from_ms < one.last_ms for one in history)
            if is_within or from_ms <= self._known_ms:
                return messages.TimeExplained("unknown", f"{_FORGOTTEN} {was}")
            return messages.TimeExplained("unscheduled", f"{had_none} {was}")
        fires = explain_fires(timetable, from_ms - 1, 1)
        if fires and fires[0].excluded and fires[0].nominal_ms < end_ms:
            fire = fire_view(fires[0])
            why = "; ".join(one for one in fire.why if one.startswith("excluded"))
            return messages.TimeExplained("excluded", f"That time was {why}.", fire.nominal_at)
        detail = f"{had_none} {was}"
        # The notes of the next time name a change of the clocks, which may have moved it.
        if following := next((fire_view(one) for one in fires if not one.excluded), None):
            notes = f" ({'; '.join(following.why)})" if following.why else ""
            detail += f" By that rule, its next time was {following.local}{notes}."
        return messages.TimeExplained("unscheduled", detail)
