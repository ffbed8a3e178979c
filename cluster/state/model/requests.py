"""What has become of a request, and which replies outlast a restart.

A restart keeps the latest replies as checkpoints that are not delivered. "Unanswered" is not
stored: it follows from the end or the restart.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.durable import Checkpoint
from timeball.cluster.state.schema.requests import (
    KEPT_PREFIX,
    KEPT_REPLIES,
    KEPT_REPLY_BYTES,
    RequestStatus,
    reply_in,
)


def status_of(execution: Execution, message_id: str) -> RequestStatus:
    """Return the outcome of a request. One that the execution has forgotten has expired."""
    table = execution.table
    # A restart keeps only the latest ids, so an unknown one may have been answered long ago.
    if table is None or not table.has_message(message_id):
        return RequestStatus.EXPIRED
    reply = table.reply_to(message_id)
    found = None if reply is None else reply_in(reply.message)
    if found:
        return found[0]
    # The next generation does not receive that message again, so no reply will come.
    is_over = execution.state in TERMINAL or table.is_past(message_id)
    return RequestStatus.UNANSWERED if is_over else RequestStatus.PENDING


def kept_replies(replies: Sequence[tuple[str, Checkpoint]]) -> list[Checkpoint]:
    """Return what a restart keeps of these replies, which have their request's id, oldest first."""
    kept = []
    free_bytes = KEPT_REPLY_BYTES
    # The newest replies get the room first. One that does not fit stays as a marker, so that its
    # asker gets "expired" and not "unanswered".
    for message_id, reply in reversed(replies[-KEPT_REPLIES:]):
        if len(reply.value) > free_bytes:
            reply = replace(reply, value=b"", message=RequestStatus.EXPIRED.value + message_id)
        free_bytes -= len(reply.value)
        # The next generation uses the same checkpoint names again. Under its old name, the reply
        # would be taken for a step of that generation.
        kept.append(replace(reply, name=KEPT_PREFIX + message_id, call_hash=0))
    return kept[::-1]
