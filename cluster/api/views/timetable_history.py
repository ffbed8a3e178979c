"""Renders the outcomes of a recurring job's past nominal times, and its upcoming ones.

The past comes from the executions in memory and in the archive, and from the job's history of times
that have no execution in memory. A time that has had several runs shows the latest.
"""

import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import chain, pairwise
from operator import itemgetter

from msgspec.structs import replace

from timeball.client import messages
from timeball.cluster.api.views.durable import Caller, wait_state, waits_of
from timeball.cluster.api.views.schedules import begins_with_planned, times_to_skip, upcoming
from timeball.cluster.schedule.coming_runs import later_runs
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.explain import Fire, explain_fires, explain_from
from timeball.cluster.schedule.timetable import count_between, has_time, is_simple, last_times, walk
from timeball.cluster.state.model.attempts import UNCOUNTED, Outcome
from timeball.cluster.state.model.dead_reasons import EXHAUSTED_BY
from timeball.cluster.state.model.latest_runs import LatestRun, latest_run
from timeball.cluster.state.model.no_runs import why_no_run
from timeball.cluster.state.model.records import (
    Execution,
    ExecutionState,
    Job,
    Origin,
    OutcomeKind,
    Recurrence,
)
from timeball.cluster.state.model.run_facts import is_backfilled, origin_of, time_of
from timeball.cluster.state.model.schedule_history import planner_of
from timeball.cluster.state.model.timetables import outcome_of, owed_immediate_ms
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.bounds import MAX_TIME_MS
from timeball.cluster.state.schema.definitions import Timetable
from timeball.cluster.state.schema.operations import OccurrenceOutcome
from timeball.cluster.wire.ids import (
    EXECUTION_STATE_NAMES,
    api_names,
    encode_execution_id,
    execution_state,
    id_of,
)
from timeball.cluster.wire.timestamps import render_timestamp

_FATE_NAMES = api_names(OutcomeKind, messages.FateName)
_MAX_WALKED = 10_000
"""The most times that are counted one by one in a period."""
_DEAD = (OutcomeKind.FIRED, "dead")
_REQUESTED: dict[Origin, messages.FateName] = {
    Origin.TRIGGER: "triggered",
    Origin.BACKFILL: "backfilled",
}
_STARTS = {"triggered": "Started on request.", "backfilled": "Started by a backfill."}
_DEATHS = {
    EXHAUSTED_BY[Outcome.FAILED]: "Its last attempt failed.",
    EXHAUSTED_BY[Outcome.LEASE_EXPIRED]: "The worker of its last attempt stopped responding.",
    EXHAUSTED_BY[Outcome.TIMED_OUT]: "Its last attempt timed out.",
}
_ENDS = {"dead": "failed", "cancelled": "was cancelled"}

type ShownRun = Execution | LatestRun
"""Of a run whose record is gone, the schedule may still know the id and the state."""


def history_views(
    caller: Caller,
    job: Job,
    executions: Sequence[Execution],
    limit: int,
    now_ms: int,
    archived: Sequence[Execution] = (),
    before_ms: int | None = None,
) -> list[messages.FateView]:
    """Render the latest `limit` outcomes, newest first, starting with a planned occurrence."""
    if archived:
        # An execution is archived when it finishes, so it may be in both. Memory is more recent.
        in_memory = {one.nominal_ms for one in executions}
        archived = [one for one in archived if one.nominal_ms not in in_memory]
    end_ms = MAX_TIME_MS + 1 if before_ms is None else before_ms
    assert job.recurrence is not None
    runs = latest_by_time(job, chain(archived, executions))
    history = job.recurrence.history
    if job.recurrence.backfills is not None:
        times = sorted(x for x, run in runs.items() if _is_backfill(run))
        # Each of these times has a row, so the earlier ones cannot change what is shown.
        end = bisect_left(times, end_ms)
        with suppress(TimetableError):  # the job is parked, and its entries stay whole
            history = _without(job.recurrence, times[max(end - limit, 0) : end + 1])
    uncovered = _not_covered(history, executions, archived, end_ms)
    past: Iterable[tuple[int, OccurrenceOutcome | ShownRun]] = chain(
        uncovered, (item for item in runs.items() if item[0] < end_ms)
    )
    return [
        outcome_view(job.recurrence, one)
        if isinstance(one, OccurrenceOutcome)
        else run_view(caller, job, time_ms, one, now_ms=now_ms)
        for time_ms, one in heapq.nlargest(limit, past, key=itemgetter(0))
    ]


def latest_by_time(job: Job, executions: Iterable[Execution]) -> dict[int, ShownRun]:
    """Return the latest run of each time that has one of these executions, or was backfilled."""
    assert job.recurrence is not None
    by_id = {one.nominal_ms: one for one in executions}
    runs: dict[int, ShownRun] = {}
    for run in sorted(by_id.values(), key=lambda one: one.sequence):
        # A repeat that has ended before it began leaves its time as it was.
        if run.token or time_of(run) == run.nominal_ms or run.state not in TERMINAL:
            runs[time_of(run)] = run
    if (backfills := job.recurrence.backfills) is not None:
        for time_ms in (*backfills.ended, *backfills.repeats):
            latest = latest_run(job, time_ms)
            assert latest is not None
            runs[time_ms] = by_id.get(latest.nominal_ms, latest)
    return runs


def run_view(
    caller: Caller, job: Job, time_ms: int, run: ShownRun, now_ms: int
) -> messages.FateView:
    """Render the outcome of a time from its latest run."""
    if isinstance(run, Execution):
        return _execution_outcome_view(caller, job, run, now_ms)
    return messages.FateView(
        first_at=render_timestamp(time_ms),
        last_at=render_timestamp(time_ms),
        count=1,
        fate="backfilled",
        reason="",
        execution_id=encode_execution_id(str(job.id), run.nominal_ms),
        state=EXECUTION_STATE_NAMES[run.state],
        detail=_STARTS["backfilled"],
    )


def _is_backfill(run: ShownRun) -> bool:
    return isinstance(run, LatestRun) or is_backfilled(run)


def _without(recurrence: Recurrence, times: list[int]) -> list[OccurrenceOutcome]:
    """Return the history, with its entries split at the sorted times that a backfill has run."""
    history: list[OccurrenceOutcome] = []
    for entry in recurrence.history:
        within = times[bisect_left(times, entry.first_ms) : bisect_right(times, entry.last_ms)]
        # Without the timetable of then, the times within an entry are not known.
        timetable = planner_of(recurrence, entry.first_ms)
        if timetable is None:
            history += [] if within and entry.count == 1 else [entry]
            continue
        ends = (entry.first_ms, entry.last_ms)  # after an edit in a pause, it may not name these
        cuts = [x for x in within if x in ends or has_time(timetable, x)]
        if not cuts:
            history.append(entry)
            continue
        for after_ms, before_ms in pairwise([entry.first_ms - 1, *cuts, entry.last_ms + 1]):
            history += _part_of(entry, timetable, after_ms, before_ms - 1)
    return history


def _part_of(
    entry: OccurrenceOutcome, timetable: Timetable, after_ms: int, to_ms: int
) -> Iterator[OccurrenceOutcome]:
    """Yield the part of an entry in a period, unless that has no time."""
    times = walk(timetable, after_ms, to_ms, 1 if is_simple(timetable) else _MAX_WALKED)
    if after_ms < entry.first_ms <= to_ms and entry.first_ms not in times[:1]:
        # No rule names the time of an immediate run.
        yield replace(entry, last_ms=entry.first_ms, count=1)
    if times:
        count = count_between(timetable, after_ms, to_ms) if is_simple(timetable) else len(times)
        (last_ms,) = last_times(timetable, after_ms, to_ms, 1)
        yield replace(entry, first_ms=times[0], last_ms=last_ms, count=count)


def _not_covered(
    history: Sequence[OccurrenceOutcome],
    executions: Sequence[Execution],
    archived: Sequence[Execution],
    end_ms: int,
) -> Iterator[tuple[int, OccurrenceOutcome]]:
    """Yield the entries before `end_ms`, less the times that an execution shows, with a sort key.

    An execution that leaves memory is merged into the history. One that was then replayed is in an
    entry as dead, and also in memory or in a later entry.
    """
    shown: dict[tuple[int, str], list[int]] = {}
    for execution in archived:
        if origin_of(execution) is Origin.TIMETABLE and execution.state in TERMINAL:
            outcome = outcome_of(execution)
            shown.setdefault((outcome.kind, outcome.reason), []).append(execution.nominal_ms)
    if any(entry.reason == _DEAD[1] for entry in history):
        replayed = [one.nominal_ms for one in chain(executions, archived) if _was_replayed(one)]
        shown.setdefault(_DEAD, []).extend(replayed)
    for kind in dict.fromkeys((entry.kind, entry.reason) for entry in history):
        entries = [one for one in history if (one.kind, one.reason) == kind]
        times = sorted(shown.get(kind, ()))
        counted = _count_deaths(entries, times) if kind == _DEAD else _count(entries, times, end_ms)
        for entry, count in counted:
            if entry.first_ms < end_ms and count < entry.count:
                place_ms = entry.first_ms if count else min(entry.last_ms, end_ms - 1)
                yield place_ms, replace(entry, count=entry.count - count)


def _count(
    entries: list[OccurrenceOutcome], times: list[int], end_ms: int
) -> Iterator[tuple[OccurrenceOutcome, int]]:
    """Yield each entry with how many of the sorted `times` are its own.

    Runs that end out of order make entries overlap, but a time belongs to only one. The entries
    that start last choose first, because the times that are not shown are the oldest, or those
    from `end_ms` on.
    """
    ends = {time_ms for entry in entries for time_ms in (entry.first_ms, entry.last_ms)}
    shown_ends = ends.intersection(times)
    inner = [one for one in times if one not in ends]
    for entry in sorted(entries, key=lambda one: (one.last_ms >= end_ms, -one.first_ms)):
        own_ends = {entry.first_ms, entry.last_ms}
        stop = bisect_left(inner, entry.last_ms)
        taken = min(stop - bisect_left(inner, entry.first_ms), max(entry.count - len(own_ends), 0))
        del inner[stop - taken : stop]
        yield entry, len(own_ends & shown_ends) + taken


def _count_deaths(
    entries: list[OccurrenceOutcome], times: list[int]
) -> Iterator[tuple[OccurrenceOutcome, int]]:
    """Like `_count`, but a run is in one entry for each of its deaths."""
    for entry in entries:
        yield entry, bisect_right(times, entry.last_ms) - bisect_left(times, entry.first_ms)


def _was_replayed(execution: Execution) -> bool:
    """A replay resets the count of used attempts; released attempts were never counted."""
    counted = sum(one.outcome not in UNCOUNTED for one in execution.attempts)
    return counted > execution.attempts_used


def outcome_view(
    recurrence: Recurrence, fate: OccurrenceOutcome, time_ms: int | None = None
) -> messages.FateView:
    """Render an entry of the history. With `time_ms`, the reason is that of this time."""
    if fate.kind == OutcomeKind.FIRED:
        reason = fate.reason
        detail = f"It fired, and {_ENDS.get(reason, reason)}. Its record is no longer kept."
    else:
        reason, detail = why_no_run(recurrence, fate, time_ms)
    return messages.FateView(
        first_at=render_timestamp(fate.first_ms),
        last_at=render_timestamp(fate.last_ms),
        count=fate.count,
        fate=_FATE_NAMES[OutcomeKind(fate.kind)],
        reason=reason,
        execution_id=None,
        state=None,
        detail=detail,
    )


def _execution_outcome_view(
    caller: Caller, job: Job, execution: Execution, now_ms: int
) -> messages.FateView:
    assert job.recurrence is not None
    nominal_at = render_timestamp(time_of(execution))
    identity = id_of(execution)
    state = execution_state(execution)
    fate = _REQUESTED.get(origin_of(execution))
    reason = execution.reason
    detail = _STARTS.get(fate or "", "")
    if execution.state is ExecutionState.DEAD:
        detail = _DEATHS.get(reason) or f"It failed: {reason.replace('_', ' ')}."
    if execution.state is ExecutionState.SKIPPED:
        outcome = outcome_of(execution)
        fate = fate or _FATE_NAMES[OutcomeKind(outcome.kind)]
        reason, detail = why_no_run(job.recurrence, outcome)
    elif fate is None:
        waits = execution.state is ExecutionState.SCHEDULED and not execution.attempts_used
        fate = (
            "planned" if waits and not execution.resumes and execution.due_ms > now_ms else "fired"
        )
    waiting_for = waits_of(caller, execution)
    return messages.FateView(
        nominal_at,
        nominal_at,
        count=1,
        fate=fate,
        reason=reason,
        execution_id=identity,
        state=state,
        waiting_for=waiting_for,
        detail=detail,
        wait_state=wait_state(execution),
    )


def upcoming_fires(job: Job, recurrence: Recurrence, now_ms: int, count: int) -> list[Fire]:
    """Return a job's next `count` times and the excluded times between them.

    The list is empty while the job is parked, or paused without an end. Raises `TimetableError`.
    """
    if not recurrence.moves:
        return [] if recurrence.ended else _fires_after_pause(recurrence, now_ms, count)
    after_ms, count = upcoming(job, recurrence, now_ms, count)
    if not count:
        return []
    offset_ms = recurrence.offset_ms
    timetable = recurrence.timetable
    planned_ms = recurrence.planned_ms
    skipped, next_ms = times_to_skip(recurrence, after_ms)
    if skipped:
        fires = [explain_from(timetable, time_ms, 1, offset_ms)[0] for time_ms in skipped]
        fires = [fire._replace(excluded=True, why=["skipped on request"]) for fire in fires]
        return fires + (explain_from(timetable, next_ms, count, offset_ms) if next_ms else [])
    # An edit or a pause has withdrawn the immediate run. It is still owed, and the rules may not
    # name its time.
    if immediate_ms := owed_immediate_ms(job, recurrence):
        return explain_from(timetable, immediate_ms, count, offset_ms)
    if not begins_with_planned(recurrence, after_ms):
        return explain_fires(timetable, after_ms, count, offset_ms)
    return explain_from(timetable, planned_ms, count, offset_ms) if planned_ms > after_ms else []


def _fires_after_pause(recurrence: Recurrence, now_ms: int, count: int) -> list[Fire]:
    later = later_runs(recurrence, now_ms)
    if later is None or not count:
        return []
    # With `after_end`, each later time depends on when the run before it ends.
    count = 1 if recurrence.after_end else min(count, later.limit or count)
    return explain_fires(later.timetable, later.after_ms, count, recurrence.offset_ms)


def fire_view(fire: Fire) -> messages.FireView:
    """Render an upcoming time, using the API names of timetable fields."""
    why = [text.replace("rules[", "schedules[") for text in fire.why]
    return messages.FireView(
        nominal_at=render_timestamp(fire.nominal_ms),
        local=fire.local,
        time_zone=fire.time_zone,
        # Jitter may push the time beyond the last one that can be rendered.
        due_at=render_timestamp(min(fire.due_ms, messages.MAX_INSTANT_MS)),
        excluded=fire.excluded,
        why=why,
    )
