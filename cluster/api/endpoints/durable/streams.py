"""The endpoint that reads a stream of an execution, as Server-Sent Events.

Every node serves it from its own state or archive, under the same positions. As in the event
stream, nothing is queued for a client: it gets the next part when it has received the previous one.

The Python client reads from the leader, because followers learn of a commit later.
"""

import asyncio
import base64
import re
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, nullcontext, suppress
from itertools import accumulate, takewhile
from typing import Annotated, Any, Final, Literal, NamedTuple

import msgspec
from msgspec import Meta

from timeball.client import messages
from timeball.client.errors import (
    InvalidRequest,
    NotAcceptable,
    NotCaughtUp,
    NotFound,
    Overloaded,
    TimeballError,
)
from timeball.cluster.api.auth import permissions
from timeball.cluster.api.auth.revocation import CHECK_INTERVAL_S
from timeball.cluster.api.calls.call import ApiCall
from timeball.cluster.api.calls.consistency import CONSISTENCY
from timeball.cluster.api.calls.spec import Endpoints, Reply, boolean, prefer
from timeball.cluster.api.encoding.payloads import render_result
from timeball.cluster.api.endpoints import events
from timeball.cluster.api.endpoints.executions import require_execution
from timeball.cluster.api.errors.problems import RETRY_MS
from timeball.cluster.api.views.durable import split_items
from timeball.cluster.archive.shared_reads import LARGE_BYTES
from timeball.cluster.http.messages import Response, StreamBroken
from timeball.cluster.http.messages import Stream as Body
from timeball.cluster.state.model.records import Execution
from timeball.cluster.state.model.streams import Stream, chunk_bytes
from timeball.cluster.state.model.transitions import TERMINAL
from timeball.cluster.state.schema.streams import Chunk
from timeball.cluster.wire.ids import decode_execution_id, execution_state
from timeball.cluster.wire.query import Parameter

endpoints = Endpoints("durable tasks")

MAX_READERS: Final = 1_024
_WINDOW_BYTES: Final = 8 * 1024 * 1024
"""Divided among the readers that are being sent items: the chunks that they hold meanwhile."""
_MAX_WINDOW_CHUNKS: Final = 1_000
_POSITION: Final = r"(?:([0-9]{1,16})-([0-9]{1,9})(?:-([0-9]{1,9}))?)?"
_Position = Annotated[str, Meta(pattern=rf"\A(?:{messages.STREAM_END}|{_POSITION})\Z")]
_END: Final = "end"
"""The id of the last frame."""
_NO_STREAM: Final = Stream()


class StreamPosition(NamedTuple):
    """A reader has seen all changes up to an id, at which the stream had this length."""

    last_id: int
    length: int
    skipped: int = 0
    """How many of those items lie before the place at which the reader has started."""

    @property
    def suffix(self) -> bytes:
        """What follows the id and the length in the ids of this reader's frames."""
        return b"-%d" % self.skipped if self.skipped else b""


@endpoints.get(
    "/v1/executions/{execution_id}/streams/{stream}",
    summary="Read a stream of an execution as Server-Sent Events",
    description="""
    Any node serves a stream, also from its archive. One that was not written yet is empty, and the
    field `streams` of an execution lists the others. There are three kinds of frame:

    - Without `event`, `data` is an item.
    - `event: discard` has data such as `{"keep": 2}`: drop all but the first two items.
    - `event: end` has data such as `{"state": "succeeded"}`: the execution has ended. It also has
      `"truncated": true` if items were dropped, and `other_streams` if the execution has written
      only those.

    Items and discards have an `id`, after which a reader can go on, on any node. A position that
    the stream never had gets 404. The last frame has the id `end`.

    With `after=now`, the first frame is a discard with `keep` 0, which gives the reader a position,
    and every `keep` counts from there. With `Prefer: applied-index`, frames have the field `index`
    whenever it changes. Pass it as `min_index`, and a later read on another node is no older.

    An idle stream sends a comment every 5 s. A node that has lost the majority cuts its readers
    off.
    """,
    permission=permissions.READ_OR_SUBMIT,
    kind="plain",
    parameters=(
        Parameter("after", _Position, "Start after the frame with this id; `now`: at the end."),
        Parameter(
            "Last-Event-ID",
            Annotated[str, Meta(pattern=rf"\A(?:{_END}|{_POSITION})\Z")],
            "The same as `after`, and takes precedence over it unless empty.",
            "header",
        ),
        boolean("follow", "`false`: close after the items that exist now.", default="true"),
        Parameter(
            "encoding",
            Literal["json", "msgpack"],
            "`msgpack`: each item is Base64 of the MessagePack that was stored.",
            default="json",
        ),
        prefer("`applied-index`: frames have the field `index`, a `min_index` for later reads."),
        *CONSISTENCY,
    ),
    replies={
        200: Reply(
            None,
            "One item per frame, and the events `discard` and `end`.",
            media_type=events.EVENT_STREAM,
        ),
        204: Reply(None, "`Last-Event-ID` is `end`. This stops an EventSource from reconnecting."),
    },
    problems=(NotFound, NotAcceptable, NotCaughtUp),
)
async def read_stream(call: ApiCall) -> Response:
    return await events.open_stream(call, _open)


async def _open(call: ApiCall, follow: bool) -> Body | None:
    if not re.fullmatch(messages.STREAM_NAME, call.request.parameters["stream"]):
        raise NotFound.at("stream", "a name has 1 to 100 letters, digits and characters of `_.:-`")
    last = call.request.headers.get(events.LAST_EVENT_ID, "")
    field = "after"
    text = call.query.get("after", "")
    if last not in ("", _END):
        field = events.LAST_EVENT_ID
        text = last
    position = None if text == messages.STREAM_END else _parse_position(field, text)
    is_packed = call.query.choice("encoding", ("json", "msgpack")) == "msgpack"
    reader = _Reader(call, position, base64.b64encode if is_packed else _as_json)
    await call.wait_until_fresh()
    # An EventSource reconnects whenever a stream closes. Only a 204 stops it.
    if last == _END:
        return None
    try:
        await reader.check_position(field)
    except NotFound:  # this node may be behind the one that the client has read from
        await call.services.confirm_current()
        await reader.check_position(field)
    if call.services.completion_waiters.readers >= MAX_READERS:
        detail = f"this node has reached its limit of {MAX_READERS:,} stream readers: use another"
        raise Overloaded(detail, retry_after_ms=RETRY_MS)
    call.request.long_poll = True  # even without `follow`, so that a stalled client can be dropped
    parts = reader.parts(follow)
    if messages.PREFER_INDEX in call.request.headers.get("prefer", ""):
        parts = _with_index(call, parts)
    return Body(parts, lambda: None)


async def _with_index(call: ApiCall, parts: AsyncGenerator[bytes]) -> AsyncGenerator[bytes]:
    """Give frames the log index of the state that they show, whenever that has changed."""
    sent = 0
    async with aclosing(parts):
        async for part in parts:
            if part.startswith(b"id: ") and (index := call.services.applied_index) != sent:
                part = b"index: %d\n%b" % (index, part)
                sent = index
            yield part


def _parse_position(field: str, text: str) -> StreamPosition:
    if (found := re.fullmatch(_POSITION, text)) is None:
        raise InvalidRequest.at(
            field, f"expected a position of the stream, got {messages.clip(text, 50)!r}"
        )
    return StreamPosition(*(int(number or 0) for number in found.groups()))


class _Reader:
    """One client's position in a stream."""

    def __init__(
        self, call: ApiCall, position: StreamPosition | None, encode: Callable[[Any], bytes]
    ) -> None:
        """Without a position, the reader starts at the end."""
        self._call = call
        self._starts_at_end = position is None
        self._position = position or StreamPosition(0, 0)
        self._encode = encode
        self._is_small = False

    async def _find(self) -> tuple[Execution, Stream]:
        parameters = self._call.request.parameters
        execution = await self._load(parameters["execution_id"])
        streams = None if execution.table is None else execution.table.streams
        by_name = {} if streams is None else streams.by_name
        return execution, by_name.get(parameters["stream"], _NO_STREAM)

    async def _load(self, execution_id: str) -> Execution:
        services = self._call.services
        identity = (0, 0)
        with suppress(ValueError):  # `require_execution` explains what is wrong
            identity = decode_execution_id(execution_id)
        is_quick = self._is_small or services.state.execution(*identity) is not None
        # An archived record is read whole, so only a few readers may load a large one at a time.
        async with nullcontext() if is_quick else services.archive.load_slot(*identity):
            execution = await require_execution(self._call, execution_id)
        self._is_small = execution.table is None or execution.table.size < LARGE_BYTES
        return execution

    async def check_position(self, field: str) -> None:
        """Raise NotFound unless this node has the execution, and the stream has come this far."""
        _, stream = await self._find()
        if self._starts_at_end:
            self._position = StreamPosition(stream.last_id, stream.length, stream.length)
        last_id, length, skipped = self._position
        if last_id > stream.last_id or length < max(stream.length_at(last_id), skipped):
            raise NotFound.at(field, "this stream has no such position: read it from the start")

    async def parts(self, follow: bool) -> AsyncGenerator[bytes]:
        """Yield the stream in parts of bounded size, each produced in bounded time."""
        services = self._call.services
        waiters = services.completion_waiters
        clock = asyncio.get_running_loop().time
        # With a key, the loop wakes more often, to notice a revocation.
        idle_s = events.KEEP_ALIVE_S if self._call.principal is None else CHECK_INTERVAL_S
        sent_s = -events.KEEP_ALIVE_S
        has_waited = False
        waiters.readers += 1
        try:
            if self._starts_at_end:  # so that the client has a position before the first item
                yield self._discard_frame()
            while True:
                # Between two parts the execution may move to the archive, or a snapshot may replace
                # it.
                execution, stream = await self._find_again()
                discard = self._discard(stream)
                chunks = self._window(stream, waiters.sending)
                if discard or chunks:
                    del execution, stream  # a slow client must not keep a whole archived record
                    waiters.sending += 1
                    try:
                        if discard:
                            yield discard
                        for chunk in chunks:
                            await services.time_slice.begin()
                            yield self._frames(chunk)
                    finally:
                        waiters.sending -= 1
                    sent_s = clock()
                elif execution.state in TERMINAL:
                    end = _end_frame(execution, stream)
                    del execution, stream
                    yield end
                    return
                elif not follow:
                    return
                elif waiters.closed or (has_waited and not services.ready()):
                    raise StreamBroken  # the client goes on with a node that is up to date
                elif clock() - sent_s >= events.KEEP_ALIVE_S:
                    sent_s = clock()
                    yield b":\n\n"
                else:
                    await waiters.wait_for_items(execution, idle_s)
                    has_waited = True
        finally:
            waiters.readers -= 1

    async def _find_again(self) -> tuple[Execution, Stream]:
        """Cut the client off if it may read no further. A reconnect then learns the reason."""
        try:
            if self._call.principal is not None:
                self._call.principal.revalidate()
            found = await self._find()
        except TimeballError as error:
            raise StreamBroken from error
        if self._call.services.state.is_unloaded:  # the archive may have an earlier end of it
            raise StreamBroken
        return found

    def _discard(self, stream: Stream) -> bytes:
        """Return the frame that takes back the client's items that are gone, if any are."""
        keep = stream.length_at(self._position.last_id)
        if keep >= self._position.length:
            return b""
        # The position must include the removal, so that a node that lacks it sees that it lags.
        last_id = stream.last_id
        if (place := stream.place_after(self._position.last_id)) < len(stream.chunks):
            last_id = stream.chunks[place].last_id - stream.chunks[place].count
        self._position = StreamPosition(last_id, keep, min(self._position.skipped, keep))
        return self._discard_frame()

    def _discard_frame(self) -> bytes:
        last_id, length, skipped = position = self._position
        data = msgspec.json.encode(messages.Discard(length - skipped))
        return b"id: %d-%d%b\nevent: discard\ndata: %b\n\n" % (
            last_id,
            length,
            position.suffix,
            data,
        )

    def _window(self, stream: Stream, readers: int) -> list[Chunk]:
        """Return the next chunks, at least one if there is any."""
        place = stream.place_after(self._position.last_id)
        limit = _WINDOW_BYTES // max(readers, 8)
        chunks = stream.chunks[place : place + _MAX_WINDOW_CHUNKS]
        sizes = takewhile(lambda size: size < limit, accumulate(map(chunk_bytes, chunks)))
        return chunks[: 1 + len(list(sizes))]

    def _frames(self, chunk: Chunk) -> bytes:
        values = split_items(chunk)
        suffix = self._position.suffix
        first = self._position.length + 1
        # A discard shortens the stream, but ids are never reused, so ids run ahead of lengths.
        offset = chunk.last_id - chunk.end
        self._position = StreamPosition(chunk.last_id, chunk.end, self._position.skipped)
        return b"".join(
            b"id: %d-%d%b\ndata: %b\n\n" % (offset + length, length, suffix, self._encode(value))
            for length, value in enumerate(values[first - chunk.end - 1 :], first)
        )


def _end_frame(execution: Execution, stream: Stream) -> bytes:
    streams = None if execution.table is None else execution.table.streams
    is_full = streams is not None and streams.is_full
    others = tuple(streams.by_name) if streams is not None and stream is _NO_STREAM else ()
    end = messages.StreamEnd(execution_state(execution), is_full, others)
    return b"id: %b\nevent: end\ndata: %b\n\n" % (_END.encode(), msgspec.json.encode(end))


def _as_json(packed: msgspec.Raw) -> bytes:
    value, _ = render_result(bytes(packed), "msgpack")  # without the types of a Python task
    return msgspec.json.encode(msgspec.msgpack.decode(value))
