"""The streams of an execution, as the log and snapshots store them.

An item's *source* is the name of the checkpoint whose function wrote it. The task itself writes
under "$" and the name of its latest durable call. The source of a child's items in its parent is
the name of its call. All structs are positional.
"""

from typing import Final

import msgspec

# Streams are in every node's memory, as a part of their execution's table.
MAX_STREAMS: Final = 100
MAX_ITEMS: Final = 100_000
MAX_BYTES: Final = 8 * 1024 * 1024
"""These three limit the streams of one execution together."""
SNOOZED: Final = "$streams"
"""In the `drop` of a suspension: the next run writes the items since the last checkpoint again."""

Shared = tuple[tuple[str, str], ...]
"""The streams that a child shares: the name of each in the child, and in its parent."""


class Items(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Consecutive items of one stream and source. `data` is their MessagePack, concatenated."""

    stream: str
    source: str
    count: int
    # The state never decodes the items, so it needs their `count` beside them.
    data: bytes


class Append(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Remove the items of the sources in `discard`, and then add `items`.

    A lease numbers its appends from 1, so that a repeat is recognised.
    """

    sequence: int
    items: tuple[Items, ...] = ()
    # A step that runs again discards its earlier items, so that readers do not get them twice.
    discard: tuple[str, ...] = ()
    may_wait: bool = False
    """Without memory, its worker repeats it, so its items are not dropped (level 24)."""


class Chunk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Stored items with consecutive ids. `end` is the length of the stream up to the last one."""

    source: str
    count: int
    data: bytes
    # Ids are never reused, so after a cut they no longer equal positions. Readers need both.
    last_id: int
    end: int


class StreamRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored fields of a `model.streams.Stream`, which explains them."""

    chunks: list[Chunk]
    kept: int
    last_id: int


class StreamsRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored fields of a `model.streams.Streams`."""

    by_name: dict[str, StreamRecord]
    last_append: tuple[int, int]
    is_full: bool
    stays_full: bool
    shared: Shared = ()  # feature level 13
