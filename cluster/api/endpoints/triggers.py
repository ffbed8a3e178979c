"""Endpoints that run a recurring job outside its schedule: trigger now, or backfill the past."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.errors import Conflict, InvalidRequest, Overloaded, Unavailable
from timeball.client.messages.warnings import warnings_for
from timeball.cluster.api.archive.lookups import find_execution, required
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.encoding.ids import encode_execution_id
from timeball.cluster.api.encoding.timestamps import parse_timestamp, render_timestamp
from timeball.cluster.api.handler import HandlerResult, parse_request_id
from timeball.cluster.api.idempotency import Write
from timeball.cluster.api.job_errors import (
    change_error,
    job_ended,
    no_room,
    no_such_job,
    not_recurring,
    request_id_reused,
)
from timeball.cluster.api.parameters import REQUEST_ID_HEADER
from timeball.cluster.api.parsing.jobs import parse_job_id
from timeball.cluster.api.parsing.preconditions import reject_conditions
from timeball.cluster.api.problems import RETRY_MS
from timeball.cluster.api.spec import (
    CONFLICT,
    KEY_REUSED,
    LIMIT_REACHED,
    NOT_FOUND,
    Endpoints,
    Reply,
)
from timeball.cluster.http.messages import Request
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.schedule.timetable import walk_far
from timeball.cluster.state.apply.timetables import OVERLAP
from timeball.cluster.state.model.records import Job
from timeball.cluster.state.schema import operations
from timeball.cluster.state.schema.results import (
    Backfilled,
    Changed,
    ChangeStatus,
    Triggered,
    TriggerStatus,
)

endpoints = Endpoints("timetables")

MAX_BACKFILL = 1_000
"""Maximum number of occurrences that one backfill request may create."""
BACKFILL_TRIES = 5
"""How often a backfill is computed before giving up on a job that keeps being changed."""

_SKIPPED_BY_OVERLAP = f"skipped:{OVERLAP}"
_STATUSES: dict[TriggerStatus, messages.TriggerStatusName] = {
    TriggerStatus.CREATED: "created",
    TriggerStatus.DUPLICATE: "duplicate",
    TriggerStatus.SKIPPED: "skipped",
}


@endpoints.declare(
    "POST",
    "/v1/jobs/{job_id}/trigger",
    id="triggerJob",
    summary="Run a recurring job now",
    permission=permissions.SUBMIT,
    body=messages.TriggerRequest,
    body_required=False,
    parameters=(REQUEST_ID_HEADER,),
    replies={
        201: Reply(messages.JobTriggered, "A new execution, due immediately.", ("Location",)),
        200: Reply(
            messages.JobTriggered,
            "The request id was used before, or the job's overlap policy skipped the run.",
        ),
    },
    problems=(NOT_FOUND, CONFLICT, KEY_REUSED, LIMIT_REACHED),
)
async def trigger_job(call: Call) -> HandlerResult:
    services, request = call.services, call.request
    services.require_capacity()
    reject_conditions(request)
    call.body()  # it has no fields; this rejects any that are sent
    request_id = call.scoped(parse_request_id(request))
    job_id = parse_job_id(request)
    operation = operations.TriggerJob(call.accessible_id(job_id), request_id)
    triggered: Triggered = await call.propose(operation)
    status = _STATUSES.get(triggered.status)
    if status is None:
        raise _trigger_error(triggered.status, request, call.job(job_id))
    execution = services.state.execution(job_id, triggered.nominal_ms)
    if status == "duplicate":
        with suppress(Unavailable):
            execution = await find_execution(call, job_id, triggered.nominal_ms)
    if execution is not None and execution.reason == _SKIPPED_BY_OVERLAP:
        status = "skipped"  # also for a retry, whose caller may have missed the first response
    execution_id = encode_execution_id(str(job_id), triggered.nominal_ms)
    message = messages.JobTriggered(status, str(job_id), execution_id)
    if status != "created":
        return HandlerResult(message)
    return HandlerResult(message, 201, {"Location": f"/v1/executions/{execution_id}"})


def _trigger_error(status: TriggerStatus, request: Request, job: Job | None) -> Exception:
    match status:
        case TriggerStatus.UNKNOWN:
            return no_such_job(request)
        case TriggerStatus.NOT_RECURRING:
            return not_recurring(request)
        case TriggerStatus.ENDED:
            return job_ended(request)
        case TriggerStatus.KEY_REUSED:
            return request_id_reused()
        case _:
            return no_room(ChangeStatus[status.name], "" if job is None else job.queue)


@endpoints.declare(
    "POST",
    "/v1/jobs/{job_id}/backfill",
    id="backfillJob",
    summary="Run a recurring job's occurrences in a past time range",
    permission=permissions.SUBMIT,
    idempotent=True,
    body=messages.BackfillRequest,
    replies={
        200: Reply(
            messages.JobBackfilled, "The executions created, and those that already existed."
        )
    },
    problems=(NOT_FOUND, CONFLICT, LIMIT_REACHED),
)
async def backfill_job(call: Call) -> HandlerResult:
    services, request = call.services, call.request
    services.require_capacity()
    reject_conditions(request)
    body: messages.BackfillRequest = call.body()
    start_ms = parse_timestamp(body.start, "start")
    until_ms = parse_timestamp(body.until, "until")
    if until_ms < start_ms:
        raise InvalidRequest.at("until", "must not be earlier than `start`")
    if until_ms > services.now_ms():
        raise InvalidRequest.at("until", "must not be in the future: a backfill covers the past")
    write = Write(call, Backfilled)
    filled = await write.run(lambda: _backfill(call, write, start_ms, until_ms))
    job_id = parse_job_id(request)
    if filled.status not in (ChangeStatus.CHANGED, ChangeStatus.UNCHANGED):
        raise change_error(Changed(filled.status), request, call.job(job_id))
    return HandlerResult(
        messages.JobBackfilled(
            job_id=str(job_id),
            created=_execution_ids(job_id, filled.created),
            existing=_execution_ids(job_id, filled.existing),
            warnings=warnings_for(body),
        )
    )


async def _backfill(
    call: Call, write: Write[Backfilled], start_ms: int, until_ms: int
) -> Backfilled:
    """Propose the range's nominal times, computing them again if the job changes meanwhile."""
    for _ in range(BACKFILL_TRIES):
        job = await call.find_job()
        nominals = _nominal_times(job, start_ms, until_ms, call.request)
        version, archived = job.version, await _only_archived(call, job.id, nominals)
        rest = [nominal_ms for nominal_ms in nominals if nominal_ms not in archived]
        filled = await write.propose(operations.BackfillJob(job.id, version, rest))
        if filled.status is not ChangeStatus.OTHER_VERSION:
            return replace(filled, existing=sorted([*filled.existing, *archived]))
    detail = f"job {job.id} was changed during each of {BACKFILL_TRIES} attempts: retry later"
    raise Overloaded(detail, retry_after_ms=RETRY_MS)


async def _only_archived(call: Call, job_id: int, nominals: list[int]) -> set[int]:
    """Return the times whose executions have left memory, so that the state would repeat them."""
    services, found = call.services, set[int]()
    named = [(job_id, nominal_ms) for nominal_ms in nominals]
    while named:
        page = await required(services.archive.executions(named))
        found.update(one.execution.nominal_ms for one in page if one is not None)
        named = named[len(page) :]
    return {one for one in found if services.state.execution(job_id, one) is None}


def _nominal_times(job: Job, start_ms: int, until_ms: int, request: Request) -> list[int]:
    if job.timetable is None:
        raise not_recurring(request)
    try:
        nominals, reached_ms = walk_far(job.timetable, start_ms - 1, until_ms, MAX_BACKFILL + 1)
    except TimetableError as error:
        detail = f"the schedule of job {job.id} cannot be evaluated ({error}): update the job"
        raise Conflict(detail) from error
    if len(nominals) > MAX_BACKFILL:
        reached = render_timestamp(nominals[MAX_BACKFILL - 1])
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
    return nominals


def _execution_ids(job_id: int, nominals: Sequence[int]) -> list[str]:
    return [encode_execution_id(str(job_id), nominal_ms) for nominal_ms in nominals]
