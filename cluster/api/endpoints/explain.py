"""Endpoints that explain a recurring job's past and future runs, and preview a schedule."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages.warnings import warnings_for
from timeball.cluster.api.archive.lookups import find_job, history_status, not_found, with_archived
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.encoding.timestamps import parse_timestamp, render_timestamp
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.job_errors import no_such_job, not_recurring
from timeball.cluster.api.pagination import parse_limit
from timeball.cluster.api.parameters import LIMIT
from timeball.cluster.api.parsing.jobs import parse_job_id
from timeball.cluster.api.parsing.schedules import SchedulePlan, parse_schedule
from timeball.cluster.api.query import parse_number, parse_timestamp_parameter
from timeball.cluster.api.spec import CONFLICT, NOT_FOUND, Endpoints, Parameter, Reply
from timeball.cluster.api.views.descriptions import describe_timetable
from timeball.cluster.api.views.jobs import job_state, timetable_view
from timeball.cluster.api.views.schedules import NEXT_FIRES, health_view, render_timetable
from timeball.cluster.api.views.timetable_history import fire_view, history_views, upcoming_fires
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.explain import Fire, explain_fires
from timeball.cluster.state.model.records import Execution, JobState
from timeball.cluster.state.schema.definitions import Timetable

endpoints = Endpoints("timetables")

FIRES = range(101)
"""How many upcoming runs one request may ask for."""


@endpoints.declare(
    "GET",
    "/v1/jobs/{job_id}/explain",
    id="explainJob",
    summary="Explain a recurring job's past and upcoming runs",
    permission=permissions.READ_OR_SUBMIT,
    prefers_leader=True,
    parameters=(
        LIMIT,
        Parameter("before", messages.Instant, "Only the outcomes of times before this one."),
        Parameter(
            "fires",
            Annotated[int, Meta(ge=FIRES[0], le=FIRES[-1])],
            "Number of upcoming runs to return.",
            default=NEXT_FIRES,
        ),
    ),
    replies={
        200: Reply(messages.JobExplained, "Past outcomes, newest first, and the upcoming runs.")
    },
    problems=(NOT_FOUND, CONFLICT),
)
async def explain_job(call: Call) -> HandlerResult:
    services, request = call.services, call.request
    limit = parse_limit(call.query)
    fires = parse_number(call.query, "fires", FIRES, NEXT_FIRES)
    before_ms = parse_timestamp_parameter(call.query, "before")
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
    return HandlerResult(
        messages.JobExplained(
            job_id=str(job.id),
            state=job_state(job),
            version=job.version,
            schedule=render_timetable(recurrence.timetable),
            timetable=timetable,
            past=history_views(call, recurrence, executions, limit, now_ms, archived, before_ms),
            next=upcoming,
            applied_index=services.applied_index,
            history=history,
            description=describe_timetable(recurrence.timetable),
            health=health,
        )
    )


@endpoints.declare(
    "POST",
    "/v1/schedules/preview",
    id="previewSchedule",
    summary="Preview a schedule without creating a job",
    permission=permissions.READ_OR_SUBMIT,
    kind="local",
    body=messages.SchedulePreview,
    replies={200: Reply(messages.SchedulePreviewed, "The parsed schedule and its next runs.")},
)
async def preview_schedule(call: Call) -> HandlerResult:
    body: messages.SchedulePreview = call.body()
    now_ms = call.services.now_ms()
    after_ms = now_ms if body.after is None else parse_timestamp(body.after, "after")
    plan = parse_schedule(body.schedule, "", now_ms, after_ms=after_ms).settled()
    if plan.timetable is None:
        message = _preview_one_shot(plan, now_ms)
    else:
        fires = _preview_fires(plan.timetable, after_ms, body.count)
        message = messages.SchedulePreviewed(
            render_timetable(plan.timetable), fires, description=describe_timetable(plan.timetable)
        )
    return HandlerResult(msgspec.structs.replace(message, warnings=warnings_for(body)))


def _preview_fires(timetable: Timetable, after_ms: int, count: int) -> list[messages.FireView]:
    count = min(count, timetable.max_runs or count)
    try:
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
