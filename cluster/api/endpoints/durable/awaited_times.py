"""The checkpoint writes with `awaited_schedule`, which wait for the run of a schedule's time.

The leader resolves a day to a time once, when the wait begins. The state machine then matches runs
by that time; see `state.model.awaited_times`.
"""

from datetime import date
from typing import NamedTuple

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.history.lookups import earlier_jobs, find_execution
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.explain import local_time
from timeball.cluster.schedule.timetable import day_bounds, has_time, last_times
from timeball.cluster.schedule.zones import zone
from timeball.cluster.state.apply.durable import endings
from timeball.cluster.state.model.awaited_times import REMEMBERED, outcome_of_time
from timeball.cluster.state.model.latest_runs import latest_run
from timeball.cluster.state.model.records import Execution, ExecutionState, Job
from timeball.cluster.state.model.run_facts import time_of
from timeball.cluster.state.schema import feature_levels
from timeball.cluster.state.schema.definitions import AttemptError, Timetable
from timeball.cluster.state.schema.durable import NO_RUN, Awaited, AwaitedTime, Ending
from timeball.cluster.wire.timestamps import parse_day_or_timestamp


class FoundTime(NamedTuple):
    """What a write waits for; None if there is no such schedule or time.

    `ending` is its outcome, if the state machine cannot find that.
    """

    awaited: Awaited | None
    time: AwaitedTime | None = None
    ending: Ending | None = None


async def find_time(call: ApiCall, item: messages.CheckpointWrite) -> FoundTime:
    """Look up the schedule and the time of a write. Raises `TimeballError`."""
    if not (item.awaited_schedule and item.at) or item.awaited_id:
        raise InvalidRequest.at(
            "at", "give `awaited_schedule` and `at` together, without `awaited_id`"
        )
    at = parse_day_or_timestamp(item.at, "at")
    call.services.require_level(feature_levels.AWAITED_TIMES, "a wait for a schedule's time")
    names = (item.awaited_schedule, *(item.aliases or ()))
    if _find_schedule(call, names) is None:
        await call.services.confirm_current()  # a deposed leader may not know it yet
    job = _find_schedule(call, names)
    if job is None:  # one that is hidden from the caller looks the same
        detail = (
            f"there is no schedule {names[0]!r} in the queues of the worker's API key. Give its "
            "full name, as `timeball schedule list` shows it. A task's schedule exists once a "
            "worker of that task has started"
        )
        return _no_run(detail)
    try:
        return await _find_run(call, job, at, item.at)
    except TimetableError:
        # The error is shown in the waiter's queue, so it quotes nothing of the other schedule.
        return _no_run(f"the times of schedule {item.awaited_schedule!r} cannot be computed")


def _find_schedule(call: ApiCall, names: tuple[str, ...]) -> Job | None:
    """A schedule loses its name when its last time is planned, and may still be waited for."""
    state = call.services.state
    for name in names:
        job = call.named_job(name)
        if job is None and (copy := call.ended_schedule(name)) is not None:
            job = call.job(copy.id) or copy
        if job is None and (rounds := state.unfinished_rounds(name)):
            job = call.job(rounds[-1].id)
        if job is not None:
            return job
    return None


async def _find_run(call: ApiCall, job: Job, at: date | int, given: str) -> FoundTime:
    recurrence = job.recurrence
    assert recurrence is not None
    first_ms = at if isinstance(at, int) else day_bounds(recurrence.timetable, at)[0]
    earlier = await earlier_jobs(call, job, first_ms)
    for one in (job, *earlier):
        for time_ms in _times_in(one, at):
            if (found := await _known_run(call, one, time_ms)) is not None:
                return found
    present_ms = _time_in(recurrence.timetable, at)
    if present_ms is None:
        return _no_run(f"schedule {recurrence.name!r} has no time for {given}")
    outcome = outcome_of_time(job, present_ms)
    return _found(job, present_ms, present_ms, outcome if isinstance(outcome, Ending) else None)


def _times_in(job: Job, at: date | int) -> list[int]:
    """If the day has had its run before an edit of the times, that run counts too."""
    recurrence = job.recurrence
    assert recurrence is not None
    earlier = [(_time_in(one.timetable, at), one.edited_ms) for one in reversed(recurrence.former)]
    times = [_time_in(recurrence.timetable, at)]
    times += [time_ms for time_ms, edited_ms in earlier if time_ms and time_ms <= edited_ms]
    return list(dict.fromkeys(filter(None, times)))


def _time_in(timetable: Timetable, at: date | int) -> int | None:
    if isinstance(at, int):
        return at if has_time(timetable, at) else None
    if timetable.after_end:  # its times follow from its runs
        return None
    first_ms, last_ms = day_bounds(timetable, at)
    return max(last_times(timetable, first_ms - 1, last_ms, 1), default=None)


async def _known_run(call: ApiCall, job: Job, time_ms: int) -> FoundTime | None:
    """Return None if a time has no run, or a skipped one."""
    latest = latest_run(job, time_ms, has_time)
    if latest is not None and latest.state is ExecutionState.SKIPPED:
        return None
    nominal_ms = time_ms if latest is None else latest.nominal_ms
    if latest is not None and call.services.state.execution(job.id, nominal_ms) is not None:
        return _found(job, time_ms, nominal_ms, None)
    # The state machine cannot read the archive, so the write carries the outcome.
    run = None
    if time_ms <= call.services.now_ms():
        run = await find_execution(call, job.id, nominal_ms)
    if run is not None and _has_decided(run, time_ms):
        return _found(job, time_ms, nominal_ms, endings.ending_of(run, "job"))
    if latest is not None and latest.state in REMEMBERED:
        return _found(job, time_ms, nominal_ms, REMEMBERED[latest.state])
    return None


def _has_decided(run: Execution, time_ms: int) -> bool:
    has_run = run.finished_ms > 0 and run.state is not ExecutionState.SKIPPED
    return has_run and time_of(run) == time_ms


def _found(job: Job, time_ms: int, nominal_ms: int, ending: Ending | None) -> FoundTime:
    assert job.recurrence is not None
    local = local_time(time_ms, zone(job.recurrence.timetable.time_zone or "UTC"))
    time = AwaitedTime(job.recurrence.name, time_ms, local)
    return FoundTime(Awaited(job.id, nominal_ms, (job.queue,)), time, ending)


def _no_run(detail: str) -> FoundTime:
    return FoundTime(None, ending=Ending(error=AttemptError(NO_RUN, detail)))
