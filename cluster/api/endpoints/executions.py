"""Endpoints that get and list executions.

A caller that waits for a job's result is served by `get_execution`, on any node: each applies the
log, so the wait needs no forwarding. An execution is in memory until retention removes it some
time after its end, and from then on only in the node's archive. Lookups try both, in that order.

An execution's id contains its nominal time, so an edit of the schedule *withdraws* the execution
and makes another. The 404 for the old id names the new one, which lets a client's handle follow it.
"""

# Compiled with mypyc.

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from timeball.client import messages
from timeball.client.errors import InvalidRequest, NotFound
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.spec import Endpoints, Reply, prefer
from timeball.cluster.api.encoding.handler_results import APPLIED, HandlerResult, preferred_wait_s
from timeball.cluster.api.errors.rejections import MAY_BE_GONE, no_such_execution
from timeball.cluster.api.views.executions import execution_view, rendered_size
from timeball.cluster.api.views.wait_reasons import why_it_waits
from timeball.cluster.archive.interface import ArchiveUnavailable
from timeball.cluster.history.lookups import (
    find_execution,
    find_job,
    history_status,
    not_found,
    required,
    with_archived,
)
from timeball.cluster.search.summaries import marked_payload, summarize
from timeball.cluster.services.named_limits import limit_waits
from timeball.cluster.services.wait_reasons import reason_of_execution
from timeball.cluster.state.model.records import Execution, Job
from timeball.cluster.state.model.run_facts import payload_of
from timeball.cluster.state.queries import ran_with
from timeball.cluster.state.schema.bounds import HISTORY_KEPT
from timeball.cluster.wire.ids import (
    EXECUTION_STATES,
    MAX_DIGITS,
    decode_execution_id,
    decode_job_id,
    encode_execution_id,
    encode_workflow_id,
    has_state,
)
from timeball.cluster.wire.query import (
    CURSOR,
    JOB,
    LIMIT,
    QUEUE,
    TAG,
    TASK,
    Parameter,
    count_fitting,
    encode_cursor,
)

endpoints: Final = Endpoints("executions")

_EXECUTIONS: Final = Parameter(
    "executions", str, f"Up to {messages.MAX_WAIT_REASONS} execution ids, separated by commas."
)


@endpoints.get(
    "/v1/executions",
    summary="List executions, those of the newest jobs first",
    description="""
    Without `job`, the list covers only the executions in memory. `state=paused` selects the paused
    executions that have no lease.

    Each has a `summary` of its arguments, in at most 120 characters. `origin` says what created an
    occurrence: its `timetable`, a `trigger` or a `backfill`. `due` is judged by the responding
    node's clock. The due time of a finished execution is that of its latest attempt.
    """,
    permission=permissions.READ,
    parameters=(
        QUEUE,
        JOB,
        Parameter("state", messages.ExecutionFilterState, "Filter by state."),
        TAG,
        TASK,
        Parameter("due_after", messages.Instant, "Only executions due at or after this time."),
        Parameter("due_before", messages.Instant, "Only executions due before this time."),
        LIMIT,
        CURSOR,
    ),
    replies={200: Reply(messages.ExecutionList, "One page of executions.")},
    problems=(NotFound,),
)
async def list_executions(call: ApiCall) -> messages.ExecutionList:
    services = call.services
    query = call.query
    limit = query.number(LIMIT)
    queue = query.queue()
    job_id = query.job()
    state = query.choice("state", EXECUTION_STATES)
    tag = query.tag()
    task = query.task()
    due = query.time_range("due")
    position = query.cursor("executions", 2)
    await call.wait_until_fresh()
    call.require_access(queue)
    job = None if job_id is None else await find_job(call, job_id)
    # A queue exists only while it holds jobs, but an archived job may still name it.
    if job is None or job.queue != queue:
        services.require_known_queue(queue)
    history: messages.HistoryStatus | None = None
    after = (position[0], position[1]) if position else None
    if job_id is None:
        page = services.state.list_executions(
            after=after,
            limit=limit,
            queue=queue,
            state=EXECUTION_STATES[state] if state else None,
            tag=tag,
            task=task,
            due=due,
            visible=call.visible,
        )
        found = page.items
        next_after = page.next_after
    elif job is None:
        raise not_found(call, NotFound.at("job", f"no job {str(job_id)!r}; {MAY_BE_GONE}"))
    else:
        listed, horizon_ms, history = await _executions_of(
            call, job, state, after=after, limit=limit
        )
        found = [
            execution
            for execution in listed
            if (after is None or (job_id, execution.nominal_ms) < after)
            and ran_with(execution, queue, task, tag)
            and (state is None or has_state(execution, state))
            and due.holds(execution.due_ms)
        ]
        if len(found) > limit:
            found = found[:limit]
            horizon_ms = found[-1].nominal_ms
        next_after = None if horizon_ms is None else (job_id, horizon_ms)
    # A page is bounded in bytes too. If that cuts it, the next one continues after the cut.
    whole = len(found)
    found = limit_page_by_size(found)
    if len(found) < whole:
        next_after = (found[-1].job.id, found[-1].nominal_ms)
    if state is not None:
        # `scheduled`, `retry`, `suspended` and `paused` are one state in the log, which the query
        # has found. The cursor is fixed already: a short or empty page may have a next one.
        found = [execution for execution in found if has_state(execution, state)]
    cursor = encode_cursor("executions", next_after) if next_after else None
    return render_page(call, found, cursor, history)


async def _executions_of(
    call: ApiCall, job: Job, state: str | None, after: tuple[int, int] | None, limit: int
) -> tuple[list[Execution], int | None, messages.HistoryStatus | None]:
    """Return a job's executions from memory and the archive, newest first.

    The second value is the *horizon*: the nominal time below which the list is incomplete, if any.
    If the archive is unavailable, the list has what is in memory, and the third value says so.
    """
    status = None
    # The archive has only ended executions, and adds nothing to a one-time job that is in memory.
    in_memory = job.recurrence is None and call.services.state.job(job.id) is not None
    if not in_memory and (state is None or state in messages.ENDED):
        before_ms = None
        if after is not None and after[0] == job.id:
            before_ms = after[1]
        try:
            found, horizon_ms = await with_archived(call, job, before_ms, limit)
        except ArchiveUnavailable as error:
            status = history_status(call, str(error))
        else:
            # Memory may have older ones. Listing them now would skip archived ones in between.
            listed = [one for one in found if horizon_ms is None or one.nominal_ms >= horizon_ms]
            return listed, horizon_ms, history_status(call, from_ms=job.created_ms)
    return list(reversed(call.services.state.executions_of(job))), None, status


def limit_page_by_size(found: list[Execution]) -> list[Execution]:
    """Return the leading executions whose payloads, results, errors and output fit in a page."""
    return found[: count_fitting([rendered_size(one) + len(payload_of(one)) for one in found])]


def render_page(
    call: ApiCall,
    found: Sequence[Execution],
    cursor: str | None,
    history: messages.HistoryStatus | None,
) -> messages.ExecutionList:
    """Render one page of executions."""
    services = call.services
    state = services.state
    now_ms = services.wall_clock_ms()
    # A job may be older than the declaration that makes one of its arguments sensitive.
    # `marked_payload` marks those too, so that the summary masks them.
    views = [
        replace(render_execution(call, one, now_ms), summary=summarize(marked_payload(state, one)))
        for one in found
    ]
    return messages.ExecutionList(
        executions=views,
        cursor=cursor,
        applied_index=services.applied_index,
        warnings=call.query.warnings(),
        history=history,
    )


@endpoints.get(
    "/v1/executions/{execution_id}",
    summary="Get an execution and its attempts",
    description="""
    With `Prefer: wait`, the response is delayed until the execution has ended or was removed, the
    node stops, or the time is up. So check `state` to see whether it has ended. The node responds
    at once, without the header `Preference-Applied`, if the preference is malformed or 4,096
    requests are waiting.

    If a change of the job's schedule has withdrawn the execution, the 404 has `replaced_by`: the id
    of the job's next execution, or of its last. So has the 404 for a one-time job's id.

    `attempts` has the latest 25 leases, which are kept when a dead letter is retried. A lease that
    suspended has the outcome `released` with `suspended: true`, and the next one resumes its
    attempt. `attempt` numbers the attempts, and `resumption` the resumptions. `number` counts both,
    as does the `attempt` of an event and of a worker's running execution. `started_at` is the time
    of the lease's `start` or first heartbeat, until a report gives an earlier `started_ms`.

    A suspended execution has the state `scheduled`, and lists select it with `state=suspended`. Its
    `waiting_for` has up to 20 waits, the earliest deadline first. `due_at` is that deadline, or the
    end of the year 9999.
    """,
    permission=permissions.READ_OR_SUBMIT,
    parameters=(
        prefer("`wait=SECONDS` (at most 60): respond when the execution ends, or after that long."),
    ),
    replies={200: Reply(messages.ExecutionView, "The execution.")},
)
async def get_execution(call: ApiCall) -> HandlerResult:
    services = call.services
    request = call.request
    await call.wait_until_fresh()
    execution_id = request.parameters["execution_id"]
    execution = await require_execution(call, execution_id)
    headers: dict[str, str] = {}
    wait_s = preferred_wait_s(request.headers.get("prefer", ""))
    if wait_s:
        # A crowded leader lets workers delay their reports, but not those of awaited tasks.
        services.awaited_tasks.note(execution.job)
    if wait_s and services.completion_waiters.has_capacity:
        request.long_poll = True  # a half-close or a revoked API key then ends the wait
        await services.completion_waiters.wait(execution, wait_s)
        # Meanwhile the record may have been removed, or replaced by loading a snapshot.
        execution = await require_execution(call, execution_id)
        headers[APPLIED] = f"wait={wait_s}"
    view = render_execution(call, execution, services.wall_clock_ms())
    return HandlerResult(view, headers=headers)


@endpoints.get(
    "/v1/executions/{execution_id}/wait-reason",
    summary="Get what holds up an execution, or a job that it waits for",
    description="""
    The leader responds. It follows only jobs that the caller may see. docs/reference/stuck-jobs.md
    lists the causes.
    """,
    permission=permissions.READ_OR_SUBMIT,
    prefers_leader=True,
    replies={200: Reply(messages.ExecutionWait, "The cause and its remedy.")},
)
async def get_wait_reason(call: ApiCall) -> messages.ExecutionWait:
    await call.wait_until_fresh()
    execution = await require_execution(call, call.request.parameters["execution_id"])
    return messages.ExecutionWait(reason_of_execution(call, execution))


@endpoints.get(
    "/v1/wait-reasons",
    summary="Get why each of some executions is not running",
    description="""
    The leader responds. Besides what holds up an execution, this names its ordinary wait, such as
    for its time or for a message. docs/reference/stuck-jobs.md lists both. An execution is left out
    if it runs, has ended or is unknown.
    """,
    permission=permissions.READ_OR_SUBMIT,
    prefers_leader=True,
    parameters=(_EXECUTIONS,),
    replies={200: Reply(messages.WaitReasons, "The reasons and their remedies.")},
)
async def list_wait_reasons(call: ApiCall) -> messages.WaitReasons:
    ids = call.query.get(_EXECUTIONS.name, "").split(",")
    if len(ids) > messages.MAX_WAIT_REASONS:
        raise InvalidRequest.at(_EXECUTIONS.name, f"more than {messages.MAX_WAIT_REASONS} ids")
    await call.wait_until_fresh()
    reasons: dict[str, messages.WaitReason] = {}
    for execution_id in ids:
        await call.services.time_slice.wait_for_time()
        execution = call.execution(execution_id)
        reason = None if execution is None else why_it_waits(call, execution)
        if reason is not None:
            reasons[execution_id] = reason
    return messages.WaitReasons(reasons)


async def require_execution(call: ApiCall, text: str) -> Execution:
    """Return the execution with this id, from memory or the archive. Raises NotFound."""
    is_job_id = len(text) <= MAX_DIGITS and text.isascii() and text.isdigit()
    if is_job_id:
        raise await _point_to_execution(call, text)
    try:
        job_id, nominal_ms = decode_execution_id(text)
    except ValueError:
        raise no_such_execution(text) from None
    # This is also the access check: it finds nothing that is hidden from the caller's API key.
    execution = await find_execution(call, job_id, nominal_ms)
    if execution is not None:
        return execution
    successor = await _find_successor(call, job_id, nominal_ms)
    if successor is None:
        # If this node's archive is incomplete, `not_found` returns `Unavailable`. That sends the
        # client to a peer, which may have the record, whereas a 404 would be final.
        raise not_found(call, no_such_execution(text))
    new_id = encode_execution_id(str(job_id), successor.nominal_ms)
    detail = f"execution {text} was withdrawn when its job was changed: use {new_id}"
    error = NotFound.at("execution_id", detail)
    error.replaced_by = new_id
    raise error


async def _point_to_execution(call: ApiCall, text: str) -> NotFound:
    """Return the error for a job's id. It names a one-time job's execution, for clients to read."""
    job = await find_job(call, decode_job_id(text))
    if job is not None and job.recurrence is None:
        executions, _ = await required(with_archived(call, job, None, 1))
        if executions:
            execution_id = encode_execution_id(str(job.id), executions[0].nominal_ms)
            error = NotFound.at("execution_id", f"{text} is the id of a job: use {execution_id}")
            error.replaced_by = execution_id
            return error
    return no_such_execution(text)


async def _find_successor(call: ApiCall, job_id: int, nominal_ms: int) -> Execution | None:
    """Return what runs in place of a missing execution, if an edit of its job has withdrawn it."""
    job = await find_job(call, job_id)
    # Version 1 was never edited. And the caller of a run that retention has removed must not be
    # given another run's result.
    if job is None or job.version == 1 or _may_have_run(job, nominal_ms):
        return None
    if job.recurrence is not None and job.recurrence.live:
        return job.recurrence.live[min(job.recurrence.live)]
    if job.timetable_ended:
        executions, _ = await required(with_archived(call, job, None, 1))
        return executions[0] if executions else None
    return None


def _may_have_run(job: Job, nominal_ms: int) -> bool:
    """Whether a recurring job may have had an execution at this time that retention removed."""
    history = [] if job.recurrence is None else job.recurrence.history
    if len(history) >= HISTORY_KEPT and nominal_ms < history[0].first_ms:
        return True  # the history is bounded, and no longer reaches back to that time
    return any(one.first_ms <= nominal_ms <= one.last_ms for one in history)


def render_execution(call: ApiCall, execution: Execution, now_ms: int) -> messages.ExecutionView:
    """Render an execution from memory or from the archive, with its workflow step."""
    job_id = execution.job.id
    step = call.services.state.workflows.steps_by_job.get(job_id)
    view = execution_view(
        call, execution, form=call.request.response_format, now_ms=now_ms, step=step
    )
    if waits := limit_waits(call, execution):
        view = replace(view, waiting_for_limits=waits)
    # The state does not know the step of an archived execution. The lookup has noted it in `call`.
    if call.archived_steps is not None and job_id in call.archived_steps:
        workflow_id, name = call.archived_steps[job_id]
        return replace(view, workflow_id=encode_workflow_id(workflow_id), step=name)
    return view
