"""Endpoints that list, replay and purge dead letters, by id or by filter."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

from timeball.client import messages
from timeball.client.messages.warnings import warnings_for
from timeball.cluster.api.archive.dead_moves import Action, move_by_id, move_matching
from timeball.cluster.api.archive.dead_pages import dead_page, parse_dead_cursor, some_left_memory
from timeball.cluster.api.archive.filters import DEAD_FILTERS, parse_dead_filter, parse_death_range
from timeball.cluster.api.archive.lookups import history_status
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.durable.errors import require_level
from timeball.cluster.api.encoding.codec import check_queue_name
from timeball.cluster.api.encoding.ids import decode_execution_id
from timeball.cluster.api.endpoints.executions import limit_page_by_size, render_page
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.job_errors import MAX_ID_SHOWN
from timeball.cluster.api.pagination import (
    PagePosition,
    parse_limit,
)
from timeball.cluster.api.parameters import CURSOR, LIMIT, PREFER_DEFERRING
from timeball.cluster.api.query import (
    parse_job_field,
)
from timeball.cluster.api.spec import CONFLICT, LIMIT_REACHED, NOT_FOUND, Endpoints, Reply
from timeball.cluster.state.queries import DeadFilter
from timeball.cluster.state.schema.operations import PurgeDead, Replay
from timeball.cluster.state.schema.results import ItemResult

endpoints = Endpoints("dead letters")

T = TypeVar("T")
_MOVED = Reply(messages.DeadMoved, "How many dead letters matched, and how many were affected.")


@endpoints.declare(
    "GET",
    "/v1/dead",
    id="listDead",
    summary="List dead letters, most recent first",
    permission=permissions.READ,
    parameters=(*DEAD_FILTERS, LIMIT, CURSOR),
    replies={200: Reply(messages.ExecutionList, "One page of dead executions.")},
    problems=(NOT_FOUND,),
)
async def list_dead(call: Call) -> HandlerResult:
    limit = parse_limit(call.query)
    wanted = parse_dead_filter(call)
    after = parse_dead_cursor(call.query.get("cursor"))
    call.require_access(wanted.queue)
    await call.wait_until_fresh()
    page = await dead_page(call, wanted, after, limit, limit)
    is_empty = after is None and page.next_after is None and not page.letters
    # An archive that lacks some history cannot tell that the queue has no dead letters.
    if page.history is None or (is_empty and page.history.state in ("complete", "off")):
        call.services.require_known_queue(wanted.queue)
    found = limit_page_by_size([letter.execution for letter in page.letters])
    return render_page(call, found, page.first(len(found)).cursor, page.history)


@endpoints.declare(
    "POST",
    "/v1/dead/replay",
    id="replayDead",
    summary="Replay dead letters by id, with a fresh set of attempts",
    permission=permissions.ADMIN,
    idempotent=True,
    body=messages.Replay,
    replies={200: Reply(messages.ReplayAnswers, "One result per execution, in order.")},
    problems=(CONFLICT, LIMIT_REACHED),
)
async def replay_dead(call: Call) -> HandlerResult:
    body: messages.Replay = call.body()
    if checkpoint := body.from_checkpoint or "":
        require_level(call.services)
    results = await _act_on_ids(call, Replay, body.execution_ids, _render_replayed, checkpoint)
    return HandlerResult(messages.ReplayAnswers(results, list(call.warnings)))


@endpoints.declare(
    "POST",
    "/v1/dead/purge",
    id="purgeDead",
    summary="Delete dead letters by id",
    permission=permissions.ADMIN,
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
    idempotent=True,
    parameters=(PREFER_DEFERRING,),
    body=messages.DeadSelection,
    replies={200: _MOVED},
    problems=(LIMIT_REACHED, NOT_FOUND),
)
async def replay_matching(call: Call) -> HandlerResult:
    return await _act_on_matching(call, Replay)


@endpoints.declare(
    "POST",
    "/v1/dead/purge-matching",
    id="purgeMatchingDead",
    summary="Delete the dead letters that match a filter, one page per request",
    permission=permissions.ADMIN,
    idempotent=True,
    body=messages.DeadSelection,
    replies={200: _MOVED},
    problems=(NOT_FOUND,),
)
async def purge_matching(call: Call) -> HandlerResult:
    return await _act_on_matching(call, PurgeDead)


async def _act_on_ids(
    call: Call,
    action: Action,
    ids: Sequence[str],
    render: Callable[[str, ItemResult], T],
    from_checkpoint: str = "",
) -> list[T]:
    verdicts = [ItemResult.UNKNOWN] * len(ids)
    named: list[tuple[int, tuple[int, int]]] = []
    for place, text in enumerate(ids):
        try:
            named.append((place, decode_execution_id(text)))
        except ValueError:
            continue  # a malformed id stays unknown
    if named:
        results = await move_by_id(
            call, action, [identity for _, identity in named], from_checkpoint
        )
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
    verdicts, cursor, deferred = await move_matching(call, action, wanted, position, body.limit)
    return HandlerResult(
        messages.DeadMoved(
            matched=len(verdicts),
            moved=verdicts.count(ItemResult.ACCEPTED),
            cursor=cursor,
            applied_index=services.applied_index,
            warnings=[*warnings_for(body), *call.warnings],
            history=history_status(call) if some_left_memory(services.state) else None,
            deferred=deferred,
        )
    )


def _parse_selection(
    call: Call, body: messages.DeadSelection
) -> tuple[DeadFilter, PagePosition | None]:
    if body.queue is not None:
        check_queue_name(body.queue)
    wanted = DeadFilter(
        queue=body.queue,
        task=body.task,
        job=parse_job_field(body.job_id, "job_id"),
        error_type=body.error_type,
        reason=body.reason,
        visible=call.visible,
        **parse_death_range(body.died_after, body.died_before),
    )
    return wanted, parse_dead_cursor(body.cursor)


def _render_replayed(execution_id: str, verdict: ItemResult) -> messages.Replayed:
    match verdict:
        case ItemResult.ACCEPTED:
            return messages.Replayed(execution_id, "replayed")
        case ItemResult.UNKNOWN:
            return messages.Replayed(execution_id, "unknown")
        case ItemResult.EXPIRED:
            return messages.Replayed(execution_id, "expired")
        case ItemResult.IN_WORKFLOW:
            reason = "it is a run or a step of a workflow: retry the workflow"
            return messages.Replayed(execution_id, "not_dead", reason)
        case ItemResult.UNKNOWN_CHECKPOINT:
            detail = (
                "it has no checkpoint of that name, or a call from there on has a child in a queue"
                " that this API key may not use"
            )
            return messages.Replayed(execution_id, "not_dead", detail)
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
