"""Computes a recurring job's next step: which nominal times run, and what happens to the rest.

A timetable advances when its planned occurrence is due. Normally the step just creates the next
occurrence. After an outage it handles everything that came due in the meantime:

- If no time is later than the grace period, each gets a run. A leader change loses nothing.
- Otherwise the catch-up rule decides about all of them, including the planned occurrence unless it
  was leased. `none` runs nothing, `one` runs the latest time, and `all` runs the newest
  `catch_up_limit`, oldest first. Times before the catch-up window never run.

A planned occurrence that came due under this leader was not missed, however long it then waits for
the planner. So the rule applies to a burst of schedules only if their next times are late too.

Catch-up runs must fit the cluster's budget; the timetable waits until they do. Times that fell into
a pause are skipped first.

A timetable with `after_end` misses nothing: it advances when a run has ended, to one next time.

Jitter is subtracted from the current time, so all times here are nominal times.
"""

# Compiled with mypyc.

from collections.abc import Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Final, NamedTuple

from timeball.cluster.dispatch.recurring.missed_times import CountedTimes, WalkedTimes
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.timetable import (
    Walk,
    first_after,
    first_time,
    is_simple,
    next_after_end,
    walk,
    walk_far,
)
from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    Origin,
    OutcomeKind,
    Recurrence,
    Runs,
)
from timeball.cluster.state.model.run_facts import origin_of
from timeball.cluster.state.model.timetables import owed_immediate_ms
from timeball.cluster.state.schema.definitions import Timetable
from timeball.cluster.state.schema.operations import Adjustment, Advance, OccurrenceOutcome

PAUSED: Final = "paused"
"""Skipped because the job was paused."""
CATCH_UP: Final = "catch_up"
"""Missed under the rule `none`, or coalesced under the rule `one`."""
LIMIT: Final = "limit"
"""Missed: not among the newest `catch_up_limit`."""
WINDOW: Final = "window"
"""Missed: longer ago than `catch_up_window_ms`."""

MAX_WALKED: Final = 1_000
"""For timetables whose times must be enumerated: the times handled per step, and the most that are
caught up.
"""

_MAX_TIMES_PER_STEP: Final = 4 * MAX_WALKED
_MAX_ZONE_SHIFT_MS: Final = 3 * 3_600_000
_ZONE_STEP_MS: Final = 15 * 60_000
_UNBOUNDED: Final = 1 << 60
_SCHEDULED: Final = ExecutionState.SCHEDULED
_TIMETABLE: Final = Origin.TIMETABLE


_shared_first_after: Final = lru_cache(maxsize=4_096)(first_after)
"""Equal timetables come due together, and need only one calculation."""


def plan(
    job: Job, now_ms: int, *, grace_ms: int, limit: int, room: int, awake_ms: int = 0
) -> Advance | None:
    """Return a timetable's next step, or None if it is not due or the budget is too small.

    A step creates at most `limit` occurrences, of which at most `room` are catch-up runs. A job
    that is still behind continues in the next step. The work is bounded by `limit` and
    `MAX_WALKED`, not by how much was missed. The leader has run without interruption for the last
    `awake_ms`. Raises `TimetableError`.
    """
    recurrence = job.recurrence
    if recurrence is None or not recurrence.moves or recurrence.awaits_end:
        return None
    present_ms = now_ms - recurrence.offset_ms
    at_ms = recurrence.planned_ms
    if at_ms > present_ms:
        return None
    step = _Step(job, recurrence, present_ms, limit)
    old_ms = present_ms - grace_ms
    # An edit or a pause may have withdrawn the run of `immediately`, whose time no rule names.
    immediate_ms = owed_immediate_ms(job, recurrence)
    if immediate_ms and first_time(recurrence.timetable, immediate_ms) == immediate_ms:
        return step.immediate(immediate_ms, old_ms)
    if recurrence.after_end:
        return step.after_end()
    pending = undecided_occurrence(job) is not None
    if pending and at_ms < old_ms - awake_ms:
        return step.by_rule(old_ms, room, pending=True)
    if step.left() <= 0:
        return step.end()
    if at_ms < recurrence.skip_to_ms:
        skipped = step.skip()
        if skipped is not None:
            return skipped
    following_ms: int | None = _shared_first_after(recurrence.timetable, at_ms)
    if following_ms is None:
        return step.end()
    if following_ms < old_ms:
        return step.by_rule(old_ms, room, pending=pending)
    return step.each(following_ms)


def adjustment(job: Job, now_ms: int) -> Adjustment | None:
    """Return what has to precede a timetable's next step, if anything does."""
    recurrence = job.recurrence
    assert recurrence is not None
    if recurrence.resume_ms:
        is_over = recurrence.resume_ms <= now_ms
        return Adjustment(job.id, job.version, recurrence.planned_ms) if is_over else None
    to_ms = _shifted_by_zone(job, recurrence)
    return Adjustment(job.id, job.version, recurrence.planned_ms, to_ms) if to_ms else None


def earlier_adjustment(job: Job, now_ms: int) -> Adjustment | None:
    """Return the change if new zone data gives the planned occurrence an earlier time.

    It needs the feature level `EARLIER_ZONE_TIMES`, and applies only if `adjustment` finds nothing.
    """
    recurrence = job.recurrence
    assert recurrence is not None
    if not _has_zoned_plan(job, recurrence):
        return None
    at_ms = recurrence.planned_ms
    after_ms = max(recurrence.passed_ms, job.created_ms, at_ms - _MAX_ZONE_SHIFT_MS - 1)
    try:
        to_ms: int = _shared_first_after(recurrence.timetable, after_ms) or 0
    except TimetableError:  # the step parks the timetable
        return None
    # At a time that has passed, the catch-up rule could drop the run. It runs late instead.
    if _is_zone_shift(at_ms - to_ms) and to_ms + recurrence.offset_ms > now_ms:
        return Adjustment(job.id, job.version, at_ms, to_ms)
    return None


def _shifted_by_zone(job: Job, recurrence: Recurrence) -> int:
    """Return the later time that new zone data gives the planned occurrence, or else 0.

    The timetable once named the planned time. If it no longer does, the nearest time that it names
    is the same occurrence.
    """
    if not _has_zoned_plan(job, recurrence):
        return 0
    at_ms = recurrence.planned_ms
    timetable = recurrence.timetable
    try:
        next_ms: int = _shared_first_after(timetable, at_ms) or 0
        shift_ms = next_ms - at_ms
        if not _is_zone_shift(shift_ms):
            return 0
        after_ms = at_ms - shift_ms
        # An earlier time may be just as near. That does not count if it is the previous run's.
        if recurrence.passed_ms + shift_ms != after_ms:
            after_ms -= 1
        is_nearest = _shared_first_after(timetable, after_ms) == next_ms
    except TimetableError:  # the step parks the timetable
        return 0
    return next_ms if is_nearest else 0


def _has_zoned_plan(job: Job, recurrence: Recurrence) -> bool:
    """Whether the planned time is an occurrence that a rule with a zone may have named."""
    at_ms = recurrence.planned_ms
    # A position that has passed, or the time of an immediate run, need not be one that a rule
    # names.
    if not recurrence.has_zone or at_ms <= max(recurrence.passed_ms, job.created_ms):
        return False
    executions = job.executions
    assert isinstance(executions, Runs)
    planned = executions.get(at_ms)
    return recurrence.skipping_ms > 0 or (planned is not None and origin_of(planned) is _TIMETABLE)


def _is_zone_shift(shift_ms: int) -> bool:
    """Only a few hours, in whole quarters, can be a change of a zone's offset."""
    return 0 < shift_ms <= _MAX_ZONE_SHIFT_MS and shift_ms % _ZONE_STEP_MS == 0


def undecided_occurrence(job: Job) -> Execution | None:
    """Return a job's planned occurrence, if the catch-up rule still applies to it.

    The rule does not apply once it has been leased, or if it became due before a pause.
    """
    recurrence = job.recurrence
    executions = job.executions
    if recurrence is None or not recurrence.moves or recurrence.awaits_end:
        return None
    assert isinstance(executions, Runs)
    planned = executions.get(recurrence.planned_ms)
    if (
        planned is None
        or planned.state is not _SCHEDULED
        or planned.token
        or planned.nominal_ms <= recurrence.skip_to_ms
        or origin_of(planned) is not _TIMETABLE
    ):
        return None
    return planned


def is_undecided(execution: Execution, now_ms: int, grace_ms: int) -> bool:
    """Whether an occurrence has to wait until the catch-up rule has decided about it."""
    job = execution.job
    recurrence = job.recurrence
    return (
        recurrence is not None
        and execution.nominal_ms == recurrence.planned_ms
        and job.next_advance_ms < now_ms - grace_ms
        and undecided_occurrence(job) is execution
    )


def weight(job: Job, step: Advance | None) -> int:
    """Estimate what planning a step has cost at most, in units of about 10 microseconds."""
    timetable = job.timetable
    assert timetable is not None
    parts = len(timetable.rules) + len(timetable.exclusions)
    if step is not None and not (step.outcomes or step.caught_up) and (step.nominals or step.ended):
        return parts
    # Any other step may have counted or enumerated many times, even one that returned None.
    return 100 if parts == 1 else 300 + parts


class _Decision(NamedTuple):
    """The catch-up rule's decision about the times that it covers."""

    cut_ms: int
    """Times up to this have no run."""
    outcomes: list[OccurrenceOutcome]
    pending: OccurrenceOutcome | None
    """The outcome of the planned occurrence, if it does not run either."""
    whole: bool
    """Whether the decision covers all times up to now. If not, the next step continues."""


class _Made(NamedTuple):
    """The occurrences that a step creates, and the timetable's position afterwards."""

    nominals: Sequence[int]
    planned_ms: int
    ended: bool = False


class _Step:
    """One step of a timetable from position `_at_ms` at the time `_present_ms`."""

    def __init__(self, job: Job, recurrence: Recurrence, present_ms: int, limit: int) -> None:
        self._job = job
        self._recurrence = recurrence
        self._timetable = recurrence.timetable
        self._at_ms = recurrence.planned_ms
        self._present_ms = present_ms
        self._limit = limit

    def left(self) -> int:
        """Return how many more occurrences the schedule may create."""
        most = self._timetable.max_runs
        return most - self._recurrence.made if most else _UNBOUNDED

    def end(self) -> Advance:
        """End the schedule: the planned occurrence was the last."""
        return self._advance(_Made((), self._at_ms, ended=True))

    def after_end(self) -> Advance:
        """Plan the one run that follows the end of the previous one."""
        executions = self._job.executions
        assert isinstance(executions, Runs)
        next_ms = next_after_end(self._timetable, self._at_ms, self._present_ms)
        while next_ms is not None and next_ms in executions:  # a trigger has that nominal time
            next_ms = next_after_end(self._timetable, self._at_ms, next_ms + 1)
        if next_ms is None or self.left() <= 0:
            return self.end()
        return self._advance(_Made((next_ms,), next_ms))

    def immediate(self, nominal_ms: int, old_ms: int) -> Advance:
        """Plan the immediate run again, unless a pause or the catch-up rule leaves it out."""
        fate: OccurrenceOutcome | None = None
        # With `after_end` the run is never dropped, because only its end plans the next one.
        if not self._recurrence.after_end:
            if nominal_ms <= self._recurrence.skip_to_ms:
                fate = OccurrenceOutcome(nominal_ms, nominal_ms, 1, OutcomeKind.SKIPPED, PAUSED)
            elif nominal_ms < old_ms:
                fate = self._decide(nominal_ms, old_ms, pending=True).pending
        if fate is None:
            return self._advance(_Made((nominal_ms,), nominal_ms))
        return self._advance(_Made((), nominal_ms), [fate])

    def skip(self) -> Advance | None:
        """Skip the times within a pause. Return None if there are none."""
        recurrence = self._recurrence
        at_ms = self._at_ms
        to_ms = recurrence.skip_to_ms
        # Up to an edit in the pause, these are the times that the schedule had then. Skips on
        # request fall on the times of the new timetable, which must therefore use them up.
        for former in [] if recurrence.skips else recurrence.former:
            if at_ms < former.edited_ms and former.was_paused and not former.timetable.after_end:
                edited_ms = min(former.edited_ms, to_ms)
                with suppress(TimetableError):  # the edit may have repaired it
                    skipped = self._skip_times(former.timetable, edited_ms)
                    return skipped or self._advance(_Made((), edited_ms))
        return self._skip_times(self._timetable, to_ms)

    def _skip_times(self, timetable: Timetable, to_ms: int) -> Advance | None:
        at_ms = self._at_ms
        if is_simple(timetable):
            fate = CountedTimes(timetable, at_ms, to_ms).fate(
                at_ms, to_ms, OutcomeKind.SKIPPED, PAUSED
            )
        else:
            walked = walk(timetable, at_ms, to_ms, MAX_WALKED)
            fate = WalkedTimes(at_ms, walked).fate(at_ms, to_ms, OutcomeKind.SKIPPED, PAUSED)
        return None if fate is None else self._advance(_Made((), fate.last_ms), [fate])

    def each(self, following_ms: int) -> Advance:
        """Plan a run for each time up to now, and for the next future time."""
        # This is the usual step, so it avoids a walk of the timetable.
        if following_ms > self._present_ms:
            job = self._job
            return Advance(job.id, job.version, self._at_ms, (following_ms,), following_ms)
        made = self._make(self._at_ms, self._at_ms, self.left(), _UNBOUNDED)
        return self._advance(made)

    def by_rule(self, old_ms: int, room: int, *, pending: bool) -> Advance | None:
        """Apply the catch-up rule. Return None if the budget `room` is too small.

        The grace period begins at `old_ms`. With `pending`, the rule also decides about the planned
        occurrence.
        """
        decision = self._decide(self._at_ms, old_ms, pending=pending)
        outcomes = decision.outcomes
        withdrawn = decision.pending
        if not decision.whole:
            return self._advance(_Made((), decision.cut_ms), outcomes, withdrawn)
        # A planned occurrence that stays is a catch-up run too, and is charged to the budget.
        kept = 1 if pending and withdrawn is None else 0
        if room < kept:
            return None
        left = self.left()
        if withdrawn is not None:
            left += 1  # a withdrawn occurrence no longer counts as one of the schedule's runs
        position_ms = max([self._at_ms, *[fate.last_ms for fate in outcomes]])
        made = self._make(decision.cut_ms, position_ms, left, room - kept)
        # The budget allows no progress. With None, the planner lets the job wait for more.
        if not made.ended and (made.planned_ms <= self._at_ms or not (made.nominals or kept)):
            return None
        past = sum(1 for nominal_ms in made.nominals if nominal_ms <= self._present_ms)
        return self._advance(made, outcomes, withdrawn, kept + past)

    def _decide(self, at_ms: int, old_ms: int, *, pending: bool) -> _Decision:
        """Which times from `at_ms` up to the present have no run, and why."""
        timetable = self._timetable
        present_ms = self._present_ms
        rule = timetable.catch_up
        keep = {"none": 0, "one": 1}.get(rule, timetable.catch_up_limit)
        since_ms = at_ms  # earlier times are not caught up
        if keep and timetable.catch_up_window_ms:
            since_ms = max(at_ms, present_ms - timetable.catch_up_window_ms)
        times: CountedTimes | WalkedTimes
        whole = True
        if is_simple(timetable):
            times = CountedTimes(timetable, at_ms, present_ms)
        else:
            # These times cannot be counted by arithmetic, and listing them blocks the event loop.
            keep = min(keep, MAX_WALKED)
            old, reached_ms = walk_far(timetable, at_ms, old_ms - 1, MAX_WALKED + keep + 1)
            if reached_ms >= old_ms - 1:
                old = walk(timetable, at_ms, present_ms, _MAX_TIMES_PER_STEP)
            elif len(old) > keep:
                # The first times certainly exceed the catch-up limit, and the others are old enough
                # for the rule to continue in the next step.
                old = old[: min(len(old) - keep, MAX_WALKED)]
                whole = False
            # Otherwise the search is so expensive that every time found is kept, so none is lost.
            times = WalkedTimes(at_ms, old)
        cut_ms = max(times.cut(keep), since_ms - 1, at_ms) if whole else times.cut(0)
        out_ms = max(min(since_ms - 1, cut_ms), at_ms)
        kind = OutcomeKind.COALESCED if rule == "one" else OutcomeKind.MISSED
        reason = LIMIT if rule == "all" else CATCH_UP
        outcomes = (
            times.fate(at_ms, out_ms, OutcomeKind.MISSED, WINDOW),
            times.fate(out_ms, cut_ms, kind, reason),
        )
        fate: OccurrenceOutcome | None = None
        if pending and at_ms < since_ms:
            fate = OccurrenceOutcome(at_ms, at_ms, 1, OutcomeKind.MISSED, WINDOW)
        elif pending and not (whole and times.count < keep):
            fate = OccurrenceOutcome(at_ms, at_ms, 1, kind, reason)
        return _Decision(cut_ms, [one for one in outcomes if one is not None], fate, whole)

    def _make(self, after_ms: int, position_ms: int, left: int, room: int) -> _Made:
        """Create an occurrence for each time from `after_ms` up to now, and the next one.

        Creates at most `left` in all and `room` in the past. If it creates none, the timetable is
        at `position_ms` or has ended.
        """
        most = min(self._limit, left, room)
        present_ms = self._present_ms
        late, reached_ms = Walk([], present_ms)
        if left > 0:
            late, reached_ms = walk_far(self._timetable, after_ms, present_ms, most + 1)
        nominals = late[:most]
        if len(late) <= most and reached_ms < present_ms:
            return _Made(nominals, reached_ms)  # nothing is pending there: that time is excluded
        following_ms: int | None = None
        if left > len(nominals):
            if len(late) > most:
                following_ms = late[most]
            else:
                following_ms = first_after(self._timetable, present_ms)
                if following_ms is not None and len(nominals) < self._limit:
                    return _Made((*nominals, following_ms), following_ms)
        if not nominals and following_ms is None:
            return _Made((), position_ms, ended=True)
        # The created runs are final: the schedule moves to just after them, with nothing pending.
        position_ms = nominals[-1] if nominals else position_ms
        return _Made(nominals, position_ms if following_ms == position_ms + 1 else position_ms + 1)

    def _advance(
        self,
        made: _Made,
        outcomes: Sequence[OccurrenceOutcome] = (),
        pending: OccurrenceOutcome | None = None,
        caught_up: int = 0,
    ) -> Advance:
        job = self._job
        return Advance(
            job.id,
            job.version,
            self._at_ms,
            made.nominals,
            made.planned_ms,
            outcomes,
            pending,
            caught_up,
            made.ended,
        )
