"""The endpoint that searches executions."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, get_args

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.api.archive import memory
from timeball.cluster.api.archive.filters import ERROR_TYPE, TASK, parse_text, text_filter
from timeball.cluster.api.archive.lookups import (
    executions_in,
    history_status,
    may_see,
    render_execution,
    required,
    scope_of,
)
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.encoding.ids import decode_workflow_id
from timeball.cluster.api.encoding.payloads import render_value
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.pagination import (
    PagePosition,
    count_fitting,
    encode_cursor,
    parse_cursor,
    parse_limit,
)
from timeball.cluster.api.parameters import CURSOR, JOB, LIMIT, QUEUE, TAG, Identifier
from timeball.cluster.api.query import (
    parse_choice,
    parse_job_filter,
    parse_queue_filter,
    parse_tag_filter,
    parse_time_range,
    query_warnings,
)
from timeball.cluster.api.spec import Endpoints, Parameter, Reply
from timeball.cluster.api.views.executions import EXECUTION_STATES, rendered_size
from timeball.cluster.archive.interface import ArchiveUnavailable, Page
from timeball.cluster.archive.queries import Filter
from timeball.cluster.archive.rows import workflow_label
from timeball.cluster.state.model.records import Execution, payload_of

endpoints = Endpoints("history")

_ARCHIVED, _RECENT, _UNFINISHED = "archived", "recent", "unfinished"
"""The names of the three lists in cursors."""
_FINISHED: Final = messages.ENDED | {"finished"}
_WORKER: Final = text_filter("worker", 1, 128, "Only executions that this worker attempted.")
_KEY: Final = text_filter("idempotency_key", 1, 255, "Filter by the job's idempotency key.")


@endpoints.declare(
    "GET",
    "/v1/history/executions",
    id="searchExecutions",
    summary="Search executions, most recently finished first",
    permission=permissions.READ,
    parameters=(
        QUEUE,
        TASK,
        JOB,
        Parameter("state", messages.SearchState, "Filter by state.", default="finished"),
        Parameter("workflow", Identifier, "Only the steps of the workflow with this id."),
        TAG,
        _WORKER,
        ERROR_TYPE,
        _KEY,
        Parameter("finished_after", messages.Instant, "Only those ended at or after this time."),
        Parameter("finished_before", messages.Instant, "Only those ended before this time."),
        LIMIT,
        CURSOR,
    ),
    replies={200: Reply(messages.SearchPage, "One page of executions.")},
)
async def search_executions(call: Call) -> HandlerResult:
    query = call.query
    limit = parse_limit(query)
    state = parse_choice(query, "state", get_args(messages.SearchState)) or "finished"
    wanted = _parse_filter(call, state)
    call.require_access(wanted.queue)
    await call.wait_until_fresh()
    if state in _FINISHED:
        return await _search_finished(call, wanted, limit)
    for name in ("finished_after", "finished_before"):
        if name in query:
            raise InvalidRequest.at(name, f"executions in the state {state!r} have not finished")
    after = parse_cursor(query, _UNFINISHED, 2)
    found, next_after = await memory.search_unfinished(call, wanted, state, after, limit)
    positions = [memory.by_job(one) for one in found]
    complete = messages.HistoryStatus(state="complete")
    return await _respond(call, found, _UNFINISHED, positions, next_after, complete)


def _parse_filter(call: Call, state: str) -> Filter:
    query = call.query
    finished = parse_time_range(query, "finished")
    return Filter(
        queue=parse_queue_filter(query),
        task=parse_text(query, TASK),
        job=parse_job_filter(query),
        states=(EXECUTION_STATES[state],) if state in messages.ENDED else None,
        tag=parse_tag_filter(query),
        worker=parse_text(query, _WORKER),
        error_type=parse_text(query, ERROR_TYPE),
        idempotency_key=parse_text(query, _KEY),
        label=_parse_workflow(query),
        from_ms=finished.from_ms,
        before_ms=finished.before_ms,
        scope=scope_of(call),
    )


def _parse_workflow(query: dict[str, str]) -> str | None:
    text = query.get("workflow")
    if text is not None and decode_workflow_id(text) < 0:
        raise InvalidRequest.at("workflow", f"expected an id such as wf-4096, got {text[:50]!r}")
    return None if text is None else workflow_label(decode_workflow_id(text))


async def _search_finished(call: Call, wanted: Filter, limit: int) -> HandlerResult:
    """Search the archive, or memory if that fails. A list continues where it has begun."""
    archive, after, problem = call.services.archive, None, ""
    with suppress(InvalidRequest):
        after = parse_cursor(call.query, _RECENT, 3)
    if after is None:
        position = parse_cursor(call.query, _ARCHIVED, 1)
        if position is not None:
            page = await required(archive.search(wanted, position[0], limit))
            return await _respond_archived(call, wanted, page)
        try:
            return await _respond_archived(call, wanted, await archive.search(wanted, None, limit))
        except ArchiveUnavailable as error:
            problem = str(error)
    found, next_after = await memory.search_finished(call, wanted, after, limit)
    status = history_status(call, problem or "this search began on a node without its archive")
    positions = [memory.by_finish(one) for one in found]
    return await _respond(call, found, _RECENT, positions, next_after, status)


async def _respond_archived(call: Call, wanted: Filter, page: Page) -> HandlerResult:
    items = [one for one in page.items if may_see(call, one.execution.job)]
    found, positions = executions_in(call, items), [(one.position,) for one in items]
    next_after = None if page.next_after is None else (page.next_after,)
    status = history_status(call, from_ms=wanted.from_ms)
    return await _respond(call, found, _ARCHIVED, positions, next_after, status)


async def _respond(
    call: Call,
    found: Sequence[Execution],
    kind: str,
    positions: Sequence[PagePosition],
    next_after: PagePosition | None,
    status: messages.HistoryStatus,
) -> HandlerResult:
    services = call.services
    count = count_fitting(rendered_size(one) + len(payload_of(one)) for one in found)
    if count < len(found):
        next_after = positions[count - 1]
    now_ms = services.wall_clock_ms()
    views: list[messages.FoundExecution] = []
    async for chunk in memory.in_chunks(call, found[:count]):
        views += [_found_view(call, one, now_ms) for one in chunk]
    return HandlerResult(
        messages.SearchPage(
            executions=views,
            cursor=None if next_after is None else encode_cursor(kind, next_after),
            history=status,
            applied_index=services.applied_index,
            warnings=query_warnings(call.query),
        )
    )


def _found_view(call: Call, execution: Execution, now_ms: int) -> messages.FoundExecution:
    job = execution.job
    return messages.FoundExecution(
        **msgspec.structs.asdict(render_execution(call, execution, now_ms)),
        payload=render_value(payload_of(execution), call.request.response_format),
        tags=job.options.tags,
        idempotency_key=job.idempotency_key or None,
        job_name=(job.recurrence and job.recurrence.name) or None,
    )
