"""Endpoints that list recurring jobs, and check named jobs without changing anything."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Annotated, Literal, get_args

import msgspec
from msgspec import Meta

from timeball.client import messages
from timeball.client.errors import QueueDraining, TimeballError
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.endpoints.job_updates import require_own_name
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.job_errors import (
    change_error,
    no_capacity,
    no_room,
    too_many_requirements,
)
from timeball.cluster.api.pagination import MAX_PAGE_BYTES, invalid_cursor, parse_limit
from timeball.cluster.api.parameters import CURSOR, LIMIT, QUEUE, TAG
from timeball.cluster.api.parsing.job_changes import changed_fields
from timeball.cluster.api.parsing.jobs import JobParser
from timeball.cluster.api.query import (
    parse_choice,
    parse_number,
    parse_queue_filter,
    parse_tag_filter,
)
from timeball.cluster.api.spec import Endpoints, Parameter, Reply
from timeball.cluster.api.views.descriptions import describe_timetable
from timeball.cluster.api.views.jobs import job_size, job_view
from timeball.cluster.api.views.timetable_history import history_views
from timeball.cluster.api.workflows.scheduled import parse_put, parse_steps
from timeball.cluster.state.indexes.recurring_jobs import listing_key
from timeball.cluster.state.model.counts import QueueCounts
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.model.sizes import Usage, add_usage, new_job_bytes
from timeball.cluster.state.queries import MAX_SCANNED, is_visible
from timeball.cluster.state.schema import limits, operations
from timeball.cluster.state.schema.defaults import NO_OPTIONS
from timeball.cluster.state.schema.definitions import Options, StoredWorkflow
from timeball.cluster.state.schema.results import Changed, ChangeStatus
from timeball.cluster.state.schema.settings import DRAINING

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
    kind="read",
    parameters=(
        QUEUE,
        TAG,
        Parameter("state", messages.ScheduleState, "Filter by state."),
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
    call.require_access(queue)

    def wanted(job: Job) -> bool:
        assert job.recurrence is not None
        return (
            queue in (None, job.queue)
            and (tag is None or tag in job.options.tags)
            and state in (None, _state_of(job))
            and search in job.recurrence.name.lower()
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
    view = job_view(job, executions, state.key_of(job), form, now_ms, fires=fires)
    past = history_views(recurrence, executions, outcomes + 1, now_ms) if outcomes else []
    return messages.ScheduleView(
        job_id=view.job_id,
        name=recurrence.name or None,
        state=_state_of(job),
        owner=messages.owner_of(view.tags),
        description=describe_timetable(recurrence.timetable),
        next_at=view.next_fires[0] if view.next_fires else None,
        recent=[fate for fate in past if fate.fate != "planned"][:outcomes],
        job=view,
    )


@endpoints.declare(
    "POST",
    "/v1/schedules/check",
    id="checkSchedules",
    summary="Find out what putting up to 1,000 named jobs would do",
    permission=permissions.SUBMIT,
    kind="read",
    body=messages.ScheduleCheck,
    replies={200: Reply(messages.ScheduleChecked, "One result per job, in order.")},
)
async def check_schedules(call: Call) -> HandlerResult:
    body: messages.ScheduleCheck = call.body()
    for named in body.jobs:
        call.require_access(named.job.queue)
    await call.wait_until_fresh()
    applied_index, time_slice = call.services.applied_index, call.services.time_slice
    checker = _Checker(call, body.reserved)
    results = []
    for named in body.jobs:
        await time_slice.begin()
        results.append(await checker.check(named))
    return HandlerResult(messages.ScheduleChecked(results, applied_index))


class _Checker:
    """Predicts the results of consecutive puts, including the limits that they reach together."""

    def __init__(self, call: Call, reserved: int) -> None:
        self._call = call
        self._state = call.services.state
        # With a request id, a schedule without future times is reported instead of raised.
        self._parser = JobParser(call.services, request_id="check")
        self._created = reserved
        self._queues: dict[str, QueueCounts] = {}
        """The required tag sets of each queue, as they would be after the puts so far."""
        self._new_queues = 0
        self._demand: dict[str, Usage] = {}

    async def check(self, named: messages.NamedJob) -> messages.CheckedJob:
        job = None
        try:
            workflow = await parse_steps(self._call, named.job)
            job = self._call.named_job(named.name)
            checked = self._predict(named, workflow, job)
        except TimeballError as error:
            checked = messages.CheckedJob("refused", problem=error.problem())
        if job is None:
            return checked
        owner = messages.owner_of(job.options.tags)
        return msgspec.structs.replace(
            checked, job_id=str(job.id), version=job.version, owner=owner
        )

    def _predict(
        self, named: messages.NamedJob, workflow: StoredWorkflow | None, job: Job | None
    ) -> messages.CheckedJob:
        if job is None and self._call.scope is not None:
            require_own_name(self._call, named.name, named.job.queue)
        parsed = parse_put(self._parser, named.job, workflow, job)
        new = parsed.job
        assert new.timetable is not None
        status: Literal["create", "change", "unchanged", "ended"]
        changes = [] if job is None else changed_fields(job, new)
        if job is None:
            status = "create" if parsed.over is None else "ended"
        elif {"queue", "partition_key", "concurrency_key"}.intersection(changes):
            raise change_error(Changed(ChangeStatus.FIXED), self._call.request, job)
        elif changes and parsed.over is not None:
            raise parsed.over
        else:
            status = "change" if changes else "unchanged"
        if status in ("create", "change"):
            self._count(new, creates=job is None)
        return messages.CheckedJob(
            status,
            changes=changes,
            description=describe_timetable(new.timetable),
            warnings=parsed.warnings or [],
        )

    def _count(self, new: operations.NewJob, *, creates: bool) -> None:
        """Count a put against the cluster's limits, and raise if it exceeds one."""
        state = self._state
        counts = self._queues.get(new.queue)
        if counts is None:
            known = state.queues.get(new.queue) or QueueCounts(new.queue)
            self._new_queues += not known.jobs
            counts = self._queues[new.queue] = replace(known, requirements=dict(known.requirements))
        if creates:
            configured = state.configured.get(new.queue)
            if configured is not None and configured.settings.state == DRAINING:
                raise QueueDraining.at("queue", "the queue is draining: resume it first")
            queues = len(state.queues) + self._new_queues
            if state.backlog + self._created >= state.settings.max_pending or (
                not counts.jobs and queues > limits.max_queues(state.level)
            ):
                raise no_capacity(state)
            size = new_job_bytes(new)
            add_usage(self._demand, new.queue, 1, size)
            if (refusal := state.refusal_of(self._demand)) is not None:
                add_usage(self._demand, new.queue, -1, -size)
                raise no_room(refusal)
            self._created += 1
        requires = (new.options or NO_OPTIONS).requires
        if not counts.can_add_requirements(requires, state.level):
            raise too_many_requirements("")
        counts.count_options(Options(requires=requires), 1)
