"""The errors for refused checkpoints and messages."""

from timeball.client.errors import (
    INBOX_FULL,
    Conflict,
    InvalidRequest,
    Overloaded,
    TimeballError,
    TooLarge,
)
from timeball.cluster.api.errors.rejections import BEYOND_LIMITS, refusal_error
from timeball.cluster.api.views.durable import KIND_NAMES
from timeball.cluster.state.machine import StateMachine
from timeball.cluster.state.schema import durable
from timeball.cluster.state.schema.durable import WriteStatus
from timeball.cluster.state.schema.results import ChangeStatus, Written
from timeball.cluster.state.schema.workflows import WorkflowResult


def write_error(state: StateMachine, written: Written, queue: str) -> TimeballError:
    """Return the error for a refused checkpoint or message. `queue` is where it needed room."""
    match written.status:
        case WriteStatus.OTHER_KIND:
            stored = written.checkpoint
            assert stored is not None
            what = KIND_NAMES[stored.kind] + (f" of {stored.message!r}" if stored.message else "")
            detail = f"checkpoint {stored.name!r} is already a {what}: use another name"
            return Conflict.at("name", detail)
        case WriteStatus.TABLE_FULL:
            return TooLarge.at(
                "value",
                f"an execution has at most {durable.MAX_CHECKPOINTS:,} checkpoints, of"
                f" {durable.max_table_bytes(state.level) >> 20} MiB in total: store references to"
                " large values, and restart a long loop",
            )
        case WriteStatus.MAILBOX_FULL:
            return Conflict(
                f"the execution has reached its limit of {durable.MAX_UNREAD_MESSAGES:,} unread"
                f" messages, or of {durable.MAX_MAILBOX_BYTES >> 20} MiB: send again when it has"
                " received some",
                reason=INBOX_FULL,
            )
        # The leader's lookup was outdated when the write was applied, so a retry can succeed.
        case WriteStatus.NO_ROOM if written.refusal is ChangeStatus.OUTDATED:
            return Overloaded("the awaited job has just moved to the archive: ask again")
        case WriteStatus.NO_ROOM:
            assert written.refusal is not None
            # No workflow is involved. The wrapper only reuses the wording for each lack of room.
            return refusal_error(state, WorkflowResult(written.refusal, subject=queue), [queue])
        case _:
            return InvalidRequest.at("body", BEYOND_LIMITS)
