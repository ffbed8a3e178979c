"""The query parameters that searches, statistics and the lists of dead letters share."""

from __future__ import annotations

from typing import Annotated, Any, Final, get_args

from msgspec import Meta

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.api.call import Call
from timeball.cluster.api.encoding.timestamps import parse_timestamp
from timeball.cluster.api.parameters import JOB, QUEUE
from timeball.cluster.api.query import (
    parse_choice,
    parse_job_filter,
    parse_queue_filter,
    parse_timestamp_parameter,
)
from timeball.cluster.api.spec import Parameter
from timeball.cluster.state.queries import DeadFilter


def text_filter(name: str, shortest: int, longest: int, description: str) -> Parameter:
    """Declare a parameter that is compared exactly, for `parse_text`."""
    kind = Annotated[str, Meta(min_length=shortest, max_length=longest)]
    return Parameter(name, kind, description)


def parse_text(query: dict[str, str], parameter: Parameter) -> str | None:
    """Parse a parameter that `text_filter` declared."""
    text, limits = query.get(parameter.name), get_args(parameter.kind)[1]
    if text is not None and len(text) > limits.max_length:
        raise InvalidRequest.at(parameter.name, f"longer than {limits.max_length} characters")
    if text == "" and limits.min_length:
        raise InvalidRequest.at(parameter.name, "empty: give a value, or leave the filter out")
    return text


TASK: Final = text_filter(
    "task", 0, messages.MAX_TASK_NAME, "Filter by task name. Empty matches jobs without one."
)
ERROR_TYPE: Final = text_filter(
    "error_type",
    0,
    messages.MAX_ERROR_TYPE,
    "Filter by the exact error type of the last attempt. Empty matches those without one.",
)
DEAD_FILTERS: Final = (
    QUEUE,
    TASK,
    JOB,
    ERROR_TYPE,
    Parameter("reason", messages.DeadReason, "Filter by the reason why the execution died."),
    Parameter("died_after", messages.Instant, "Only executions that died at or after this time."),
    Parameter("died_before", messages.Instant, "Only executions that died before this time."),
)


def parse_dead_filter(call: Call) -> DeadFilter:
    """Parse `DEAD_FILTERS`."""
    query = call.query
    return DeadFilter(
        queue=parse_queue_filter(query),
        task=parse_text(query, TASK),
        job=parse_job_filter(query),
        error_type=parse_text(query, ERROR_TYPE),
        reason=parse_choice(query, "reason", get_args(messages.DeadReason)),
        visible=call.visible,
        **parse_death_range(
            parse_timestamp_parameter(query, "died_after"),
            parse_timestamp_parameter(query, "died_before"),
        ),
    )


def parse_death_range(after: str | int | None, before: str | int | None) -> dict[str, Any]:
    """Return the given bounds as arguments of `DeadFilter`."""
    bounds = {}
    if after is not None:
        bounds["died_after_ms"] = parse_timestamp(after, "died_after")
    if before is not None:
        bounds["died_before_ms"] = parse_timestamp(before, "died_before")
    return bounds
