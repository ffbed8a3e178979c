"""The request that many waits of a client share."""

from typing import Annotated

from msgspec import Meta

from timeball.client.messages.base import MAX_BATCH, Answer, Request
from timeball.client.messages.executions import ExecutionView


class WaitTarget(Request, frozen=True):
    """The end of an execution or a workflow, or with `message_id` an execution's reply."""

    execution_id: str = ""
    message_id: str | None = None
    workflow_id: str = ""


class WaitCheck(Request, frozen=True):
    """Asks which of these waits are over."""

    waits: Annotated[list[WaitTarget], Meta(max_length=MAX_BATCH)]


class ReadyWait(Answer, frozen=True):
    """A wait that may be over, by its place in the request. Without `execution`, read it."""

    index: int
    execution: ExecutionView | None = None


class ReadyWaits(Answer, frozen=True):
    """The waits that may be over. All others go on."""

    ready: list[ReadyWait]
