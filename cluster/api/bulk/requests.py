"""Checks the request for a bulk action, and converts it to its stored form."""

from __future__ import annotations

from typing import Final, get_args

import msgspec

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.client.messages.warnings import epoch_seconds_hint
from timeball.cluster.api.archive.search import parse_filter
from timeball.cluster.api.archive.search_text import parse_search
from timeball.cluster.api.call import Call
from timeball.cluster.api.encoding.timestamps import parse_timestamp, render_timestamp
from timeball.cluster.state.schema import bulk, feature_levels

_WAITING: Final = ("unfinished", "scheduled", "retry", "suspended")
_STATES: Final = {
    bulk.CANCEL: get_args(messages.UnfinishedFilterState),
    bulk.EMPTY: ("unfinished",),
    bulk.RUN_NOW: _WAITING,
    bulk.MOVE: _WAITING,
    bulk.RETRY: ("dead",),
}
"""The states that each action's filter may name. The first is its default."""


def parse_request(
    call: Call, body: messages.BulkSelection, expected: int | None = None
) -> bulk.BulkRequest:
    """Raises InvalidRequest, and PermissionDenied or NotFound for a queue that it may not use."""
    kind, conditions = body.action, _conditions(body.filter)
    try:
        parameters, content = parse_search(conditions)  # `q` may name a queue or a state
        queue = parse_filter(call, parameters, "unfinished", content).queue
    except InvalidRequest as error:
        raise InvalidRequest.at(
            f"filter.{error.errors[0].field}", error.errors[0].detail
        ) from error
    if parameters.get("state", "any") != "any":
        conditions["state"] = parameters["state"]
    state = conditions.get("state", _STATES[kind][0])
    names_state = conditions.get("state", "unfinished") != "unfinished"
    if not (content or names_state or parameters.keys() - {"q", "state"}):
        raise InvalidRequest.at("filter", "it is empty: name a queue, a task or another condition")
    _check_filter(kind, state, conditions)
    if body.force and kind != bulk.CANCEL:
        raise InvalidRequest.at("force", "only the action `cancel` accepts it")
    is_forced = body.force and call.services.state.level >= feature_levels.CLEANUP
    call.require_access(queue)
    if (kind == bulk.MOVE) is (body.to_queue is None):
        raise InvalidRequest.at("to_queue", "the action `move` needs it, and no other accepts it")
    if body.to_queue is not None:
        if call.scope is not None:
            call.scope.require(body.to_queue, "to_")
        call.services.require_queue(body.to_queue, "to_")
        if body.to_queue == queue:
            raise InvalidRequest.at("to_queue", "it is the filter's queue: name another one")
    text = msgspec.json.encode(conditions).decode()
    if len(text) > bulk.MAX_FILTER_CHARS:
        raise InvalidRequest.at("filter", f"longer than {bulk.MAX_FILTER_CHARS} characters")
    return bulk.BulkRequest(
        bulk.FORCE_CANCEL if is_forced else kind,
        text,
        queue or "",
        body.to_queue or "",
        kind == bulk.CANCEL and (state == "unfinished" or state not in _WAITING),
        call.key_name,
        () if call.scope is None else tuple(call.scope.patterns),
        -1 if expected is None else expected,
    )


def _conditions(wanted: messages.BulkFilter) -> dict[str, str]:
    """Return the filter as the query parameters of a search."""
    conditions: dict[str, str] = {}
    for name, value in msgspec.structs.asdict(wanted).items():
        if value is not None and name.endswith(("_after", "_before")):
            time_ms = parse_timestamp(value, f"filter.{name}")
            if hint := epoch_seconds_hint(time_ms):  # as a lower bound it would match everything
                raise InvalidRequest.at(f"filter.{name}", hint)
            conditions[name] = render_timestamp(time_ms)
        elif value is not None:
            conditions[name] = value
    return conditions


def _check_filter(kind: str, state: str, conditions: dict[str, str]) -> None:
    for name in ("q", "text", "arg"):
        if not conditions.get(name, "absent").strip():  # ignoring it would widen the action
            raise InvalidRequest.at(f"filter.{name}", "empty: give a value, or leave it out")
    if kind == bulk.EMPTY and conditions.keys() != {"queue"}:
        raise InvalidRequest.at("filter", "`empty` takes only a queue: use `cancel` for a part")
    if state not in _STATES[kind]:
        hint = "; `run_now` ends the wait for a retry" if state == "retry" else ""
        allowed = ", ".join(_STATES[kind])
        raise InvalidRequest.at("filter.state", f"`{kind}` applies only to: {allowed}{hint}")
    for name in ("finished_after", "finished_before"):
        if name in conditions and kind != bulk.RETRY:
            detail = "these executions have not finished: filter by creation or due time"
            raise InvalidRequest.at(f"filter.{name}", detail)
