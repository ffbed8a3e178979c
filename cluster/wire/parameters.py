"""Declarations of the query parameters that several lists, searches and bulk filters share."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal, get_args

import msgspec
from msgspec import Meta

from timeball.client import messages
from timeball.client.errors import InvalidRequest
from timeball.cluster.wire.query import DEFAULT_LIMIT, MAX_CURSOR

Location = Literal["path", "query", "header"]
Identifier = Annotated[str, Meta(min_length=1)]


class Parameter(msgspec.Struct, frozen=True):
    """A path, query or header parameter. `kind` is its msgspec type."""

    name: str
    kind: Any
    description: str
    location: Location = "query"
    default: Any = None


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


QUEUE = Parameter("queue", messages.QueueName, "Filter by queue name.")
JOB = Parameter("job", Identifier, "Filter by job id.")
TAG = Parameter("tag", messages.Tag, "Only jobs that have this tag.")
TASK = Parameter("task", messages.TaskName, "Only jobs of this task.")
LIMIT = Parameter("limit", messages.Limit, "Maximum number of items.", default=DEFAULT_LIMIT)
CURSOR = Parameter(
    "cursor",
    Annotated[str, Meta(min_length=1, max_length=MAX_CURSOR)],
    "The `cursor` of the previous page, to get the next one.",
)


TASK_OR_EMPTY: Final = text_filter(
    "task", 0, messages.MAX_TASK_NAME, "Filter by task name. Empty matches jobs without one."
)
ERROR_TYPE: Final = text_filter(
    "error_type",
    0,
    messages.MAX_ERROR_TYPE,
    "Filter by the exact error type of the last attempt. Empty matches those without one.",
)
