"""Decides which times of a range a backfill runs, and under which ids.

A time without a run gets one with that time as its nominal time. A time whose latest run was
cancelled gets a repeat, and so does each ended time with `again`. An active time gets nothing.
If an edit has moved the only time of a day that has had its run, that day keeps its former time.
"""

from bisect import bisect_right
from collections.abc import Iterator
from contextlib import suppress
from datetime import date
from typing import Final, NamedTuple

from timeball.client.errors import Conflict, InvalidRequest
from timeball.cluster.history.letter_records import read_archived
from timeball.cluster.history.lookups import earlier_jobs
from timeball.cluster.history.past_runs import past_runs
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.explain import local_time
from timeball.cluster.schedule.timetable import (
    day_bounds,
    first_after,
    has_time,
    last_times,
    walk,
    walk_far,
)
from timeball.cluster.schedule.zones import zone
from timeball.cluster.services.scope import ScopedCall
from timeball.cluster.state.model.latest_runs import LatestRun, latest_run
from timeball.cluster.state.model.records import Execution, ExecutionState, Job, Recurrence
from timeball.cluster.state.model.run_facts import time_of
from timeball.cluster.state.model.schedule_history import planner_of
from timeball.cluster.state.model.timetables import was_skipped
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.definitions import Timetable
from timeball.cluster.state.schema.feature_levels import REPEATS
from timeball.cluster.state.schema.operations import BackfillJob
from timeball.cluster.wire.timestamps import render_timestamp

MAX_BACKFILL: Final = 1_000
"""Maximum number of occurrences that one backfill request may create."""
_MAY_HAVE_RUN: Final = (
    "may have run before, and their executions are no longer in the history."
    " Cancel the new executions if those times must not run twice"
)


class RunId(NamedTuple):
    """A run of the schedule. One from before a move has an earlier job."""

    nominal_ms: int
    job_id: int


class Plan(NamedTuple):
    """What to propose, the runs that stand, and a warning or ""."""

    operation: BackfillJob
    existing: list[RunId]
    warning: str


class _Past(NamedTuple):
    """What is known of some times of a schedule."""

    latest: dict[int, tuple[int, LatestRun]]
    """The job and the latest run of each time that has had one."""
    possible: set[int]
    """The other times that may have had one."""
    taken: set[int]
    """The nominal times of repeats that an edit has made times of the schedule."""


def _times_between(
    timetable: Timetable, start: date | int, until: date | int, now_ms: int
) -> list[int]:
    """Return a range's nominal times. A date is a whole day, up to now. Raises `TimetableError`."""
    start_ms = day_bounds(timetable, start)[0] if isinstance(start, date) else start
    until_ms = day_bounds(timetable, until)[1] if isinstance(until, date) else until
    if until_ms < start_ms:
        raise InvalidRequest.at("until", "must not be earlier than `start`")
    if isinstance(until, date):
        until_ms = min(until_ms, now_ms)
    for field, time_ms in (("until", until_ms), ("start", start_ms)):
        if time_ms > now_ms:
            raise InvalidRequest.at(field, "must not be in the future: a backfill covers the past")
    # The walk excludes its lower bound, and one extra time shows that the range has too many.
    times, reached_ms = walk_far(timetable, start_ms - 1, until_ms, MAX_BACKFILL + 1)
    if len(times) > MAX_BACKFILL:
        reached = render_timestamp(times[MAX_BACKFILL - 1])
        raise InvalidRequest.at(
            "until",
            f"the range has more than {MAX_BACKFILL} occurrences: backfill up to {reached},"
            " then continue from there",
        )
    if reached_ms < until_ms:
        raise InvalidRequest.at(
            "until",
            "the range takes too long to search, because exclusions remove most of it: backfill"
            f" up to {render_timestamp(reached_ms)}, then continue from there",
        )
    return times


async def plan_backfill(
    call: ScopedCall, job: Job, start: date | int, until: date | int, *, again: bool, at_once: int
) -> Plan:
    """Plan the backfill of a range. Raises `TimetableError`."""
    version = job.version  # the job may change while the archive is read
    times = await _times_to_plan(call, job, start, until, again=again)
    past = await _past_with_moves(call, job, times)
    possible = past.possible
    has_repeats = call.services.state.level >= REPEATS
    missing: list[int] = []
    repeated: list[int] = []
    existing: list[RunId] = []
    for time_ms in times:
        if time_ms in past.latest:
            job_id, run = past.latest[time_ms]
            if has_repeats and _is_repeated(run, again=again):
                repeated.append(time_ms)
            else:
                existing.append(RunId(run.nominal_ms, job_id))
        elif (again and time_ms in possible) or time_ms in past.taken:
            repeated.append(time_ms)
        else:
            missing.append(time_ms)
    warning = ""
    if possible and not again:
        warning = (
            f"{len(possible):,} of the times from {render_timestamp(min(possible))} to"
            f" {render_timestamp(max(possible))} {_MAY_HAVE_RUN}"
        )
    if not has_repeats:
        return Plan(BackfillJob(job.id, version, missing), existing, warning)
    recurrence = job.recurrence
    assert recurrence is not None
    now_ms = call.services.now_ms()
    wanted = sorted(missing + repeated)
    ids = _free_ids(call, job, recurrence, after_ms=now_ms - len(repeated))
    operation = BackfillJob(
        job=job.id,
        version=version,
        nominals=missing,
        repeats=[(time_ms, next(ids)) for time_ms in repeated],
        at_once=at_once,
        successes=_successes_before(recurrence, wanted),
        latest_ms=_latest_time_among(recurrence, wanted, now_ms),
    )
    return Plan(operation, existing, warning)


def _is_repeated(run: LatestRun, *, again: bool) -> bool:
    return run.state is ExecutionState.CANCELLED or (again and run.state in TERMINAL)


async def _times_to_plan(
    call: ScopedCall, job: Job, start: date | int, until: date | int, *, again: bool
) -> list[int]:
    """Return a range's sorted times, with the former time of each day that has run at that."""
    assert job.recurrence is not None
    timetable = job.recurrence.timetable
    now_ms = call.services.now_ms()
    times = set(_times_between(timetable, start, until, now_ms))
    former = _former_times(job.recurrence, start, until, now_ms)
    if not former:
        return sorted(times)
    own_runs = await _own_runs(call, job, sorted(times | former.keys()))

    def run_at(time_ms: int) -> LatestRun | None:
        return _latest(job, time_ms, own_runs.get(time_ms))

    replaced: set[int] = set()
    for time_ms, then in former.items():
        run = run_at(time_ms)
        if run is None:
            continue
        day = _day_of(then, time_ms)
        # A repeat gets the present zone, in which its task would take this time for another day.
        if _is_repeated(run, again=again) and _day_of(timetable, time_ms) != day:
            continue
        if time_ms == start == until:  # the caller has named this very run
            return [time_ms]
        present_ms = _only_time(timetable, day) if _only_time(then, day) else None
        if present_ms is not None and present_ms not in replaced and run_at(present_ms) is None:
            replaced.add(present_ms)
            times.add(time_ms)
    return sorted(times - replaced)


def _former_times(
    recurrence: Recurrence, start: date | int, until: date | int, now_ms: int
) -> dict[int, Timetable]:
    """Return the times of a range that edits have removed, those of the latest edit first."""
    found: dict[int, Timetable] = {}
    for former in reversed(recurrence.former):
        then = former.timetable
        if then.rules == recurrence.timetable.rules or then.after_end:
            continue
        with suppress(InvalidRequest, TimetableError):  # then it had not one time a day
            for time_ms in _times_between(then, start, until, now_ms):
                if time_ms <= former.edited_ms and not has_time(recurrence.timetable, time_ms):
                    found.setdefault(time_ms, then)
    return found


def _day_of(timetable: Timetable, time_ms: int) -> date:
    return date.fromisoformat(local_time(time_ms, zone(timetable.time_zone or "UTC"))[:10])


def _only_time(timetable: Timetable, day: date) -> int | None:
    first_ms, last_ms = day_bounds(timetable, day)
    times = walk(timetable, first_ms - 1, last_ms, 2)
    return times[0] if len(times) == 1 else None


async def _past_with_moves(call: ScopedCall, job: Job, times: list[int]) -> _Past:
    """Also look in the jobs from which the schedule has moved. The newest job's run counts."""
    jobs = [job, *await earlier_jobs(call, job, times[0])] if times else [job]
    oldest = jobs[-1]
    assert oldest.recurrence is not None
    latest: dict[int, tuple[int, LatestRun]] = {}
    possible: set[int] = set()
    if oldest.recurrence.moved_from:  # from a job that is no longer known
        possible.update(time_ms for time_ms in times if time_ms <= oldest.created_ms)
    for one in reversed(jobs):
        past = await _past_of(call, one, times, is_earlier=one is not job)
        latest |= past.latest
        possible |= past.possible
    return _Past(latest, possible - latest.keys(), past.taken)


async def _past_of(call: ScopedCall, job: Job, times: list[int], *, is_earlier: bool) -> _Past:
    assert job.timetable is not None
    own_runs = await _own_runs(call, job, times)
    runs = {time_ms: _latest(job, time_ms, own_runs.get(time_ms)) for time_ms in times}
    unknown = [x for x in times if runs[x] is None and x not in own_runs]
    if is_earlier:  # the move may have changed the times too
        unknown = [x for x in unknown if has_time(job.timetable, x)]
    ran, possible = past_runs(job, unknown)
    # How these have ended is not known, so they are left alone like a success.
    runs |= {time_ms: LatestRun(time_ms, ExecutionState.SUCCEEDED) for time_ms in ran}
    latest = {time_ms: (job.id, run) for time_ms, run in runs.items() if run is not None}
    taken = {time_ms for time_ms, run in own_runs.items() if time_of(run) != time_ms}
    return _Past(latest, possible, taken)


async def _own_runs(call: ScopedCall, job: Job, times: list[int]) -> dict[int, Execution]:
    """Return the executions that have these nominal times.

    An execution may end and leave memory during the read of the archive, or before the backfill is
    applied. The state would then create it again, so those in memory count too.
    """
    found = _in_memory(call, job, times)
    pairs = read_archived(call, [(job.id, time_ms) for time_ms in times])
    found |= {one.execution.nominal_ms: one.execution async for _, one in pairs if one is not None}
    return found | _in_memory(call, job, times)


def _in_memory(call: ScopedCall, job: Job, times: list[int]) -> dict[int, Execution]:
    executions = (call.services.state.execution(job.id, time_ms) for time_ms in times)
    return {one.nominal_ms: one for one in executions if one is not None}


def _latest(job: Job, time_ms: int, own: Execution | None) -> LatestRun | None:
    """Return a time's latest run. One that was skipped before it began does not count."""
    latest = latest_run(job, time_ms, has_time)
    if own is None or time_of(own) != time_ms:
        return latest
    if latest is None or latest == (time_ms, own.state):
        return None if was_skipped(own) else LatestRun(time_ms, own.state)
    return latest


def _free_ids(call: ScopedCall, job: Job, recurrence: Recurrence, after_ms: int) -> Iterator[int]:
    """Yield nominal times for repeats. They end at about now, so that no trigger has to wait."""
    after_ms = max(after_ms, recurrence.triggered_ms)
    scheduled_ms = first_after(recurrence.timetable, after_ms)
    for nominal_ms in range(after_ms + 1, after_ms + 10 * MAX_BACKFILL):
        # With a time of the timetable, a repeat would take the place of that time's run.
        if nominal_ms == scheduled_ms:
            scheduled_ms = first_after(recurrence.timetable, nominal_ms)
        elif call.services.state.execution(job.id, nominal_ms) is None:
            yield nominal_ms
    raise Conflict(f"the times of job {job.id} leave no id for a repeat: rerun its runs instead")


def _successes_before(recurrence: Recurrence, times: list[int]) -> list[int]:
    """Return the successes within the history's ranges that may precede the sorted times.

    The state knows only the two ends of a range, because it evaluates no timetable.
    """
    found: list[int] = []
    for entry in recurrence.history:
        within = times[bisect_right(times, entry.first_ms) : bisect_right(times, entry.last_ms)]
        timetable = planner_of(recurrence, entry.first_ms)
        if within and entry.reason == "succeeded" and timetable is not None:
            found += last_times(timetable, entry.first_ms, within[0] - 1, 1)
            found += walk(timetable, within[0] - 1, within[-1] - 1, MAX_BACKFILL)
    return found[:MAX_BACKFILL]


def _latest_time_among(recurrence: Recurrence, times: list[int], now_ms: int) -> int:
    """Return the last of the sorted times if no later one has come due; or else 0."""
    if not times:
        return 0
    timetable = recurrence.timetable
    # A former time stands for the present one of its day.
    present_ms = _only_time(timetable, _day_of(timetable, times[-1]))
    next_ms = first_after(timetable, present_ms or times[-1])
    return times[-1] if next_ms is None or next_ms + recurrence.offset_ms > now_ms else 0
