"""What the log and snapshots store about erased records (decision 0054). None of it is a value."""

import struct
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

WHOLE: Final = 0
"""In place of a nominal time: a workflow, or the definition of a schedule that has ended."""
# Every node keeps these lists in memory, where packed numbers are far smaller than tuples.
RECORD: Final = struct.Struct("<qq")
"""The id of a job or a workflow, and a nominal time or `WHOLE`."""
CALL: Final = struct.Struct("<qqq")
"""The job and the nominal time of a parent, and the job of its erased child."""
MESSAGE: Final = struct.Struct("<qqq")
"""A `message_digest`, and the job and the nominal time of its recipient."""


# The state machine cannot read the archive, so the operation carries all that its rule needs.
class ErasedItem(NamedTuple):
    """A record to erase, and what the leader has read of it. It may be only in the archive."""

    job: int
    nominal_ms: int
    parent: tuple[int, int] | None = None
    workflow: int = 0
    """The workflow of which it is a step."""
    dead_in: str = ""
    """Its queue, if it is a dead letter."""
    messages: tuple[int, ...] = ()
    """The `message_digest` of each message that an application may send again."""


# Archives learn from these what to delete, also from a snapshot after their node was down.
class Erasure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What one log entry has erased. Each of the other fields is a packed list."""

    index: int
    records: bytes = b""
    calls: bytes = b""
    messages: bytes = b""


def message_digest(queue: str, key: str, message_id: str) -> int:
    """Identify a message to the job of an idempotency key, without the key or the id."""
    # The digest outlives the erased job, so that a repeated message starts no second run. The key
    # and the id may be personal data, and so are not kept.
    address = msgspec.msgpack.encode((queue, key, message_id))
    return int.from_bytes(blake2b(address, digest_size=8).digest(), signed=True)
