"""Messages of streams: the items that a task writes while it runs."""

from typing import Annotated, Any

from msgspec import Meta, field

from timeball.client.messages.base import MAX_BATCH, Answer, ExecutionStateName, Request
from timeball.client.messages.internal_records import STREAMS_CHECKPOINT as STREAMS_CHECKPOINT

MAX_STREAM_ITEMS = 100_000
MAX_STREAM_BYTES = 8 * 1024 * 1024
"""These two limit the streams of one execution together."""
STREAM_END = "now"
"""As the position of a reader: start after the items that exist."""
STREAM_NAME = r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,99}"

StreamName = Annotated[str, Meta(pattern=rf"\A{STREAM_NAME}\Z")]
_Source = Annotated[str, Meta(min_length=1, max_length=256)]


class StreamItem(Request, frozen=True):
    """One item. `source` is the name of the checkpoint whose function has written it.

    The task itself writes under "$" and the name of its latest durable call, if it has made one.
    """

    stream: StreamName
    value: Any = None
    # A replay treats sources differently. It discards a checkpoint's items if that function runs
    # again, and skips the task's own repeats.
    source: _Source = "$"


class StreamAppend(Request, frozen=True, omit_defaults=True):
    """Removes the items of the sources in `discard`, and then adds `items`.

    A lease numbers its appends from 1 in `sequence`, which makes each safe to repeat.
    """

    sequence: Annotated[int, Meta(ge=1, le=2**53 - 1)]
    items: Annotated[list[StreamItem], Meta(max_length=MAX_BATCH)] = field(default_factory=list)
    discard: Annotated[list[_Source], Meta(max_length=100)] = field(default_factory=list)


class Discard(Answer, frozen=True):
    """Tells a reader to keep only the first `keep` items of the stream, and drop the later ones.

    The attempt, checkpoint or child that wrote them has failed. In a task that restarts or snoozes,
    the items of its earlier runs also make way for new ones when the streams are full. For a reader
    that has started at the end of the stream, `keep` counts from there.
    """

    keep: int


class StreamEnd(Answer, frozen=True, omit_defaults=True):
    """The execution has ended in this state, and the reader has all items that were stored."""

    state: ExecutionStateName
    truncated: bool = False
    """The execution's streams had reached a limit, so its last items were dropped."""
    other_streams: tuple[str, ...] = ()
    """If the execution has never written this stream: those that it has."""


class StreamEntry(Answer, frozen=True):
    """An item, or a `Discard` in its place. `value` is as it was sent; see `split_result`."""

    position: str
    """Where to go on reading after this entry."""
    value: Any = None
    discard: Discard | None = None
