"""The endpoint that lists recurring jobs."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Annotated, get_args

from msgspec import Meta

from timeball.client import messages
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.pagination import MAX_PAGE_BYTES, invalid_cursor, parse_limit
from timeball.cluster.api.parameters import CURSOR, LIMIT, QUEUE, TAG
from timeball.cluster.api.query import (
    parse_choice,
    parse_number,
    parse_queue_filter,
    parse_tag_filter,
)
from timeball.cluster.api.spec import Endpoints, Parameter, Reply
from timeball.cluster.api.views.descriptions import describe_timetable
from timeball.cluster.api.views.jobs import job_size, job_view
from timeball.cluster.api.views.schedules import health_view
from timeball.cluster.api.views.timetable_history import history_views
from timeball.cluster.schedule_health import UNHEALTHY
from timeball.cluster.state.indexes.recurring_jobs import listing_key
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.queries import MAX_SCANNED, is_visible

endpoints = Endpoints("timetables")

_COUNTS = range(101)
_Count = Annotated[int, Meta(ge=_COUNTS[0], le=_COUNTS[-1])]
_STATES = get_args(messages.ScheduleState)
_CURSOR = re.compile(r"[\w.~-]{1,64}", re.ASCII)
_SCANNED_AT_ONCE = 200
_ENTRY_BYTES = 100
"""About the size of an upcoming run or a recent outcome."""


@endpoints.declare(
    "GET",
    "/v1/schedules",
    id="listSchedules",
    summary="List the recurring jobs that have not ended, by name",
    permission=permissions.READ,
    prefers_leader=True,
    parameters=(
        QUEUE,
        TAG,
        Parameter("state", messages.ScheduleState, "Filter by state."),
        Parameter("health", messages.HealthFilter, "`unhealthy` is late, failing or blocked."),
        Parameter("search", str, "Only jobs whose name contains this text, in any letter case."),
        Parameter(
            "fires", _Count, "Number of upcoming runs in each job's `next_fires`.", default=1
        ),
        Parameter("outcomes", _Count, "Number of outcomes in each `recent`.", default=1),
        LIMIT,
        CURSOR,
    ),
    replies={200: Reply(messages.ScheduleList, "One page of recurring jobs.")},
)
async def list_schedules(call: Call) -> HandlerResult:
    services, query = call.services, call.query
    limit, wanted = parse_limit(query), _parse_filter(call)
    fires = parse_number(query, "fires", _COUNTS, 1)
    outcomes = parse_number(query, "outcomes", _COUNTS, 1)
    after = query.get("cursor", "")
    if "cursor" in query and not _CURSOR.fullmatch(after):
        raise invalid_cursor()
    await call.wait_until_fresh()
    applied_index, time_slice = services.applied_index, services.time_slice
    views: list[messages.ScheduleView] = []
    scanned = size = 0
    await time_slice.begin()
    # The state may change whenever this yields, so the scan then resumes from its key.
    while jobs := services.state.recurring.after(after, _SCANNED_AT_ONCE):
        for job in jobs:
            if len(views) == limit or size > MAX_PAGE_BYTES:
                return HandlerResult(messages.ScheduleList(views, after, applied_index))
            after, scanned = listing_key(job), scanned + 1
            if call.scope is not None and not is_visible(job, call.scope.allows):
                continue
            if wanted(job):
                views.append(_schedule_view(call, job, fires, outcomes))
                size += job_size(job) + _ENTRY_BYTES * (fires + len(views[-1].recent))
            # A cursor is a name, so a page may end only at a job that the caller can see.
            if scanned >= MAX_SCANNED:
                return HandlerResult(messages.ScheduleList(views, after, applied_index))
            if time_slice.clock() >= time_slice.ends_s:
                break
        if time_slice.clock() >= time_slice.ends_s:
            await time_slice.yield_now()
    return HandlerResult(messages.ScheduleList(views, None, applied_index))


def _parse_filter(call: Call) -> Callable[[Job], bool]:
    queue, tag = parse_queue_filter(call.query), parse_tag_filter(call.query)
    state = parse_choice(call.query, "state", _STATES)
    search = call.query.get("search", "").lower()
    health = parse_choice(call.query, "health", get_args(messages.HealthFilter))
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


def _schedule_view(call: Call, job: Job, fires: int, outcomes: int) -> messages.ScheduleView:
    state, now_ms, recurrence = call.services.state, call.services.now_ms(), job.recurrence
    assert recurrence is not None
    executions = list(state.executions_of(job))
    form = call.request.response_format
    view = job_view(job, executions, state.key_of(job), form, now_ms, fires=fires, listed=True)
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
