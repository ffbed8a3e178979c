"""The endpoint that searches executions."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple, get_args

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.api.archive import memory, search_text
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
from timeball.cluster.api.call import Call, ScopedCall
from timeball.cluster.api.encoding.ids import decode_workflow_id, id_hint
from timeball.cluster.api.encoding.payloads import render_value
from timeball.cluster.api.encoding.timestamps import render_optional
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
from timeball.cluster.archive.interface import ArchiveUnavailable, Scan
from timeball.cluster.archive.queries import Filter
from timeball.cluster.archive.rows import workflow_label
from timeball.cluster.search.arguments import masked_payload, summarize
from timeball.cluster.search.terms import Query
from timeball.cluster.state.model.records import Execution, payload_of

endpoints = Endpoints("history")

_ARCHIVED, _RECENT, _UNFINISHED = "archived", "recent", "unfinished"
"""The names of the three lists in cursors."""
_START: Final = (2**62,)
"""In the archived list, the position before the first."""
_COMPLETE: Final = messages.HistoryStatus(state="complete")
_FINISHED: Final = messages.ENDED | {"finished"}
_WORKER: Final = text_filter("worker", 1, 128, "Only executions that this worker attempted.")
_KEY: Final = text_filter("idempotency_key", 1, 255, "Filter by the job's idempotency key.")


class _Part(NamedTuple):
    """Consecutive results from one of the three lists."""

    kind: str
    found: Sequence[Execution]
    positions: Sequence[PagePosition]
    next_after: PagePosition | None
    status: messages.HistoryStatus = _COMPLETE
    reached_ms: int = 0
    indexing: bool = False


@endpoints.declare(
    "GET",
    "/v1/history/executions",
    id="searchExecutions",
    summary="Search executions in any state, by content or by filters",
    permission=permissions.READ,
    parameters=(
        *search_text.PARAMETERS,
        QUEUE,
        TASK,
        JOB,
        Parameter(
            "state",
            messages.SearchState,
            "Filter by state. Default: `any` in a search by content, otherwise `finished`.",
        ),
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
    query, content = search_text.parse_search(call.query)
    limit = parse_limit(query)
    state = parse_choice(query, "state", get_args(messages.SearchState)) or "finished"
    wanted = parse_filter(call, query, state, content)
    call.require_access(wanted.queue)
    await call.wait_until_fresh()
    bounds = [name for name in ("finished_after", "finished_before") if name in query]
    if state in _FINISHED or (state == "any" and (bounds or _is_past_unfinished(query))):
        return await _respond(call, [await _search_finished(call, wanted, limit, query)])
    if bounds:
        raise InvalidRequest.at(bounds[0], f"executions in the state {state!r} have not finished")
    after = parse_cursor(query, _UNFINISHED, 2)
    among = "unfinished" if state == "any" else state
    found, next_after = await memory.search_unfinished(call, wanted, among, after, limit)
    parts = [_Part(_UNFINISHED, found, [memory.by_job(one) for one in found], next_after)]
    if state == "any" and next_after is None:
        # In this order, an execution that finishes meanwhile is in both lists, not in neither.
        room = limit - len(found)
        parts.append(
            await _search_finished(call, wanted, room, {})
            if room
            else _Part(_ARCHIVED, [], [], _START)
        )
    return await _respond(call, parts)


def _is_past_unfinished(query: dict[str, str]) -> bool:
    try:
        parse_cursor(query, _UNFINISHED, 2)
    except InvalidRequest:
        return True
    return False


def parse_filter(call: ScopedCall, query: dict[str, str], state: str, content: Query) -> Filter:
    """Parse the parameters of a search. Raises InvalidRequest."""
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
        content=content,
        from_ms=finished.from_ms,
        before_ms=finished.before_ms,
        scope=scope_of(call),
    )


def _parse_workflow(query: dict[str, str]) -> str | None:
    text = query.get("workflow")
    if text is not None and decode_workflow_id(text) < 0:
        detail = id_hint(text, f"expected an id such as wf-4096, got {text[:50]!r}")
        raise InvalidRequest.at("workflow", detail)
    return None if text is None else workflow_label(decode_workflow_id(text))


async def _search_finished(call: Call, wanted: Filter, limit: int, query: dict[str, str]) -> _Part:
    """Search the archive, or memory if that fails. A list continues where it has begun."""
    archive, after, problem = call.services.archive, None, ""
    with suppress(InvalidRequest):
        after = parse_cursor(query, _RECENT, 3)
    if after is None:
        position = parse_cursor(query, _ARCHIVED, 1)
        if position is not None and position != _START:
            scan = await required(archive.scan(wanted, position[0], limit))
            return _archived_part(call, wanted, scan)
        try:
            return _archived_part(call, wanted, await archive.scan(wanted, None, limit))
        except ArchiveUnavailable as error:
            problem = str(error)
    found, next_after = await memory.search_finished(call, wanted, after, limit)
    status = history_status(call, problem or "this search began on a node without its archive")
    positions = [memory.by_finish(one) for one in found]
    return _Part(_RECENT, found, positions, next_after, status, next_after[0] if next_after else 0)


def _archived_part(call: Call, wanted: Filter, scan: Scan) -> _Part:
    page = scan.page
    items = [one for one in page.items if may_see(call, one.execution.job)]
    found, positions = executions_in(call, items), [(one.position,) for one in items]
    next_after = None if page.next_after is None else (page.next_after,)
    status = history_status(call, from_ms=wanted.from_ms)
    return _Part(_ARCHIVED, found, positions, next_after, status, scan.reached_ms, scan.indexing)


async def _respond(call: Call, parts: list[_Part]) -> HandlerResult:
    services, end = call.services, parts[-1]
    rows = [(part, *one) for part in parts for one in zip(part.found, part.positions, strict=True)]
    count = count_fitting(rendered_size(one) + len(payload_of(one)) for _, one, _ in rows)
    if count < len(rows):
        part, last, position = rows[count - 1]
        end = part._replace(next_after=position, reached_ms=last.finished_ms)
    # One that has finished during the search is listed once, in its later state.
    found = {memory.by_job(one): one for _, one, _ in rows[:count]}
    now_ms = services.wall_clock_ms()
    views: list[messages.FoundExecution] = []
    async for chunk in memory.in_chunks(call, found.values()):
        views += [_found_view(call, one, now_ms) for one in chunk]
    return HandlerResult(
        messages.SearchPage(
            executions=views,
            cursor=None if end.next_after is None else encode_cursor(end.kind, end.next_after),
            history=parts[-1].status,
            applied_index=services.applied_index,
            warnings=query_warnings(call.query),
            progress=_progress(call, end),
            suggestion=None if views else search_text.suggest(call.query.get("q", "")),
        )
    )


def _progress(call: Call, end: _Part) -> messages.SearchProgress | None:
    if end.next_after is None:
        return None
    if end.kind == _UNFINISHED:
        older = call.services.state.list_jobs(after=end.next_after[0] + 1, limit=1).items
        reached = render_optional(older[0].created_ms if older else 0)
        detail = f"searched the unfinished jobs created since {reached or 'the start'}"
        return messages.SearchProgress(among="unfinished", reached_at=reached, detail=detail)
    reached = render_optional(end.reached_ms)
    detail = f"searched the executions that finished since {reached}"
    if reached is None:
        detail = "searched the unfinished executions, but no finished ones yet"
    if end.indexing:
        detail += "; the archive is still being indexed, so the search is slower than usual"
    return messages.SearchProgress(among="finished", reached_at=reached, detail=detail)


def _found_view(call: Call, execution: Execution, now_ms: int) -> messages.FoundExecution:
    job, payload = execution.job, payload_of(execution)
    fields = msgspec.structs.asdict(render_execution(call, execution, now_ms))
    fields["summary"] = summarize(payload)
    return messages.FoundExecution(
        **fields,
        payload=render_value(masked_payload(payload), call.request.response_format),
        tags=job.options.tags,
        idempotency_key=job.idempotency_key or None,
        job_name=(job.recurrence and job.recurrence.name) or None,
    )
