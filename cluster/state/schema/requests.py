"""Requests, replies and closed inboxes, as the `message` of a checkpoint declares them.

A request is an ordinary message. These names give a checkpoint its part in the exchange:

| kind | `message` | the checkpoint |
|---|---|---|
| value | `$replied/ID`, `$rejected/ID` | has the value or the error for the message with this id |
| value | `$expired/ID` | stands for such a reply, whose value a restart has dropped |
| receive | `$reply/JOB/NOMINAL/ID` | is done when that request of that execution has its outcome |
| receive | `$close` | closes the inbox unless a message is unread, and holds whether it has |
"""

import enum
import re
from typing import Final, NamedTuple

# The check and the close are one write, so no message can arrive between them and be lost.
CLOSE: Final = "$close"
IS_CLOSED: Final = b"\xc3"
IS_OPEN: Final = b"\xc2"
"""The values of a `CLOSE`: true and false in MessagePack."""
AWAITS_PREFIX: Final = "$reply/"
PREDECESSOR: Final = "$predecessor"
"""The name of a new job's wait for the end of the one that had its key."""
KEPT_PREFIX: Final = "$kept-"
"""Starts the name of a reply that an earlier generation has made."""
# An asker may fetch its reply after the restart. The bounds keep an endless task's table small.
KEPT_REPLIES: Final = 1_000
KEPT_REPLY_BYTES: Final = 4 * 1024 * 1024
"""A restart keeps this many of the latest replies, and this much of their values."""

# The id is the sender's own text, so it may contain slashes and line breaks. The numbers have at
# most 16 digits, like those in an execution's id.
_awaited: Final = re.compile(r"\$reply/([0-9]{1,16})/([0-9]{1,16})/(.*)", re.DOTALL).fullmatch


class RequestStatus(enum.Enum):
    """The outcome of a request. The value of one that a checkpoint stores is its prefix."""

    PENDING = "pending"
    UNANSWERED = "unanswered"
    """Its execution has ended or restarted without a reply."""
    REPLIED = "$replied/"
    REJECTED = "$rejected/"
    EXPIRED = "$expired/"


_STORED: Final = {status.value: status for status in RequestStatus if status.value[0] == "$"}


class AwaitedReply(NamedTuple):
    """What a receive waits for: a reply or, without a `message_id`, the end of the execution."""

    job: int
    nominal_ms: int
    message_id: str = ""

    @property
    def message(self) -> str:
        """The `message` of such a receive."""
        return f"{AWAITS_PREFIX}{self.job}/{self.nominal_ms}/{self.message_id}"


def awaited_by(message: str) -> AwaitedReply | None:
    """Undo `AwaitedReply.message`; None for any other text."""
    found = _awaited(message)
    return None if found is None else AwaitedReply(int(found[1]), int(found[2]), found[3])


def reply_in(message: str) -> tuple[RequestStatus, str] | None:
    """Return the status and the request's id that the `message` of a reply declares."""
    prefix, slash, message_id = message.partition("/")
    status = _STORED.get(prefix + slash)
    return None if status is None or not message_id else (status, message_id)
