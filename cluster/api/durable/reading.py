"""Endpoints that list an execution's checkpoints and unread messages, also from the archive."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from heapq import merge
from itertools import groupby
from operator import attrgetter
from typing import Literal, TypeVar

from timeball.client import messages
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.call import Call
from timeball.cluster.api.endpoints.executions import require_execution
from timeball.cluster.api.handler import HandlerResult
from timeball.cluster.api.pagination import count_fitting, encode_cursor, parse_cursor, parse_limit
from timeball.cluster.api.parameters import CURSOR, LIMIT
from timeball.cluster.api.query import parse_choice
from timeball.cluster.api.spec import NOT_FOUND, Endpoints, Parameter, Reply
from timeball.cluster.api.views.durable import checkpoint_view, message_view
from timeball.cluster.state.model.durable import Table, checkpoint_bytes, message_bytes

endpoints = Endpoints("durable tasks")

T = TypeVar("T")

_ORDER = Parameter("order", Literal["oldest", "newest"], "Which come first.", default="oldest")
_CONTAINS = Parameter("contains", str, "Only those whose name contains this text, in any case.")


@endpoints.declare(
    "GET",
    "/v1/executions/{execution_id}/checkpoints",
    id="listCheckpoints",
    summary="List an execution's checkpoints",
    permission=permissions.READ_OR_SUBMIT,
    parameters=(_ORDER, _CONTAINS, LIMIT, CURSOR),
    replies={200: Reply(messages.CheckpointList, "One page of checkpoints.")},
    problems=(NOT_FOUND,),
)
async def list_checkpoints(call: Call) -> HandlerResult:
    form = call.request.response_format
    order = parse_choice(call.query, "order", ("oldest", "newest")) or "oldest"
    table = await _table(call)
    matches = list(table.checkpoints.values())
    if text := call.query.get("contains", "").casefold():
        matches = [one for one in matches if text in one.name.casefold()]
    found, cursor = _page(
        call, f"checkpoints {order}", matches, checkpoint_bytes, order == "newest"
    )
    return HandlerResult(
        messages.CheckpointList(
            checkpoints=[checkpoint_view(call, table, one, form) for one in found],
            total=len(table.checkpoints),
            generation=table.generation,
            cursor=cursor,
            applied_index=call.services.applied_index,
        )
    )


@endpoints.declare(
    "GET",
    "/v1/executions/{execution_id}/messages",
    id="listMessages",
    summary="List an execution's unread messages, oldest first",
    permission=permissions.READ_OR_SUBMIT,
    parameters=(LIMIT, CURSOR),
    replies={200: Reply(messages.MessageList, "One page of messages.")},
    problems=(NOT_FOUND,),
)
async def list_messages(call: Call) -> HandlerResult:
    # A message that a replay has returned has a later time than those behind it, so do not sort.
    by_name = groupby((await _table(call)).messages, attrgetter("name"))
    unread = list(merge(*(list(of_name) for _, of_name in by_name), key=attrgetter("sent_ms")))
    found, cursor = _page(call, "messages", unread, message_bytes)
    return HandlerResult(
        messages.MessageList(
            messages=[message_view(one, call.request.response_format) for one in found],
            total=len(unread),
            cursor=cursor,
            applied_index=call.services.applied_index,
        )
    )


async def _table(call: Call) -> Table:
    await call.wait_until_fresh()
    execution = await require_execution(call, call.request.parameters["execution_id"])
    return execution.table or Table()


def _page(
    call: Call,
    kind: str,
    records: Sequence[T],
    size_of: Callable[[T], int],
    backwards: bool = False,
) -> tuple[list[T], str | None]:
    """Return the requested page, and the cursor of the next, which is a position."""
    (start,) = parse_cursor(call.query, kind, 1) or (len(records) if backwards else 0,)
    rest = records[:start][::-1] if backwards else records[start:]
    found = list(rest[: parse_limit(call.query)])
    found = found[: count_fitting(map(size_of, found))]
    end = len(rest) - len(found) if backwards else start + len(found)
    return found, encode_cursor(kind, (end,)) if len(found) < len(rest) else None
