"""The row: what the archive stores of one finished execution. Part of archive schema 1."""

from collections.abc import Iterable, Sequence
from compression import zstd
from dataclasses import dataclass
from typing import ClassVar, Final

import msgspec

_COMPRESSION: Final[dict[int, int]] = {
    zstd.CompressionParameter.compression_level: 1,
    zstd.CompressionParameter.checksum_flag: True,
}

PLACE_BITS: Final = 22
"""A position is a log index, followed by this many bits that count the rows of that entry."""

SUCCEEDED = 3
DEAD = 4
CANCELLED = 5
SKIPPED = 6
FINISHED = (SUCCEEDED, DEAD, CANCELLED, SKIPPED)
"""The values of `ExecutionState`."""
WORKFLOW: Final = 8
"""An ended workflow. `job` is its id, `task` its name, `reason` its state, and `nominal_ms` the job
that started it (0: none). `queue` is set if it has only one; each has a label `USES`."""
STEPS: Final = 9
"""Some steps of a workflow. They follow its row, with the same `job`, `queue` and `reason`."""
JOB: Final = 10
"""A recurring job that has ended. Its nominal time is `JOB_NOMINAL_MS`."""
REPLAYED: Final = 11
PURGED: Final = 12
"""This and `REPLAYED` remove the earlier row of the same execution."""
REWOUND: Final = 13
"""Log time was set back to `finished_ms`."""
ERASED: Final = 14
"""Removes the earlier rows of a one-shot job or a workflow, or of one run of a schedule."""
REDACTED: Final = 15
"""Removes from the earlier row of an execution what it has of a child. `task` is the child's id."""
CHANGES: Final = frozenset({REPLAYED, PURGED, REWOUND, ERASED, REDACTED})
"""The rows that change other rows, instead of being stored in blocks."""
# This time is later than any run, so the job's own row is its latest, and lists of runs end before
# it.
JOB_NOMINAL_MS: Final = 2**62

TAG = "tag:"
KEY = "key:"
WORKER = "worker:"
LABEL = "label:"
USES = "uses:"
"""The prefixes of labels."""
RETRIED: Final = "retried"
"""The label of an execution with several attempts. It spares the index a look at the others."""


class Row(msgspec.Struct, array_like=True, gc=False):
    """The searchable fields of a record, and the record itself. Add fields only at the end."""

    position: int
    state: int
    job: int
    nominal_ms: int
    finished_ms: int
    queue: str = ""
    task: str = ""
    recurring: bool = False
    worker: str = ""
    """Of the last attempt, like the next four. Earlier workers are among the labels."""
    error_type: str = ""
    message: str = ""
    lag_ms: int = -1
    """-1 if it never ran, like `duration_ms`."""
    duration_ms: int = -1
    failed_attempts: int = 0
    reason: str = ""
    labels: tuple[str, ...] = ()
    body: msgspec.Raw = msgspec.Raw(b"\xc0")
    """The job and the execution in the snapshot format."""
    step: tuple[int, str] | None = None
    """The id of the workflow that the execution belongs to, and the name of its step."""


class Group(msgspec.Struct, array_like=True, gc=False):
    """The rows of a pack that are indexed and counted alike."""

    row: Row
    """A row with the same names and labels, without its body."""
    lags_ms: list[int]
    durations_ms: list[int]


@dataclass(slots=True)
class Pack:
    """Consecutive successes in one queue. Those of one-shot jobs are stored without being decoded.

    It exists only between a node and its archive's process. It is no struct, because msgspec
    cannot tell two untagged structs apart.
    """

    state: ClassVar[int] = SUCCEEDED
    position: int
    """Of the first row."""
    count: int
    finished_ms: int
    queue: str
    body: bytes
    """The encoded rows, one after the other."""
    jobs: bytes
    """Their job ids, as little-endian 64-bit integers."""
    groups: list[Group]


Item = Row | Pack
"""What a node sends to be stored."""


def separate(items: Sequence[Item]) -> tuple[list[Row], list[Pack]]:
    """Return the single rows, and the packs."""
    return [one for one in items if type(one) is Row], [one for one in items if type(one) is Pack]


def count_rows(items: Iterable[Item]) -> list[int]:
    """Return the number of rows in each item."""
    return [one.count if type(one) is Pack else 1 for one in items]


def last_position(item: Item) -> int:
    """Return the position of an item's last row."""
    return item.position + item.count - 1 if isinstance(item, Pack) else item.position


def workflow_label(workflow_id: int) -> str:
    """Return the `Filter.label` that finds the executions of a workflow's steps."""
    return f"workflow:{workflow_id}"


def end_of(index: int) -> int:
    """Return the highest position of a log entry."""
    return ((index + 1) << PLACE_BITS) - 1


encode = msgspec.msgpack.Encoder().encode
decode_rows = msgspec.msgpack.Decoder(list[Row]).decode
decode_items = msgspec.msgpack.Decoder(list[Item]).decode


def encode_rows(items: Sequence[Item]) -> bytes:
    """Encode the rows of items as one list, for `decode_rows`."""
    head = b"\xdd" + sum(count_rows(items)).to_bytes(4)  # of a MessagePack array
    return b"".join([head, *[one.body if type(one) is Pack else encode(one) for one in items]])


def compress(data: bytes) -> bytes:
    """Compress encoded rows. The checksum is what finds damage in the archive."""
    return zstd.compress(data, options=_COMPRESSION)


def exported_rows(data: bytes) -> list[Row]:
    """Return the rows of an exported `Piece`."""
    return decode_rows(zstd.decompress(data)) if data else []


def unpack(items: Sequence[Item]) -> list[Row]:
    """Return the rows of items."""
    rows, packs = separate(items)
    return decode_rows(encode_rows(items)) if packs else rows


def as_body(fields: object) -> msgspec.Raw:
    """Encode the body of a row."""
    return msgspec.Raw(encode(fields))


def unpack_recurring(items: Iterable[Item]) -> list[Item]:
    """Replace the packs that have runs of schedules by their rows, which are indexed one by one."""
    found: list[Item] = []
    for item in items:
        recurs = type(item) is Pack and any(group.row.recurring for group in item.groups)
        found += unpack([item]) if recurs else [item]
    return found
