"""Endpoints that run a job again or outside its schedule: trigger, backfill and rerun."""

from contextlib import suppress
from datetime import date
from typing import Any

import msgspec
from msgspec.structs import replace

from timeball.client import messages
from timeball.client.errors import (
    Conflict,
    InvalidRequest,
    KeyReused,
    Overloaded,
    QueueDraining,
    Unavailable,
)
from timeball.client.messages.jobs import RESULT_TAG
from timeball.client.messages.schedule_list import OWNER_TAG
from timeball.client.messages.warnings import warnings_for
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall, parse_job_id
from timeball.cluster.api.calls.spec import (
    LIMIT_REACHED,
    REQUEST_ID_HEADER,
    Endpoints,
    Reply,
    boolean,
)
from timeball.cluster.api.encoding.handler_results import HandlerResult, parse_request_id
from timeball.cluster.api.encoding.masking import after_edit, fields_of
from timeball.cluster.api.encoding.payloads import decode_value, pack_value
from timeball.cluster.api.endpoints.executions import require_execution
from timeball.cluster.api.endpoints.jobs import PendingCreate
from timeball.cluster.api.errors.problems import RETRY_MS
from timeball.cluster.api.errors.rejections import (
    change_error,
    job_ended,
    no_room,
    no_such_job,
    not_recurring,
    request_id_reused,
)
from timeball.cluster.api.parsing.edited_payloads import with_arguments, with_payload
from timeball.cluster.api.parsing.jobs import JobParser
from timeball.cluster.api.parsing.preconditions import reject_conditions
from timeball.cluster.api.parsing.task_calls import check_edit, keys_after_edit, tenant_after_edit
from timeball.cluster.api.parsing.tasks import called_task
from timeball.cluster.api.views.jobs import marked_call, render_policy, render_settings
from timeball.cluster.api.writes.admin import Write
from timeball.cluster.history.backfill_plan import Plan, RunId, plan_backfill
from timeball.cluster.history.lookups import (
    find_execution,
    find_job,
    not_found,
    required,
    with_archived,
)
from timeball.cluster.schedule.errors import TimetableError
from timeball.cluster.search.arguments import outline_of
from timeball.cluster.services.node import all_results
from timeball.cluster.state.apply.longer_timeouts import next_timeout_ms
from timeball.cluster.state.apply.overlap import BUFFER_FULL, OVERLAP
from timeball.cluster.state.model.previous_success import success_before
from timeball.cluster.state.model.records import Execution, Job, JobState, Runs
from timeball.cluster.state.model.run_facts import definition_of, options_of
from timeball.cluster.state.model.scheduled_times import scheduled_of, with_scheduled
from timeball.cluster.state.schema import feature_levels, operations
from timeball.cluster.state.schema.definitions import Options
from timeball.cluster.state.schema.results import (
    Backfilled,
    Changed,
    ChangeStatus,
    Triggered,
    TriggerStatus,
)
from timeball.cluster.wire.ids import api_names, encode_execution_id
from timeball.cluster.wire.query import Parameter
from timeball.cluster.wire.timestamps import parse_day_or_timestamp

endpoints = Endpoints("timetables")

BACKFILL_TRIES = 5
"""How often a backfill is computed before giving up on a job that keeps being changed."""

_SKIPPED_BY_OVERLAP = (f"skipped:{OVERLAP}", f"skipped:{BUFFER_FULL}")
_STATUSES: dict[TriggerStatus, messages.TriggerStatusName] = api_names(
    TriggerStatus, messages.TriggerStatusName
)

_OWN_TAGS = (OWNER_TAG, RESULT_TAG)
"""These belong to the original alone: the owner of a schedule, and the id of a Django result."""


@endpoints.post(
    "/v1/jobs/{job_id}/trigger",
    summary="Run a recurring job now",
    description="""
    Adds an execution whose nominal time is now, even to a paused job. A job that is one-time or has
    ended gets 409.

    If the schedule has a time in the same millisecond, the two share one execution. If retention
    has removed the triggered one from memory before that, the schedule runs too: a search then
    lists both under one id, and a read returns the later.
    """,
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
    problems=(Conflict, KeyReused, LIMIT_REACHED),
)
async def trigger_job(call: ApiCall) -> HandlerResult:
    services = call.services
    request = call.request
    services.require_capacity()
    reject_conditions(request)
    call.body()  # it has no fields; this rejects any that are sent
    request_id = call.scoped(parse_request_id(request))
    job_id = parse_job_id(request)
    # A run uses its job's named limits, so a limited API key must have been given them.
    call.require_limits_of(call.job(job_id))
    # A hidden job gets an id that no job has, so the response does not reveal that it exists.
    operation = operations.TriggerJob(call.accessible_id(job_id), request_id)
    triggered: Triggered = await call.propose(operation)
    status = _STATUSES.get(triggered.status)
    if status is None:
        raise _trigger_error(triggered.status, call, call.job(job_id))
    execution = services.state.execution(job_id, triggered.nominal_ms)
    if status == "duplicate":
        # The first attempt's run may have left memory. It only refines the status, so a failing
        # archive must not fail the repeat.
        with suppress(Unavailable):
            execution = await find_execution(call, job_id, triggered.nominal_ms)
    if execution is not None and execution.reason in _SKIPPED_BY_OVERLAP:
        status = "skipped"  # also for a retry, whose caller may have missed the first response
    execution_id = encode_execution_id(str(job_id), triggered.nominal_ms)
    message = messages.JobTriggered(status, str(job_id), execution_id)
    if status != "created":
        return HandlerResult(message)
    return HandlerResult(message, 201, {"Location": f"/v1/executions/{execution_id}"})


def _trigger_error(status: TriggerStatus, call: ApiCall, job: Job | None) -> Exception:
    request = call.request
    state = call.services.state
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
            # The remaining statuses are refusals for lack of room, named alike in both enums.
            return no_room(ChangeStatus[status.name], "" if job is None else job.queue, state)


@endpoints.post(
    "/v1/jobs/{job_id}/backfill",
    summary="Run a recurring job's occurrences in a past time range",
    description="""
    Runs the times of the current schedule from `start` to `until`. The executions are due at once,
    and do not count toward `max_runs`. What happens to each time depends on its latest run:

    - It has none, or was skipped, coalesced or missed: it runs. A read then returns the new
      execution, and a search lists a skipped one of the same id too.
    - It was cancelled: it runs again, with a new execution id and idempotency key.
    - It has ended otherwise: it is listed as `existing`, or with `again` it runs again.
    - It has not ended: it is listed as `existing`.

    The leader finds that run in memory, in its archive, among the job's latest 1,000 backfilled
    times or in its latest 100 records. If those records cannot tell, as after an edit of the
    schedule, the time runs, with a warning.

    Without `at_once`, the executions run one at a time unless `overlap` is `allow`. If the job has
    an unfinished backfill, they join it, and a new `at_once` applies to both.

    For more than 1,000 times, a 400 says where the first 1,000 end. A job that is one-time or has
    ended gets 409. The response is 503 if the leader's archive cannot be read, or the job keeps
    changing meanwhile.
    """,
    permission=permissions.SUBMIT,
    idempotent=True,
    body=messages.BackfillRequest,
    replies={
        200: Reply(
            messages.JobBackfilled, "The executions created, and those that already existed."
        )
    },
    problems=(Conflict, LIMIT_REACHED),
)
async def backfill_job(call: ApiCall) -> messages.JobBackfilled:
    services = call.services
    request = call.request
    services.require_capacity()
    reject_conditions(request)
    body: messages.BackfillRequest = call.body()
    start = parse_day_or_timestamp(body.start, "start")
    until = parse_day_or_timestamp(body.until, "until")
    if body.again or body.at_once:
        services.require_level(feature_levels.REPEATS, "a backfill with `again` or `at_once`")
    write = Write(call, Backfilled)
    existing: list[RunId] = []
    # Backfills take turns, so that each finds the executions of those before it.
    async with services.backfill_lock:
        filled = await write.run(lambda: _backfill(call, write, start, until, existing))
    job_id = parse_job_id(request)
    if filled.status not in (ChangeStatus.CHANGED, ChangeStatus.UNCHANGED):
        raise change_error(
            Changed(filled.status), request, call.job(job_id), state=call.services.state
        )
    existing += [RunId(nominal_ms, job_id) for nominal_ms in filled.existing]
    return messages.JobBackfilled(
        job_id=str(job_id),
        created=[encode_execution_id(str(job_id), nominal_ms) for nominal_ms in filled.created],
        existing=[encode_execution_id(str(x.job_id), x.nominal_ms) for x in sorted(existing)],
        warnings=[*warnings_for(body), *write.context.splitlines()],
    )


async def _backfill(
    call: ApiCall, write: Write[Backfilled], start: date | int, until: date | int, left: list[RunId]
) -> Backfilled:
    """Propose the range's nominal times, computing them again if the job changes meanwhile.

    The runs that the plan leaves alone are added to `left`.
    """
    body: messages.BackfillRequest = call.body()
    for _ in range(BACKFILL_TRIES):
        job = await call.find_job()
        call.require_limits_of(job)
        plan = await _plan(call, job, start, until, again=body.again, at_once=body.at_once or 0)
        # The context is stored with the receipt. A repeat skips this function, and still warns.
        write.context = plan.warning
        filled = await write.propose(plan.operation)
        if filled.status is not ChangeStatus.OTHER_VERSION:
            left += plan.existing
            return filled
    detail = f"job {job.id} was changed during each of {BACKFILL_TRIES} attempts: retry later"
    raise Overloaded(detail, retry_after_ms=RETRY_MS)


@endpoints.get(
    "/v1/jobs/{job_id}/backfill",
    summary="Count the runs that a backfill would start",
    permission=permissions.READ_OR_SUBMIT,
    parameters=(
        Parameter("start", messages.Instant, "As in a backfill.", required=True),
        Parameter("until", messages.Instant, "As in a backfill.", required=True),
        boolean("again", "As in a backfill.", default="false"),
    ),
    replies={200: Reply(messages.BackfillPreview, "The times, by what would happen to them.")},
    problems=(Conflict,),
)
async def preview_backfill(call: ApiCall) -> messages.BackfillPreview:
    start = call.query.day_or_timestamp("start")
    until = call.query.day_or_timestamp("until")
    again = call.query.choice("again", ("true", "false")) == "true"
    await call.wait_until_fresh()
    job = await call.find_job()
    if start is None or until is None:
        raise InvalidRequest.at("start" if start is None else "until", "is required")
    plan = await _plan(call, job, start, until, again=again, at_once=0)
    return messages.BackfillPreview(
        new=len(plan.operation.nominals),
        repeated=len(plan.operation.repeats),
        existing=len(plan.existing),
        warnings=plan.warning.splitlines(),
    )


async def _plan(
    call: ApiCall, job: Job, start: date | int, until: date | int, *, again: bool, at_once: int
) -> Plan:
    if job.timetable is None:
        raise not_recurring(call.request)
    if job.timetable.after_end:
        raise Conflict(
            f"job {job.id} counts from the end of each run, so it has no past times to backfill:"
            " trigger it instead"
        )
    try:
        return await plan_backfill(call, job, start, until, again=again, at_once=at_once)
    except TimetableError as error:
        detail = f"the schedule of job {job.id} cannot be evaluated ({error}): update the job"
        raise Conflict(detail) from error


@endpoints.post(
    "/v1/jobs/{job_id}/rerun",
    summary="Submit a copy of a finished or recurring job, optionally with other arguments",
    description="""
    The copy runs once, now. It has the job's queue, options and headers, but no idempotency key,
    debounce or `expires_at`. With the id of a schedule's run, it has the time, arguments, tags and
    options that this run had, and with the schedule's id the present ones. After a timeout it gets
    a longer one, as a replay would.

    `args` and `remove` edit the `args` of a task's call, or else the keys of the payload. Bytes and
    timestamps that an edit repeats as JSON keep their types, and a type hint stays while its value
    fits that type. An edit of over 64 KiB is stored as given. Named limits and the batch
    key are derived again, and former sensitive values are hidden, as in an update. An edit that the
    declared task would refuse gets 400; a whole `payload` is not checked.

    A job that has not finished, runs a workflow or takes the results of other steps gets 409.
    """,
    permission=permissions.SUBMIT,
    tag="jobs",
    body=messages.RerunRequest,
    body_required=False,
    parameters=(REQUEST_ID_HEADER,),
    replies={
        201: Reply(messages.JobCreated, "The copy, which is due immediately.", ("Location",)),
        200: Reply(messages.JobCreated, "The copy that this request id created.", ("Location",)),
    },
    problems=(Conflict, QueueDraining, KeyReused, LIMIT_REACHED),
)
async def rerun_job(call: ApiCall) -> HandlerResult:
    services = call.services
    services.require_capacity()
    body: messages.RerunRequest = call.body()
    request_id = call.scoped(parse_request_id(call.request))
    # The copy may reuse the original's references to the object store. An erase raises the barrier
    # before it deletes such values, so it is read before the job is.
    barrier = services.state.erasures.barrier
    present = await _find_original(call)
    ended = await _find_run(call, present)
    job = _as_of_run(present, ended)
    call.require_limits_of(job)
    await services.time_slice.wait_for_time()
    payload = edited_payload(job, job.payload, body)
    if body.args or body.remove:
        check_edit(services.state, job, payload, changed=_checked(body.args, "args") or ())
    await services.time_slice.wait_for_time()
    if services.state.erasures.barrier != barrier:  # see `calls.store_barrier`
        detail = "an erase may have deleted a stored value of this job: retry"
        raise Overloaded(detail, retry_after_ms=RETRY_MS)
    copy = copy_of(call, job, job.options, payload)
    warnings: list[str] = []
    is_edited = bool(body.args or body.remove) or body.payload is not msgspec.UNSET
    if is_edited or job.payload != present.payload:  # the job has only its present tenant
        copy = replace(copy, tenant=tenant_after_edit(services.state, present, payload) or None)
    if is_edited:
        limits, key, warnings = keys_after_edit(services.state, job, payload)
        copy = replace(copy, limits=limits, batch=copy.batch and replace(copy.batch, key=key))
        payload, tags = after_edit(outline_of(marked_call(call, job)), payload, fields_of(copy))
        copy = replace(copy, payload=payload, tags=tags)
    if job.payload != present.payload:
        # The copy has the schedule's present keys, and its arguments may be sensitive only by now.
        marked = outline_of(marked_call(call, present))
        payload, tags = after_edit(marked, payload, fields_of(copy))
        copy = replace(copy, payload=payload, tags=tags)
    parser = JobParser(call, request_id, checksummed=True)
    parser.is_copy = not is_edited
    parsed = parser.build(copy, "", app=job.options.app)
    if ended is not None:
        parsed.job = in_place_of(call, parsed.job, ended)
    pending = PendingCreate(
        call, request_id, parsed=parsed, checksum=parser.checksum, warnings=warnings
    )
    await all_results([pending.future])
    return pending.finish()


async def _find_run(call: ApiCall, job: Job) -> Execution | None:
    """Return the execution that the path names; None if it names a whole schedule."""
    if isinstance(job.executions, Execution):
        return job.executions
    if job.recurrence is None:  # a job from the archive holds no execution
        archived, _ = await required(with_archived(call, job, None, 1))
        if not archived:
            raise not_found(call, no_such_job(call.request))
        return archived[0]
    given = call.request.parameters["job_id"]
    # Only the id of an execution has a "-".
    return await require_execution(call, given) if "-" in given else None


def _as_of_run(job: Job, run: Execution | None) -> Job:
    """Return a schedule's job as it was for one of its runs, or else the job itself."""
    if run is None or job.recurrence is None:
        return job
    definition = definition_of(run)
    return Job(
        id=job.id,
        queue=job.queue,  # the workers have followed the schedule, if it has moved
        payload=definition.payload,
        created_ms=job.created_ms,
        retry=definition.retry,
        priority=definition.priority,
        partition_key=job.partition_key,
        tenant=job.tenant,
        timeout_ms=definition.timeout_ms,
        idempotency_key=job.idempotency_key,
        executions=Runs(),
        options=options_of(run),
    )


def copy_of(call: ApiCall, job: Job, options: Options, payload: Any) -> messages.NewJob:
    """Return a one-time job with another's settings, without its key, debounce and `expires_at`."""
    settings = render_settings(call, job, options)
    settings["tags"] = tuple(tag for tag in options.tags if not tag.startswith(_OWN_TAGS))
    # The parser takes the task from a call, and refuses a `task` that an edit has made differ.
    settings["task"] = "" if called_task(payload) else options.task
    return messages.NewJob(payload=payload, retry=render_policy(job.retry), **settings)


def in_place_of(
    call: ApiCall, copy: operations.NewJob, original: Execution, *, is_pinned: bool = False
) -> operations.NewJob:
    """Give a copy the time of its original, and the timeout that a replay of that would have."""
    state = call.services.state
    if copy.timeout_ms and not is_pinned:
        timeout_ms = next_timeout_ms(state.declarations.tasks, original)
        copy = replace(copy, timeout_ms=max(copy.timeout_ms, timeout_ms))
    scheduled = scheduled_of(original)
    schedule = state.job(original.job.id) if original.job.recurrence is not None else None
    # A run that was cancelled or skipped before it began has not been given its previous success.
    if scheduled is not None and schedule is not None and not original.token:
        previous_ms = success_before(schedule, scheduled.time_ms)
        scheduled = replace(scheduled, previous_success_ms=previous_ms)
    return with_scheduled(copy, scheduled, state.level)


async def _find_original(call: ApiCall) -> Job:
    job_id = parse_job_id(call.request)
    job = await find_job(call, job_id)
    if job is None:  # a deposed leader must not deny that it exists
        await call.services.confirm_current()
        job = await find_job(call, job_id)
    if job is None:
        raise not_found(call, no_such_job(call.request))
    if job.options.workflow is not None:
        raise Conflict(f"job {job_id} runs a workflow: trigger it, or retry that workflow")
    if job.state is JobState.ACTIVE and job.recurrence is None:
        raise Conflict(f"job {job_id} has not finished: wait for it, update it or cancel it")
    return job


def edited_payload(job: Job, payload: bytes, body: messages.RerunRequest) -> Any:
    """Return a payload of `job` with the edits of a request."""
    if body.payload is not msgspec.UNSET:
        if body.args is not None or body.remove:
            raise InvalidRequest.at("payload", "cannot be combined with `args` or `remove`")
        return with_payload(payload, _checked(body.payload, "payload"))
    changed = _checked(body.args, "args")
    if not isinstance(changed, dict | None):
        raise InvalidRequest.at("args", 'expected arguments by name, such as {"order": 1042}')
    new = with_arguments(msgspec.msgpack.decode(payload), changed or {}, body.remove)
    if called_task(new) and isinstance(new.get("args"), dict) and "$inputs" in new["args"]:
        raise Conflict(f"job {job.id} takes the results of other steps: retry its workflow")
    return new


def _checked(value: Any, field: str) -> Any:
    """Decode a value that is within a payload's limits."""
    decoded = decode_value(value, field)
    pack_value(decoded, field)
    return decoded
