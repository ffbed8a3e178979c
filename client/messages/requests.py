"""Requests to durable tasks, and their replies."""

from typing import Annotated, Any, Literal

from msgspec import Meta

from timeball.client.messages.base import Answer, ExecutionStateName, Request
from timeball.client.messages.executions import ResultTypes
from timeball.client.messages.internal_records import CLOSE_MESSAGE as CLOSE_MESSAGE
from timeball.client.messages.internal_records import REPLY_MESSAGE as REPLY_MESSAGE

MAX_REPLY_ERROR_CHARS = 2_000

MessageId = Annotated[str, Meta(min_length=1, max_length=64)]
RequestStatusName = Literal["pending", "replied", "rejected", "unanswered", "expired"]


class ReplyError(Request, frozen=True):
    """The error with which a task rejects a request, or the last error of one that has died."""

    # Responses use this type too, so a node must cut a dead task's error to fit these bounds.
    error_type: Annotated[str, Meta(max_length=MAX_REPLY_ERROR_CHARS)] = ""
    message: Annotated[str, Meta(max_length=MAX_REPLY_ERROR_CHARS)] = ""


class RequestView(Answer, frozen=True, kw_only=True):
    """What has become of a request. `state` and `queue` are those of its execution.

    - `pending`: the task has not replied yet
    - `replied`: `result` is its reply
    - `rejected`: it has replied with `error`
    - `unanswered`: it has ended or restarted without a reply; a dead one has its last `error`
    - `expired`: the execution does not have this request or its reply, or no longer does
    """

    execution_id: str
    message_id: str
    status: RequestStatusName
    state: ExecutionStateName
    queue: str
    result: Any = None
    result_types: ResultTypes | None = None
    error: ReplyError | None = None
    duplicate: bool = False
    """In the response to a send: an earlier one had stored the request."""
    applied_index: int = 0
