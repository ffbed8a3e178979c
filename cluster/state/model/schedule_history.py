"""What a schedule remembers of its past: the outcomes of its times, its timetables and its stops.

The history has the nominal times that have no execution in memory, sorted by time. An entry joins
times with the same outcome only if no other time and no edit lies between them. So it stands for
every time that the timetable has from its first to its last, and for no other.

The lists are bounded. That rule therefore holds only after `known_since`, which also excludes what
a feature level below 23 has recorded. All-time totals are counted in `Recurrence`.
"""

# Compiled with mypyc.

from timeball.cluster.state.model.records import Job, Recurrence, Runs
from timeball.cluster.state.schema.bounds import FORMER_TIMETABLES_KEPT, HISTORY_KEPT
from timeball.cluster.state.schema.definitions import FormerTimetable, Timetable
from timeball.cluster.state.schema.feature_levels import EXACT_HISTORY
from timeball.cluster.state.schema.operations import OccurrenceOutcome


def known_since(job: Job, now_ms: int) -> int:
    """Return the time after which a schedule's history and its former timetables lack nothing."""
    recurrence = job.recurrence
    assert recurrence is not None
    if recurrence.known_ms:
        return recurrence.known_ms
    # Either nothing has had to be recorded yet, or an earlier feature level has recorded it.
    return 1 if job.version == 1 and not recurrence.history else now_ms


def planner_of(recurrence: Recurrence, time_ms: int) -> Timetable | None:
    """Return the timetable whose times the history has around a time; None if that is not known."""
    if not 0 < recurrence.known_ms < time_ms:
        return None
    for former in recurrence.former:
        if time_ms <= former.planned_ms:
            return former.timetable
    return recurrence.timetable


def begin_recording(job: Job, level: int, now_ms: int) -> None:
    """Fix `known_since`, before a job's version or its history changes."""
    recurrence = job.recurrence
    if recurrence is not None and not recurrence.known_ms and level >= EXACT_HISTORY:
        recurrence.known_ms = known_since(job, now_ms)


def record_timetable(recurrence: Recurrence, edited_ms: int) -> None:
    """Remember the timetable that an edit is about to replace."""
    if not recurrence.known_ms:  # below the feature level
        return
    former = FormerTimetable(
        timetable=recurrence.timetable,
        planned_ms=recurrence.planned_ms,
        edited_ms=max(edited_ms, recurrence.planned_ms),
        was_paused=bool(recurrence.paused_ms or recurrence.stopped),
    )
    recurrence.former = [*recurrence.former, former]
    if len(recurrence.former) > FORMER_TIMETABLES_KEPT:
        recurrence.known_ms = max(recurrence.known_ms, recurrence.former.pop(0).edited_ms)


def record_stop(recurrence: Recurrence, after_ms: int, to_ms: int = 0) -> None:
    """Remember that no code declares a schedule after a nominal time (`to_ms` 0: until now)."""
    recurrence.stops = [*recurrence.stops, (after_ms, to_ms)][-HISTORY_KEPT:]


def record_return(recurrence: Recurrence, to_ms: int) -> None:
    """End a schedule's stop with a nominal time."""
    if recurrence.stops and not recurrence.stops[-1][1]:
        recurrence.stops = [*recurrence.stops[:-1], (recurrence.stops[-1][0], to_ms)]
    else:  # it has stopped at an earlier feature level, and its planner has not moved since
        record_stop(recurrence, recurrence.planned_ms, to_ms)


def was_stopped(recurrence: Recurrence, time_ms: int) -> bool:
    """Return whether a nominal time is known to have passed during a stop."""
    return any(after_ms < time_ms <= (to_ms or time_ms) for after_ms, to_ms in recurrence.stops)


def record_outcome(
    job: Job, outcome: OccurrenceOutcome, level: int, now_ms: int, merge: bool = True
) -> None:
    """Add an outcome to a job's history, which keeps at most `bounds.HISTORY_KEPT` entries."""
    recurrence = job.recurrence
    assert recurrence is not None
    begin_recording(job, level, now_ms)
    history = recurrence.history
    if not history:
        # An empty list is shared by all schedules, so it must be replaced and not changed.
        recurrence.history = [outcome]
        return
    is_exact = level >= EXACT_HISTORY
    place = len(history)
    # Outcomes arrive out of order, because retention deletes runs by the time of their end.
    while is_exact and place and history[place - 1].first_ms > outcome.first_ms:
        place -= 1
    if merge and place and _can_join(job, history[place - 1], outcome, is_exact):
        place -= 1
        history[place] = _joined(history[place], outcome)
    else:
        history.insert(place, outcome)
    # A full history never shrinks, because its length tells readers that it has dropped entries.
    has_next = place + 1 < len(history) and len(history) != HISTORY_KEPT
    if merge and has_next and _can_join(job, history[place], history[place + 1], is_exact):
        history[place] = _joined(history[place], history.pop(place + 1))
    if len(history) > HISTORY_KEPT:
        dropped = history.pop(0)
        if is_exact:
            recurrence.known_ms = max(recurrence.known_ms, dropped.last_ms)


def _can_join(
    job: Job, earlier: OccurrenceOutcome, later: OccurrenceOutcome, is_exact: bool
) -> bool:
    is_same = earlier.kind == later.kind and earlier.reason == later.reason
    if not is_same or earlier.last_ms >= later.first_ms:
        return False
    return not is_exact or _are_neighbours(job, earlier.last_ms, later.first_ms)


def _are_neighbours(job: Job, earlier_ms: int, later_ms: int) -> bool:
    """Return whether no edit, and no time with an execution, lies between two times."""
    recurrence = job.recurrence
    executions = job.executions
    assert recurrence is not None
    assert isinstance(executions, Runs)
    for former in recurrence.former:
        if earlier_ms <= former.planned_ms < later_ms:
            return False
    for nominal_ms in executions:  # sorted by time
        if nominal_ms >= later_ms:
            break
        if nominal_ms > earlier_ms and nominal_ms not in recurrence.asked:
            return False
    return True


def _joined(earlier: OccurrenceOutcome, later: OccurrenceOutcome) -> OccurrenceOutcome:
    count = earlier.count + later.count
    return OccurrenceOutcome(earlier.first_ms, later.last_ms, count, later.kind, later.reason)
