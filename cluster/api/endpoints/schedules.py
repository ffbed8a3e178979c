"""Endpoints that list recurring jobs, explain their runs, and preview a schedule."""

from __future__ import annotations

from collections.abc import Callable
from typing import get_args

import msgspec

from timeball.client import messages
from timeball.client.errors import Conflict, InvalidRequest
from timeball.client.messages.warnings import warnings_for
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall, parse_job_id
from timeball.cluster.api.calls.spec import Endpoints, Reply
from timeball.cluster.api.errors.rejections import no_such_job, not_recurring
from timeball.cluster.api.parsing.schedules import SchedulePlan, parse_schedule
from timeball.cluster.api.views.jobs import job_size, job_state, job_view, timetable_view
from timeball.cluster.api.views.schedules import (
    NEXT_FIRES,
    describe_timetable,
    health_view,
    render_exact,
    render_overlap,
    render_timetable,
)
from timeball.cluster.api.views.timetable_history import fire_view, history_views, upcoming_fires
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.health.schedule_health import UNHEALTHY
from timeball.cluster.history.lookups import find_job, history_status, not_found, with_archived
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.explain import Fire, explain_fires, explain_from
from timeball.cluster.state.indexes.listings import listing_key
from timeball.cluster.state.model.records import Execution, Job, JobState
from timeball.cluster.state.queries import MAX_SCANNED
from timeball.cluster.state.schema.definitions import Timetable
from timeball.cluster.wire.query import (
    CURSOR,
    LIMIT,
    MAX_PAGE_BYTES,
    QUEUE,
    TAG,
    Parameter,
    number_parameter,
)
from timeball.cluster.wire.timestamps import parse_timestamp, render_timestamp

endpoints = Endpoints("timetables")

_COUNTS = range(101)
"""How many upcoming runs, or outcomes, one request may ask for."""
_STATES = get_args(messages.ScheduleState)
_CURSOR = r"[\w.~-]{1,64}"
_SCANNED_AT_ONCE = 200
_ENTRY_BYTES = 100
"""About the size of an upcoming run or a recent outcome."""
_FIRES = number_parameter("fires", _COUNTS, "Number of upcoming runs to return.", NEXT_FIRES)
_LISTED_FIRES = number_parameter(
    "fires", _COUNTS, "Number of upcoming runs in each job's `next_fires`.", 1
)
_OUTCOMES = number_parameter("outcomes", _COUNTS, "Number of outcomes in each `recent`.", 1)


@endpoints.get(
    "/v1/jobs/{job_id}/explain",
    summary="Explain a recurring job's past and upcoming runs",
    description="""
    Each past time has a `fate`:

    - `planned`: it is the next occurrence.
    - `fired`: it got its own execution.
    - `coalesced`: it was merged into one catch-up run.
    - `skipped`: its `reason` is `overlap`, `superseded`, `buffer_full`, `queue_full`, `paused`,
      `requested`, `moved` or `expired`.
    - `missed`: it passed during an outage, and was not caught up.
    - `triggered` or `backfilled`: it was requested that way.

    An execution shows its outcome while it is in memory or in the archive. For other times, the job
    keeps permanent totals and the latest 100 records, each of which may cover many times. Among the
    totals, `runs` counts the runs that have started, and `fired` also the planned one.

    The upcoming times include the first three of each run of `excluded` times. The leader responds
    if there is one, because only it knows the workers that `health` depends on.
    """,
    permission=permissions.READ_OR_SUBMIT,
    prefers_leader=True,
    parameters=(
        LIMIT,
        Parameter("before", messages.Instant, "Only the outcomes of times before this one."),
        _FIRES,
    ),
    replies={
        200: Reply(messages.JobExplained, "Past outcomes, newest first, and the upcoming runs.")
    },
    problems=(Conflict,),
)
async def explain_job(call: ApiCall) -> messages.JobExplained:
    services, request = call.services, call.request
    limit = call.query.number(LIMIT)
    fires = call.query.number(_FIRES)
    before_ms = call.query.timestamp("before")
    job_id = parse_job_id(request)
    await call.wait_until_fresh()
    job = await find_job(call, job_id)
    if job is None:
        raise not_found(call, no_such_job(request))
    recurrence = job.recurrence
    if recurrence is None:
        raise not_recurring(request)
    archived: list[Execution] = []
    history = None
    try:
        archived, _ = await with_archived(call, job, before_ms, limit)
        status = history_status(call, from_ms=job.created_ms)
        history = status if status.state in ("incomplete", "degraded") else None
    except ArchiveUnavailable as error:
        history = history_status(call, str(error))
    now_ms = services.now_ms()
    executions = services.state.executions_of(job)
    timetable, upcoming, health = timetable_view(recurrence, executions), [], None
    if job.state is JobState.ACTIVE:
        health = health_view(services.schedule_health(job))
        try:
            upcoming = [fire_view(fire) for fire in upcoming_fires(job, recurrence, now_ms, fires)]
        except TimetableError as error:
            # The job is about to be parked, or this node's time zone data is not the leader's.
            timetable = msgspec.structs.replace(timetable, parked=str(error))
    return messages.JobExplained(
        job_id=str(job.id),
        state=job_state(job),
        version=job.version,
        schedule=render_timetable(recurrence.timetable),
        exact_schedule=render_exact(recurrence.timetable),
        exact_overlap=render_overlap(recurrence.timetable),
        timetable=timetable,
        past=history_views(call, recurrence, executions, limit, now_ms, archived, before_ms),
        next=upcoming,
        applied_index=services.applied_index,
        history=history,
        description=describe_timetable(recurrence.timetable),
        health=health,
    )


@endpoints.post(
    "/v1/schedules/preview",
    summary="Preview a schedule without creating a job",
    description="""
    The `description` is in English, and its wording may change. The request gets 400 if a create
    would, or if the schedule has no time later than `after`.
    """,
    permission=permissions.READ_OR_SUBMIT,
    kind="local",
    body=messages.SchedulePreview,
    replies={200: Reply(messages.SchedulePreviewed, "The parsed schedule and its next runs.")},
)
async def preview_schedule(call: ApiCall) -> messages.SchedulePreviewed:
    body: messages.SchedulePreview = call.body()
    now_ms = call.services.now_ms()
    after_ms = None if body.after is None else parse_timestamp(body.after, "after")
    plan = parse_schedule(body.schedule, "", now_ms, after_ms=after_ms).settled()
    if plan.timetable is None:
        message = _preview_one_shot(plan, now_ms)
    else:
        fires = _preview_fires(
            plan.timetable, now_ms if after_ms is None else after_ms, plan.first_ms, body.count
        )
        message = messages.SchedulePreviewed(
            render_timetable(plan.timetable),
            fires,
            description=describe_timetable(plan.timetable),
            exact_schedule=render_exact(plan.timetable),
            exact_overlap=render_overlap(plan.timetable),
        )
    return msgspec.structs.replace(message, warnings=warnings_for(body))


def _preview_fires(
    timetable: Timetable, after_ms: int, first_ms: int, count: int
) -> list[messages.FireView]:
    count = min(count, timetable.max_runs or count)
    try:
        if timetable.after_end or first_ms == after_ms:
            fires = explain_from(timetable, first_ms, count)
        else:
            fires = explain_fires(timetable, after_ms, count)
    except TimetableError as error:
        raise InvalidRequest.at("schedule", str(error)) from error
    if timetable.jitter_ms:
        for fire in fires:
            if not fire.excluded:
                fire.why.append(f"due up to {timetable.jitter_ms} ms later: jitter differs by job")
    return [fire_view(fire) for fire in fires]


def _preview_one_shot(plan: SchedulePlan, now_ms: int) -> messages.SchedulePreviewed:
    nominal_ms = plan.first_ms or min(now_ms + plan.delay_ms, messages.MAX_INSTANT_MS)
    at = render_timestamp(nominal_ms)
    due_ms = max(nominal_ms, now_ms)
    why = ["the time is in the past: due immediately"] if due_ms > nominal_ms else []
    local = at.replace("Z", "+00:00")
    fire = Fire(nominal_ms, local, "UTC", due_ms, excluded=False, why=why)
    return messages.SchedulePreviewed(
        messages.At(time=at), [fire_view(fire)], description=f"Once, at {at}"
    )


@endpoints.get(
    "/v1/schedules",
    summary="List the recurring jobs that have not ended, by name",
    description="""
    Unnamed jobs come last. The leader responds if there is one, because only it knows the workers
    that `health` depends on.
    """,
    permission=permissions.READ,
    prefers_leader=True,
    parameters=(
        QUEUE,
        TAG,
        Parameter("state", messages.ScheduleState, "Filter by state."),
        Parameter("health", messages.HealthFilter, "`unhealthy` is late, failing or blocked."),
        Parameter("search", str, "Only jobs whose name contains this text, in any letter case."),
        _LISTED_FIRES,
        _OUTCOMES,
        LIMIT,
        CURSOR,
    ),
    replies={200: Reply(messages.ScheduleList, "One page of recurring jobs.")},
)
async def list_schedules(call: ApiCall) -> messages.ScheduleList:
    services, query = call.services, call.query
    limit, wanted = query.number(LIMIT), _parse_filter(call)
    fires = query.number(_LISTED_FIRES)
    outcomes = query.number(_OUTCOMES)
    after = query.name_cursor(_CURSOR)
    await call.wait_until_fresh()
    applied_index, time_slice = services.applied_index, services.time_slice
    views: list[messages.ScheduleView] = []
    scanned = size = 0
    await time_slice.begin()
    # The state may change whenever this yields, so the scan then resumes from its key.
    while jobs := services.state.recurring.after(after, _SCANNED_AT_ONCE):
        for job in jobs:
            if len(views) == limit or size > MAX_PAGE_BYTES:
                return messages.ScheduleList(views, after, applied_index)
            after, scanned = listing_key(job), scanned + 1
            if not call.may_see(job):
                continue
            if wanted(job):
                views.append(_schedule_view(call, job, fires, outcomes))
                size += job_size(job) + _ENTRY_BYTES * (fires + len(views[-1].recent))
            # A cursor is a name, so a page may end only at a job that the caller can see.
            if scanned >= MAX_SCANNED:
                return messages.ScheduleList(views, after, applied_index)
            if time_slice.clock() >= time_slice.ends_s:
                break
        await time_slice.begin()
    return messages.ScheduleList(views, None, applied_index)


def _parse_filter(call: ApiCall) -> Callable[[Job], bool]:
    queue, tag = call.query.queue(), call.query.tag()
    state = call.query.choice("state", _STATES)
    search = call.query.get("search", "").lower()
    health = call.query.choice("health", get_args(messages.HealthFilter))
    statuses = UNHEALTHY if health == "unhealthy" else (health,)
    call.require_access(queue)

    def wanted(job: Job) -> bool:
        assert job.recurrence is not None
        return (
            queue in (None, job.queue)
            and (tag is None or tag in job.options.tags)
            and state in (None, _state_of(job))
            and search in job.recurrence.name.lower()
            and (health is None or call.services.schedule_health(job).status in statuses)
        )

    return wanted


def _state_of(job: Job) -> messages.ScheduleState:
    assert job.recurrence is not None
    return "parked" if job.recurrence.parked else "paused" if job.recurrence.paused_ms else "active"


def _schedule_view(call: ApiCall, job: Job, fires: int, outcomes: int) -> messages.ScheduleView:
    state, now_ms, recurrence = call.services.state, call.services.now_ms(), job.recurrence
    assert recurrence is not None
    executions = list(state.executions_of(job))
    form = call.request.response_format
    view = job_view(
        call, job, executions, state.key_of(job), form, now_ms, fires=fires, listed=True
    )
    past = history_views(call, recurrence, executions, outcomes + 1, now_ms) if outcomes else []
    return messages.ScheduleView(
        job_id=view.job_id,
        name=recurrence.name or None,
        state=_state_of(job),
        owner=messages.owner_of(view.tags),
        description=describe_timetable(recurrence.timetable),
        next_at=view.next_fires[0] if view.next_fires else None,
        recent=[fate for fate in past if fate.fate != "planned"][:outcomes],
        job=view,
        health=health_view(call.services.schedule_health(job)),
    )
