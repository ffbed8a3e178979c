"""Declarations of the path, query and header parameters that several endpoints share."""

from __future__ import annotations

import re
from typing import Annotated, Literal

from msgspec import Meta

from timeball.client import messages
from timeball.cluster.api.pagination import DEFAULT_LIMIT, MAX_CURSOR
from timeball.cluster.api.spec import Endpoint, Parameter

Index = Annotated[int, Meta(ge=0, le=messages.MAX_INDEX)]
Identifier = Annotated[str, Meta(min_length=1)]
_TAG = r'(W/)?"[!#-~]*"'
EntityTags = Annotated[str, Meta(pattern=rf"\A(\*|{_TAG}( ?, ?{_TAG})*)\Z")]
"""The value of `If-Match` (RFC 9110)."""

CONSISTENCY = (
    Parameter("min_index", Index, "Wait until the node has applied the log up to this index."),
    Parameter(
        "consistency",
        messages.Consistency,
        "`applied`: read the node's current state, which may lag. `strong`: include every write"
        " that was acknowledged before this request.",
        default="applied",
    ),
)
"""Accepted by every read."""
PATHS = {
    parameter.name: parameter
    for parameter in (
        Parameter("job_id", Identifier, "The job id, as returned when it was created.", "path"),
        Parameter("execution_id", Identifier, "The execution id, from a create or claim.", "path"),
        Parameter("workflow_id", Identifier, "The workflow id, from its creation.", "path"),
        Parameter("bulk_id", Identifier, "The bulk action's id, from its start.", "path"),
        Parameter("request_id", Identifier, "The `request_id` in the claim's response.", "path"),
        Parameter("queue", messages.QueueName, "The queue name.", "path"),
        Parameter("worker", messages.WorkerName, "The name that the worker claims under.", "path"),
        Parameter("name", messages.JobName, "The name of the resource.", "path"),
    )
}
"""The variable segments of all paths, by name."""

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
IDEMPOTENCY_KEY_HEADER = Parameter(
    "Idempotency-Key",
    messages.Key,
    "Alternative to the body's `idempotency_key`. Printable UTF-8, bare or in double quotes.",
    "header",
)
REQUEST_ID_HEADER = Parameter(
    "Timeball-Request-Id",
    messages.RequestId,
    "A unique id chosen by the client. A retry with the same id takes effect at most once."
    " Printable UTF-8.",
    "header",
)
PREFER_MINIMAL = Parameter(
    "Prefer",
    str,
    "`return=minimal`: omit the items that succeeded from the response.",
    "header",
)
PREFER_DEFERRING = Parameter(
    "Prefer",
    str,
    "`debounced=deferred`: list the debounced dead letters in `deferred` and leave them dead.",
    "header",
)
IF_MATCH_HEADER = Parameter(
    "If-Match",
    EntityTags,
    "Apply the change only if the current version has one of these entity tags; `*` matches any.",
    "header",
)
IF_NONE_MATCH_HEADER = Parameter(
    "If-None-Match", Literal["*"], "`*`: create only, and fail if the name is taken.", "header"
)


def all_parameters(endpoint: Endpoint) -> list[Parameter]:
    """Return an endpoint's declared parameters and those implied by its path and kind."""
    return [
        *(PATHS[name] for name in re.findall(r"{(\w+)}", endpoint.path)),
        *(CONSISTENCY if endpoint.kind == "read" else ()),
        *endpoint.parameters,
        *((REQUEST_ID_HEADER,) if endpoint.idempotent else ()),
    ]
