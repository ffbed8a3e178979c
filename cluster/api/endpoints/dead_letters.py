"""Endpoints that list, replay and purge dead letters, by id or by filter."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Annotated, Any, Final, TypeVar, get_args

from msgspec import Meta

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages.warnings import warnings_for
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.encoding.codec import check_queue_name
from timeball.cluster.api.encoding.ids import decode_execution_id
from timeball.cluster.api.encoding.timestamps import parse_timestamp
from timeball.cluster.api.endpoints.executions import limit_page_by_size, render_page
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.idempotency import Write
from timeball.cluster.api.job_errors import MAX_ID_SHOWN
from timeball.cluster.api.pagination import (
    PagePosition,
    decode_cursor,
    encode_cursor,
    parse_cursor,
    parse_limit,
)
from timeball.cluster.api.parameters import CURSOR, JOB, LIMIT, QUEUE
from timeball.cluster.api.query import (
    parse_choice,
    parse_job_field,
    parse_job_filter,
    parse_queue_filter,
    parse_timestamp_parameter,
)
from timeball.cluster.api.spec import NOT_FOUND, Endpoints, Parameter, Reply
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.queries import DeadFilter
from timeball.cluster.state.schema.operations import PurgeDead, Replay
from timeball.cluster.state.schema.results import ItemResult

endpoints = Endpoints("dead letters")

T = TypeVar("T")
Action = type[Replay] | type[PurgeDead]
_LIST: Final = "dead"
"""The name of this list in cursors."""
_REASONS: tuple[messages.DeadReason, ...] = get_args(messages.DeadReason)
_MOVED = Reply(messages.DeadMoved, "How many dead letters matched, and how many were affected.")


@endpoints.declare(
    "GET",
    "/v1/dead",
    id="listDead",
    summary="List dead letters, most recent first",
    permission=permissions.READ,
    kind="read",
    parameters=(
        QUEUE,
        JOB,
        Parameter(
            "error_type",
            Annotated[str, Meta(max_length=messages.MAX_ERROR_TYPE)],
            "Filter by the exact error type of the last attempt. Empty matches those without one.",
        ),
        Parameter("reason", messages.DeadReason, "Filter by the reason why the execution died."),
        Parameter(
            "died_after", messages.Instant, "Only executions that died at or after this time."
        ),
        Parameter("died_before", messages.Instant, "Only executions that died before this time."),
        LIMIT,
        CURSOR,
    ),
    replies={200: Reply(messages.ExecutionList, "One page of dead executions.")},
    problems=(NOT_FOUND,),
)
async def list_dead(call: Call) -> HandlerResult:
    services, query = call.services, call.query
    limit = parse_limit(query)
    wanted = DeadFilter(
        queue=parse_queue_filter(query),
        job=parse_job_filter(query),
        error_type=_parse_error_type(query),
        reason=parse_choice(query, "reason", _REASONS),
        visible=call.visible,
        **_parse_range(
            parse_timestamp_parameter(query, "died_after"),
            parse_timestamp_parameter(query, "died_before"),
        ),
    )
    position = parse_cursor(query, _LIST, 2)
    call.require_access(wanted.queue)
    await call.wait_until_fresh()
    services.require_known_queue(wanted.queue)
    page = services.state.list_dead(after=_pair(position), limit=limit, wanted=wanted)
    found, next_after = limit_page_by_size(page.items), page.next_after
    if len(found) < len(page.items):
        next_after = (found[-1].finished_ms, found[-1].token)
    cursor = None if next_after is None else encode_cursor(_LIST, next_after)
    return render_page(call, found, cursor)


@endpoints.declare(
    "POST",
    "/v1/dead/replay",
    id="replayDead",
    summary="Replay dead letters by id, with a fresh set of attempts",
    permission=permissions.ADMIN,
    kind="write",
    idempotent=True,
    body=messages.Replay,
    replies={200: Reply(messages.ReplayAnswers, "One result per execution, in order.")},
)
async def replay_dead(call: Call) -> HandlerResult:
    body: messages.Replay = call.body()
    results = await _act_on_ids(call, Replay, body.execution_ids, _render_replayed)
    return HandlerResult(messages.ReplayAnswers(results=results))


@endpoints.declare(
    "POST",
    "/v1/dead/purge",
    id="purgeDead",
    summary="Delete dead letters by id",
    permission=permissions.ADMIN,
    kind="write",
    idempotent=True,
    body=messages.Purge,
    replies={200: Reply(messages.PurgeAnswers, "One result per execution, in order.")},
)
async def purge_dead(call: Call) -> HandlerResult:
    body: messages.Purge = call.body()
    results = await _act_on_ids(call, PurgeDead, body.execution_ids, _render_purged)
    return HandlerResult(messages.PurgeAnswers(results=results))


@endpoints.declare(
    "POST",
    "/v1/dead/replay-matching",
    id="replayMatchingDead",
    summary="Replay the dead letters that match a filter, one page per request",
    permission=permissions.ADMIN,
    kind="write",
    idempotent=True,
    body=messages.DeadSelection,
    replies={200: _MOVED},
    problems=(NOT_FOUND,),
)
async def replay_matching(call: Call) -> HandlerResult:
    return await _act_on_matching(call, Replay)


@endpoints.declare(
    "POST",
    "/v1/dead/purge-matching",
    id="purgeMatchingDead",
    summary="Delete the dead letters that match a filter, one page per request",
    permission=permissions.ADMIN,
    kind="write",
    idempotent=True,
    body=messages.DeadSelection,
    replies={200: _MOVED},
    problems=(NOT_FOUND,),
)
async def purge_matching(call: Call) -> HandlerResult:
    return await _act_on_matching(call, PurgeDead)


async def _act_on_ids(
    call: Call, action: Action, ids: Sequence[str], render: Callable[[str, ItemResult], T]
) -> list[T]:
    verdicts = [ItemResult.UNKNOWN] * len(ids)
    named: list[tuple[int, tuple[int, int]]] = []
    for place, text in enumerate(ids):
        try:
            named.append((place, decode_execution_id(text)))
        except ValueError:
            continue  # a malformed id stays unknown
    if named:
        operation = action([(call.accessible_id(job), at_ms, 0) for _, (job, at_ms) in named])
        results = await Write(call, list[ItemResult]).propose(operation)
        for (place, _), verdict in zip(named, results, strict=True):
            verdicts[place] = verdict
    return [
        render(text[:MAX_ID_SHOWN], verdict) for text, verdict in zip(ids, verdicts, strict=True)
    ]


async def _act_on_matching(call: Call, action: Action) -> HandlerResult:
    """Select a page from the leader's state, and propose the action for each execution in it."""
    services = call.services
    body: messages.DeadSelection = call.body()
    wanted, position = _parse_selection(call, body)
    call.require_access(wanted.queue)
    write = Write(call, list[ItemResult])

    async def act_on_page() -> list[ItemResult]:
        await services.confirm_current()
        services.require_known_queue(wanted.queue)
        page = services.state.list_dead(after=_pair(position), limit=body.limit, wanted=wanted)
        if page.next_after is not None:
            write.context = encode_cursor(_LIST, page.next_after)
        # An empty page needs a receipt too: a delayed attempt must not move anything later.
        if not page.items and not write.gets_receipt:
            return []
        return await write.propose(action([_death(execution) for execution in page.items]))

    verdicts = await write.run(act_on_page)
    return HandlerResult(
        messages.DeadMoved(
            matched=len(verdicts),
            moved=verdicts.count(ItemResult.ACCEPTED),
            cursor=write.context or None,
            applied_index=services.applied_index,
            warnings=warnings_for(body),
        )
    )


def _parse_selection(
    call: Call, body: messages.DeadSelection
) -> tuple[DeadFilter, PagePosition | None]:
    if body.queue is not None:
        check_queue_name(body.queue)
    wanted = DeadFilter(
        queue=body.queue,
        job=parse_job_field(body.job_id, "job_id"),
        error_type=body.error_type,
        reason=body.reason,
        visible=call.visible,
        **_parse_range(body.died_after, body.died_before),
    )
    return wanted, decode_cursor(body.cursor, _LIST, 2)


def _parse_range(after: str | int | None, before: str | int | None) -> dict[str, Any]:
    bounds = {}
    if after is not None:
        bounds["died_after_ms"] = parse_timestamp(after, "died_after")
    if before is not None:
        bounds["died_before_ms"] = parse_timestamp(before, "died_before")
    return bounds


def _parse_error_type(query: dict[str, str]) -> str | None:
    text = query.get("error_type")
    if text is not None and len(text) > messages.MAX_ERROR_TYPE:
        raise InvalidRequest.at("error_type", f"longer than {messages.MAX_ERROR_TYPE} characters")
    return text


def _pair(position: PagePosition | None) -> tuple[int, int] | None:
    return None if position is None else (position[0], position[1])


def _death(execution: Execution) -> tuple[int, int, int]:
    """Identify this death by its token, so that a later one of the same execution is left alone."""
    return execution.job.id, execution.nominal_ms, execution.token


def _render_replayed(execution_id: str, verdict: ItemResult) -> messages.Replayed:
    match verdict:
        case ItemResult.ACCEPTED:
            return messages.Replayed(execution_id, "replayed")
        case ItemResult.UNKNOWN:
            return messages.Replayed(execution_id, "unknown")
        case ItemResult.EXPIRED:
            return messages.Replayed(execution_id, "expired")
        case ItemResult.KEY_TAKEN:
            return messages.Replayed(execution_id, "key_taken")
        case _:  # not dead, or its job has been cancelled
            return messages.Replayed(execution_id, "not_dead")


def _render_purged(execution_id: str, verdict: ItemResult) -> messages.Purged:
    match verdict:
        case ItemResult.ACCEPTED:
            return messages.Purged(execution_id, "purged")
        case ItemResult.UNKNOWN:
            return messages.Purged(execution_id, "unknown")
        case _:
            return messages.Purged(execution_id, "not_dead")
