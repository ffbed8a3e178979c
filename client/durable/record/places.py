"""What a receive records of its place in the task, since it has no arguments to hash.

It is stored as the receive's `call_hash`, so it costs no write, and its format must not change.
Earlier releases have stored 0, which claims nothing.
"""

from __future__ import annotations

import zlib
from typing import NamedTuple

from timeball.client.durable.record.calls import DurableCall
from timeball.client.messages import Checkpoint

# This cannot grow, because `previous` lies above these bits in the stored hashes.
_FLAG_BITS = 8
NAME_THE_SUBJECT = (
    'Put the subject in the message\'s name, as in f"approval {draft_id}". If any message of '
    "that name will do, make the call inside `with run.unchecked():`"
)


class Place(NamedTuple):
    """The state of a task when it first made a receive."""

    previous: int = 0
    """The `mark_of` the latest call whose outcome its branch had seen."""
    is_alone: bool = False
    """No other branch was running."""
    is_in_one_branch: bool = False
    """Its branch had made all earlier receives of its name."""
    follows_other_name: bool = False
    """Its branch had received under another name, as one does that takes items from a pool."""
    is_logged: bool = False
    """The enqueue log had all changes that the task had tried to make."""
    has_changes: bool = False
    """The task had tried to make some."""
    is_on_other_line: bool = False
    """The previous receive of its name was made on another line, so this is no mere loop."""
    shares_line: bool = False
    """The receive's line had used another name, as in a loop that names each item's message."""

    def packed(self) -> int:
        """Return the `call_hash`."""
        # The order of the fields is the order of the stored bits, so new flags go last.
        return self.previous << _FLAG_BITS | sum(flag << bit for bit, flag in enumerate(self[1:]))


def place_of(call: Checkpoint | DurableCall) -> Place:
    """Reverse `Place.packed`."""
    flags = (bool(call.call_hash >> bit & 1) for bit in range(len(Place._fields) - 1))
    return Place(call.call_hash >> _FLAG_BITS, *flags)


def mark_of(name: str) -> int:
    """Return a number above 0 that stands for the name of a call."""
    # `ascii` makes a lone surrogate encodable. `hash` would differ between processes.
    return 1 + zlib.crc32(ascii(name).encode())
