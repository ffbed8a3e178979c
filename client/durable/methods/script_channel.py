"""The channel between `timeball durable` in a script and the command runner that started it.

The script inherits one end of a socket pair, which gives it no credential and reaches only its own
lease. Each call passes a new connection over it, and exchanges lines of JSON on that:

    request ──▶ `Finished`
    `Checkpoint` ──▶ `RunCommand` ──▶ `Finished` (the command's) ──▶ `Finished`

A request that ends the script gets no reply.
"""

import os
import socket
import stat
from datetime import date

import msgspec

CHANNEL_VARIABLE = "TIMEBALL_CHANNEL"
KEY_VARIABLE = "TIMEBALL_CHECKPOINT_KEY"
EX_DATAERR = 65
"""The exit code after a timed-out receive or a failed child. By default it is not retried."""


# `tag` puts the class name on the wire, by which the runner decodes `AnyRequest`.
class Request(msgspec.Struct, frozen=True, tag=True):
    """The first line of a connection."""


class Checkpoint(Request, frozen=True):
    """Asks for a command's stored output, or for permission to run it."""

    name: str
    command: str
    """Identifies the command, so that a repeat after its failure can be recognised."""
    unchecked: bool = False


class Sleep(Request, frozen=True):
    """Waits for a time."""

    name: str
    delay_ms: int
    until: str | None = None
    """An ISO 8601 timestamp, instead of the delay."""


class Receive(Request, frozen=True):
    """Waits for a message, or for a request."""

    name: str
    timeout_ms: int | None
    is_request: bool = False


class Respond(Request, frozen=True):
    """Replies to the latest request of a name with JSON, or rejects it."""

    name: str
    value: str
    error: str | None


class CloseInbox(Request, frozen=True):
    """Closes the inbox unless a message is unread."""


class CallChild(Request, frozen=True, tag="Call"):
    """Waits for a child job."""

    name: str
    job: bytes
    """A `NewJob` as MessagePack."""
    unchecked: bool = False


class WaitFor(Request, frozen=True):
    """Waits for an existing job or, with `at`, for a time of the schedule with that name."""

    name: str
    job_id: str
    at: date | None = None


class Patched(Request, frozen=True):
    """Asks whether the run takes the code that a deploy has added."""

    name: str


class Snooze(Request, frozen=True):
    """Runs the script again later."""

    delay_ms: int


# The command sends this instead of only exiting, because a shell can ignore an exit code.
class Misuse(Request, frozen=True):
    """The call is invalid, so the script must not continue as if it had been made."""

    problem: str


class RunCommand(msgspec.Struct, frozen=True, tag=True):
    """The checkpoint is not stored yet."""

    key: str


class Finished(msgspec.Struct, frozen=True, tag=True):
    """An exit code, standard output and a line for standard error."""

    code: int = 0
    output: bytes = b""
    problem: str = ""


AnyRequest = (
    Checkpoint
    | Sleep
    | Receive
    | Respond
    | CloseInbox
    | CallChild
    | WaitFor
    | Patched
    | Snooze
    | Misuse
)


def encode_line(message: Request | RunCommand | Finished) -> bytes:
    """Encode a message for a connection."""
    return msgspec.json.encode(message) + b"\n"


def address_of(descriptor: int) -> str:
    """Return the value of `CHANNEL_VARIABLE` for the script's end of a channel."""
    # A process may inherit the variable without the descriptor. The inode reveals that.
    return f"{descriptor}:{os.fstat(descriptor).st_ino}"


def inherited_channel() -> socket.socket | None:
    """Return this process's channel; None if it has none, or if its number is another file now."""
    address = os.environ.get(CHANNEL_VARIABLE, "")
    try:
        descriptor = int(address.partition(":")[0])
        if address_of(descriptor) == address and stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            # The socket closes its descriptor, so it gets a copy and the inherited one stays valid.
            return socket.socket(fileno=os.dup(descriptor))
    except ValueError, OSError:
        return None
    return None
