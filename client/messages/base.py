"""Base classes, limits and field types shared by all messages."""

from datetime import datetime, timedelta
from typing import Annotated, Literal, get_args

import msgspec
from msgspec import Meta

MAX_PAYLOAD_BYTES = 1024 * 1024
"""Maximum size of a payload, a result, a checkpoint or a message, encoded as MessagePack."""
SMALL_VALUE_BYTES = 64 * 1024
"""A value of up to this size always stays in the cluster, and needs no special handling."""
MAX_PROGRESS_BYTES = 1_024
"""Maximum size of an attempt's progress, encoded as MessagePack."""
MAX_BATCH = 1_000
"""Maximum number of items in a batch request, and of executions in a claim."""
MAX_BODY_BYTES = 4 * 1024 * 1024
"""Maximum size of a request body."""
MAX_ERROR_TYPE = 200
MAX_ERROR_MESSAGE = 2_000
MAX_BACKTRACE = 8_192
"""Longer error texts are truncated with a marker, not rejected.

A backtrace loses its beginning; an error type or message loses its end.
"""
MAX_ATTEMPT_OUTPUT = 8_192
"""Maximum size of an attempt's output in UTF-8. Longer output loses its beginning."""
MAX_DELAY_MS = 100 * 366 * 86_400_000
MAX_INSTANT_MS = 253_402_300_799_999
"""The end of the year 9999: the latest time that `at` and `after` can name."""
# Many JSON parsers read numbers as doubles, which hold integers exactly only up to this.
MAX_INDEX = 2**53 - 1
"""The highest log index that a read can request."""

QUEUE_NAME = r"\A[A-Za-z0-9][A-Za-z0-9_.-]{0,63}\Z"
NAME_RULE = "a name of 1 to 64 letters, digits, '_', '.' or '-' that starts with a letter or digit"
"""`QUEUE_NAME` in words."""
Severity = Literal["critical", "warning", "info"]
QueueName = Annotated[str, Meta(pattern=QUEUE_NAME)]
# msgspec does not enforce `extra_json_schema`, which only appears in the OpenAPI document.
NamedQueue = Annotated[str, Meta(max_length=64, extra_json_schema={"pattern": QUEUE_NAME})]
"""A `QueueName` whose pattern a node checks once per distinct name, not once per job."""
Key = Annotated[str, Meta(min_length=1, max_length=255)]
"""An idempotency key: any text, compared exactly."""
KeyScope = Literal["cluster", "queue"]
"""Where an idempotency key is unique: in the whole cluster, or in the job's queue."""
KeyUntil = Literal["window_ends", "job_ends"]
"""How long an idempotency key stays reserved."""
OnDuplicate = Literal["return", "reject"]
"""Whether a create with a known idempotency key returns the existing job or is rejected."""
RequestId = Annotated[str, Meta(min_length=1, max_length=64)]
DERIVED_ID_SUFFIX = ":derived"
"""Ends a request id that is derived from its request. The node then does not compare the bodies,
which may differ in a trace header or a time."""
WorkerName = Annotated[str, Meta(min_length=1, max_length=128)]
Token = Annotated[int, Meta(ge=1, le=2**53 - 1)]
Limit = Annotated[int, Meta(ge=1, le=MAX_BATCH)]
JobName = Annotated[str, Meta(pattern=QUEUE_NAME)]
TimeZone = Annotated[str, Meta(min_length=1, max_length=64)]
CronText = Annotated[str, Meta(min_length=1, max_length=256)]
Instant = (
    Annotated[str, Meta(extra_json_schema={"maxLength": 64, "examples": ["2030-01-01T09:00:00Z"]})]
    | Annotated[int, Meta(extra_json_schema={"minimum": 0, "maximum": MAX_INSTANT_MS})]
)
"""A timestamp: ISO 8601 with an offset, or epoch milliseconds. The node validates it."""
Time = str | int | datetime
"""A timestamp argument of the client: an `Instant`, or an aware datetime."""
Duration = int | timedelta
"""A duration argument of the client: milliseconds, or a timedelta."""
IntervalMs = Annotated[int, Meta(ge=100, le=MAX_DELAY_MS)]
CatchUp = Literal["none", "one", "all"]
"""How many runs make up for missed occurrences: none, one in total, or one for each."""
Overlap = Literal["allow", "skip", "buffer_one", "cancel_running", "buffer_all"]
"""What happens to an occurrence that becomes due while the previous one is still active."""
MissedInPause = Literal["skip", "catch_up"]
BackoffName = Literal["exponential", "linear", "fixed", "list"]
"""How the delay grows from one retry to the next."""
DeadReason = Literal[
    "attempts_exhausted",
    "attempts_exhausted:failed",
    "attempts_exhausted:lease_expired",
    "attempts_exhausted:timed_out",
    "non_retryable",
    "non_retryable_error",
]
"""Why an execution is dead. As a filter, the first value matches the three that extend it."""
Consistency = Literal["applied", "strong"]
"""The minimum freshness of a read; see "Reads" in the protocol reference."""


WriteOutcome = Literal["", "not_applied", "unknown"]
JobStateName = Literal["active", "completed", "cancelled"]
ActiveStateName = Literal["scheduled", "retry", "leased", "running"]
EndedStateName = Literal["succeeded", "dead", "cancelled", "skipped"]
ExecutionStateName = Literal[ActiveStateName, EndedStateName]

ENDED: frozenset[str] = frozenset(get_args(EndedStateName))
"""The final states. Only a replay moves an execution out of one."""
DeclaringVersions = Annotated[tuple[str, ...], Meta(max_length=100)]
"""`APP@VERSION` for each app with a version, in the program that sends declarations."""


# An older node rejects a field that it does not know, even with its default value. So a new field
# needs `omit_defaults` or the default `UNSET`, with which it is sent only when it is used.
class Request(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """Base class of all request bodies.

    Messages contain no reference cycles, so they opt out of garbage collector tracking, which would
    otherwise traverse thousands of them at a time.
    """


# A client may talk to an older node, so a new field needs a default. An older client cannot decode
# a new value of a `Literal`, so a new case needs a field of its own.
class Answer(msgspec.Struct, frozen=True, gc=False):
    """Base class of all response bodies."""


class FieldError(Answer, frozen=True):
    """One invalid field of a request, and what is expected there."""

    field: str
    detail: str


class Problem(Answer, frozen=True, omit_defaults=True, kw_only=True):
    """An error response (RFC 9457).

    `type` is stable and listed in the protocol reference. `outcome` says whether a failed write may
    have been applied ("unknown") or certainly was not ("not_applied"). `job_id` is the conflicting
    job, if there is one.
    """

    type: str
    title: str
    status: int
    detail: str = ""
    errors: list[FieldError] = []
    outcome: WriteOutcome = ""
    retry_after_ms: int = 0
    leader: str = ""
    job_id: str = ""
    oldest_index: int | None = None
    """Events after this log index are still retained."""
    replaced_by: str = ""
    """The id of the execution that runs in place of one that was withdrawn."""
    reason: str = ""
    """Tells apart some errors of one `type`, such as "inbox_full"."""
    queue: str = ""
    """The queue that has no room, if it is one."""
    # From these three, a caller decides whether to keep waiting for room (`tasks/full_queues.py`).
    ended_jobs: int = 0
    """For a job of a batch that found no room: a count that changes whenever a one-time job of the
    full queue ends. While it does, waiting can help."""
    running_tasks: tuple[str, ...] = ()
    """For such a job: up to 20 tasks of the queue's running one-time jobs; "" for no task."""
    is_at_rate: bool = False
    """For such a job: whether a rate limit holds due jobs of the queue back."""


def clip(text: str, max_length: int) -> str:
    """Cut a text to at most `max_length` characters, and mark the cut."""
    return text if len(text) <= max_length else text[: max_length - 1] + "…"


def first_line(text: str) -> str:
    """Return the first line of a text, and mark that more follows."""
    line, _, rest = text.partition("\n")
    return f"{line} …" if rest.strip() else line
