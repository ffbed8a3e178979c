"""A recurring job's occurrences: their order when they overlap, and their outcomes.

An occurrence is active from its due time until it ends, including retries. A job's occurrences form
a line: leased ones first, then suspended ones, then those waiting for a retry, then the rest by due
time. Among those that are not leased, any that hold their concurrency key come first, because the
others need that key. Unless the overlap rule is `allow`, only the first in line may be leased.

A backfilled run that has not begun yields to the runs that have come due. With `at_once`, the
backfilled runs have a line of their own instead, in which that many may be leased.

A line also has the leased runs of the other jobs of its name (see `indexes.rounds`), except of
those that allow overlap. So a returning customer's bill waits while the ended schedule's last run
is running, but not while it sleeps or waits for a retry. The timers of a name that have not begun
are one series. They share their whole line, so that they begin in the order of their times.
"""

# Compiled with mypyc.

from collections.abc import Iterable
from typing import Final

from timeball.cluster.state.model.expiry import EXPIRED
from timeball.cluster.state.model.long_lines import LONG, front_of
from timeball.cluster.state.model.records import (
    Backfills,
    Execution,
    ExecutionState,
    Job,
    Origin,
    OutcomeKind,
    Recurrence,
)
from timeball.cluster.state.model.run_facts import is_backfilled, origin_of
from timeball.cluster.state.model.schedule_migration import immediate_ms_of
from timeball.cluster.state.schema.feature_levels import (
    KEY_HOLDERS_FIRST,
    PUNCTUAL_TIMERS,
    ROUNDS,
    YIELDING_BACKFILLS,
)
from timeball.cluster.state.schema.operations import OccurrenceOutcome

_SCHEDULED: Final = ExecutionState.SCHEDULED
_SKIPPED: Final = ExecutionState.SKIPPED
_FIRED: Final = OutcomeKind.FIRED
_BACKFILL_RANK: Final = 7
"""Above the other ranks of `place_in_line`. The one before it is that of a due run."""
_STATE_NAMES: Final = [state.name.lower() for state in ExecutionState]


def waits(execution: Execution, level: int) -> bool:
    """Return whether a scheduled occurrence is blocked by another in its line."""
    recurrence = execution.job.recurrence
    if recurrence is None or (recurrence.allows_overlap and recurrence.backfills is None):
        return False
    if recurrence.backfills is not None:
        if own_line_of(execution) is not None:
            return _waits_in_own_line(recurrence.backfills, execution, level)
        if recurrence.allows_overlap:
            return False
    if len(recurrence.live) <= 1 and not shares_line(recurrence, level):
        return False
    front = line_of(execution.job, level, only_front=True)
    return any(is_ahead(other, execution, level) for other in front)


def own_line_of(run: Execution) -> Backfills | None:
    """Return the line of a backfilled run with `at_once`; None for any other execution."""
    recurrence = run.job.recurrence
    backfills = None if recurrence is None else recurrence.backfills
    if backfills is not None and backfills.at_once and is_backfilled(run):
        return backfills
    return None


def _waits_in_own_line(backfills: Backfills, run: Execution, level: int) -> bool:
    # Runs that have begun are ahead of the others, so counting them usually saves a sort.
    if run.token and len(backfills.begun) <= backfills.at_once:
        return False
    if not run.token and len(backfills.begun) >= backfills.at_once:
        return True
    last = last_leading(backfills, level)
    return last is not None and is_ahead(last, run, level)


def leading_backfills(backfills: Backfills, level: int) -> list[Execution]:
    """Return the runs that may be leased, or are, in a backfill's own line, in their order."""
    begun = sorted(backfills.begun.values(), key=lambda one: place_in_line(one, level))
    return (begun + backfills.waiting[: backfills.at_once])[: backfills.at_once]


def last_leading(backfills: Backfills, level: int) -> Execution | None:
    """Return the run in the last of those places; None if that is free."""
    not_begun = backfills.at_once - len(backfills.begun)
    if not_begun <= 0:
        return leading_backfills(backfills, level)[-1]
    return backfills.waiting[not_begun - 1] if not_begun <= len(backfills.waiting) else None


def blockers_of(waiting: Execution, level: int) -> list[Execution]:
    """Return the runs of which one must end, before the line of a run that `waits` moves."""
    backfills = own_line_of(waiting)
    if backfills is not None:
        return leading_backfills(backfills, level)
    first = first_in_line(waiting.job, level)
    return [] if first is None else [first]


def runs_in_line(
    recurrence: Recurrence, level: int, *, only_front: bool = False
) -> Iterable[Execution]:
    """Return a job's runs in its schedule's line. The first waiting backfill stands for all.

    With `only_front`, it may also leave out other runs that have not begun and are not the first.
    """
    backfills = recurrence.backfills
    if backfills is None:
        is_long = only_front and len(recurrence.live) > LONG
        return front_of(recurrence) if is_long else recurrence.live.values()
    if level < YIELDING_BACKFILLS:
        return recurrence.live.values()
    is_long = only_front and len(backfills.others) > LONG
    others: Iterable[Execution] = front_of(recurrence) if is_long else backfills.others.values()
    if backfills.at_once:
        return others
    return [*backfills.begun.values(), *others, *backfills.waiting[:1]]


def shares_line(recurrence: Recurrence, level: int) -> bool:
    """Return whether the runs of another job of its name may be in its line."""
    # The index is filled at every level, but older nodes keep a separate line for each job.
    return len(recurrence.rounds) > 1 and level >= ROUNDS


def is_in_series(job: Job, level: int) -> bool:
    """Return whether a job is a timer that shares its whole line. A delete ends the series."""
    recurrence = job.recurrence
    if recurrence is None or not recurrence.timetable.is_timer or job.is_deleted:
        return False
    # A run that has begun may wait for days, for a message or a retry.
    return level < PUNCTUAL_TIMERS or not any(run.token for run in recurrence.live.values())


def line_of(job: Job, level: int, *, only_front: bool = False) -> Iterable[Execution]:
    """Like `runs_in_line`, with those of other rounds, for a job that does not allow overlap."""
    recurrence = job.recurrence
    assert recurrence is not None
    if not shares_line(recurrence, level):
        return runs_in_line(recurrence, level, only_front=only_front)
    line: list[Execution] = []
    has_series = is_in_series(job, level)
    for other in recurrence.rounds:
        if other.recurrence is None or other.recurrence.allows_overlap:
            continue
        runs = runs_in_line(other.recurrence, level, only_front=only_front)
        if other is job or (has_series and is_in_series(other, level)):
            line += runs
        else:
            line += [run for run in runs if run.state is not _SCHEDULED]
    return line


def is_planned(execution: Execution, now_ms: int) -> bool:
    """Return whether it is an occurrence that a pause or an update of its job would withdraw."""
    is_future = execution.state is _SCHEDULED and not execution.token and execution.due_ms > now_ms
    is_recurring = execution.job.recurrence is not None
    return is_future and is_recurring and origin_of(execution) is Origin.TIMETABLE


def was_skipped(execution: Execution) -> bool:
    """Return whether an occurrence has been skipped without ever having had a lease."""
    return execution.state is _SKIPPED and not execution.token


def time_zone_of(execution: Execution) -> str:
    """Return the time zone of an occurrence's schedule; "" if it has none."""
    timetable = execution.job.timetable
    return "" if timetable is None else timetable.time_zone


def first_in_line(job: Job, level: int) -> Execution | None:
    """Return the occurrence that runs first; None if there is none or overlap is allowed."""
    recurrence = job.recurrence
    if recurrence is None or recurrence.allows_overlap:
        return None
    first: Execution | None = None
    for one in line_of(job, level, only_front=True):
        if first is None or is_ahead(one, first, level):
            first = one
    return first


def is_ahead(one: Execution, other: Execution, level: int) -> bool:
    """Return whether an execution is ahead of another in their line."""
    if one is other:
        return False
    place = place_in_line(one, level)
    other_place = place_in_line(other, level)
    if place[0] != other_place[0]:  # compiled code compares numbers much faster than tuples
        return place[0] < other_place[0]
    return place[1] < other_place[1] if place[1] != other_place[1] else place < other_place


def place_in_line(execution: Execution, level: int) -> tuple[int, int, int, int]:
    """Return an execution's sort key in the line. It is unique within a job."""
    recurrence = execution.job.recurrence
    backfills = None if recurrence is None else recurrence.backfills
    if backfills is not None and not execution.token and level >= YIELDING_BACKFILLS:
        if is_backfilled(execution):
            rank = _BACKFILL_RANK - 1 if backfills.has_turn else _BACKFILL_RANK
            return rank, 0, execution.sequence, execution.nominal_ms
        # Behind the run that is yet to come, a backfill would never start.
        if backfills.waiting and _is_upcoming(execution):
            return _BACKFILL_RANK + 1, execution.due_ms, execution.sequence, execution.nominal_ms
    # A run that has begun keeps its turn while it waits, or a later run would overlap with it.
    if execution.resumes:
        began = 1
    elif execution.token:  # it has had a lease
        began = 2
    else:
        began = 3
    holds_key = execution.table is not None and execution.table.holds_key
    if not (holds_key and level >= KEY_HOLDERS_FIRST):
        began += 3
    rank = began if execution.state is _SCHEDULED else 0
    return rank, execution.due_ms, execution.sequence, execution.nominal_ms


def _is_upcoming(run: Execution) -> bool:
    """Unlike `is_planned`, this changes only with the timetable's step, which touches the run."""
    recurrence = run.job.recurrence
    assert recurrence is not None
    is_next = run.nominal_ms == recurrence.planned_ms > recurrence.passed_ms
    return is_next and not recurrence.ended and origin_of(run) is Origin.TIMETABLE


def was_ahead(ended: Execution, waiting: Execution) -> bool:
    """Return whether an execution that has just ended was ahead of another in their line."""
    is_earlier = (ended.due_ms, ended.sequence) < (waiting.due_ms, waiting.sequence)
    # Its place can no longer be computed, as it has ended. One that had a lease led the line.
    return ended.token > 0 or (is_earlier and not waiting.token)


def outcome_of(execution: Execution) -> OccurrenceOutcome:
    """Return the history entry for an execution that has ended."""
    kind = _FIRED
    reason = _STATE_NAMES[execution.state]
    if execution.state is _SKIPPED:
        if execution.reason == EXPIRED:
            kind = OutcomeKind.SKIPPED
            reason = EXPIRED
        else:
            # Any other skip stores its reason as "KIND:WHY", with the name of an `OutcomeKind`.
            name, _, reason = execution.reason.partition(":")
            kind = OutcomeKind[name.upper()]
    return OccurrenceOutcome(execution.nominal_ms, execution.nominal_ms, 1, kind, reason)


def owed_immediate_ms(job: Job, recurrence: Recurrence) -> int:
    """Return the time of an immediate run that has to be planned again, or else 0.

    An edit or a pause withdraws it while jitter delays it, and no rule may name its time.
    """
    if recurrence.made or not recurrence.timetable.immediately:
        return 0
    # A record from below feature level 19 has 0 here, so the time is derived.
    immediate_ms = recurrence.immediate_ms or immediate_ms_of(job, recurrence)
    return immediate_ms if recurrence.planned_ms < immediate_ms else 0
