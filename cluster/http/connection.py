"""One client's connection: requests in, answers out, in order and within deadlines.

Requests are answered one at a time. What a client sends ahead waits unparsed, is taken up a
slice in each turn of the loop, and beyond one read its sending is held back. A single timer
serves all deadlines of the connection.
"""

# Compiled with mypyc.

from __future__ import annotations

import asyncio
import ipaddress
import logging
import socket
from collections.abc import Callable
from contextlib import aclosing
from http import HTTPStatus
from typing import Final, Literal, cast

from mypy_extensions import trait

from timeball.cluster.http.interface import (
    Application,
    HttpError,
    PendingResponse,
    bad_request,
)
from timeball.cluster.http.messages import Request, Response, Stream, StreamBroken
from timeball.cluster.http.parser import ParsedRequest, RequestParser
from timeball.cluster.http.writer import CONTINUE, LAST_CHUNK, render_chunk, render_head
from timeball.cluster.runtime.deadline import Deadline
from timeball.cluster.runtime.eager_task import EagerTask
from timeball.cluster.runtime.promise import Watcher

_log = logging.getLogger(__name__)

HEADER_DEADLINE_S = 10.0
BODY_DEADLINE_S = 30.0
WRITE_DEADLINE_S = 30.0
KEEP_ALIVE_S = 75.0
LINGER_S = 1.0
"""How long a client may go on after the last answer, so that it can read it."""
RESET_WINDOW_S = 1.0
"""A connection reset this soon after an answer takes the answer with it."""
RESET_DELAY_S = 0.1
"""How long a reset may be behind the client's FIN that crossed an answer: a round trip."""
SLICE_BYTES: Final = 16_384
"""Parsed in one go: bounds how many requests that were sent ahead are answered in one turn."""
COALESCE_BYTES: Final = 65_536
"""Up to this size a body is copied behind its head, into one packet if it fits."""

Stage = Literal["idle", "head", "body", "answer"]


@trait
class ConnectionOwner:
    """What a connection uses of its server."""

    application: Application
    draining: bool

    def new_parser(self) -> RequestParser:
        raise NotImplementedError

    def admit(self, connection: Connection) -> str:
        raise NotImplementedError

    def notify_progress(self) -> None:
        raise NotImplementedError

    def forget(self, connection: Connection) -> None:
        raise NotImplementedError

    def http_date(self) -> str:
        raise NotImplementedError


class Connection(Watcher):
    """Serves one client; belongs to an HttpServer. An `asyncio.Protocol` by its methods."""

    __slots__ = (
        "_current",
        "_deadline",
        "_dispatching",
        "_drained",
        "_ending",
        "_half_closed",
        "_keep_alive",
        "_long_poll",
        "_loop",
        "_lost",
        "_parser",
        "_reading_paused",
        "_responded_at",
        "_server",
        "_stage",
        "_transport",
        "_undelivered",
        "_unparsed",
        "peer",
    )

    def __init__(self, server: ConnectionOwner) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._parser = server.new_parser()
        self._transport: asyncio.Transport
        self.peer = ""
        """Whom it counts for; see `peer_key`."""
        self._current: PendingResponse | EagerTask | None = None
        """What makes the answer under way, or writes it if that takes time."""
        self._keep_alive = False
        self._dispatching = False
        self._unparsed = b""
        self._drained: asyncio.Future[None] | None = None
        self._undelivered: Callable[[], None] | None = None
        self._responded_at = 0.0
        self._reading_paused = False
        self._ending = False
        self._half_closed = False
        """The client sends no more. It may still read, or it may be gone."""
        self._long_poll = False
        """Whether the response that is being written is to a long-poll."""
        self._lost = False
        self._stage: Stage = "answer"
        self._deadline = Deadline(self._loop, HEADER_DEADLINE_S)

    @property
    def busy(self) -> bool:
        """Whether a request is being answered, or has begun to arrive with its whole head."""
        return self._current is not None or bool(self._unparsed) or self._parser.in_body

    # --- what the transport calls ----------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """A client has come."""
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is none by its class
        self.peer = peer_key(transport.get_extra_info("peername"))
        if reason := self._server.admit(self):
            self._parser.reject(HttpError(HTTPStatus.SERVICE_UNAVAILABLE, reason))
            self._start_responding()
        else:
            self._wait_for_input()

    def data_received(self, data: bytes) -> None:
        """Take what the client sends, or let it wait behind what is being answered."""
        if self._parser.closed or self._ending:
            return  # it was told so, or is about to be
        if self._current is not None or self._unparsed:
            self._buffer(self._unparsed + data)
        else:
            self._parse(data)

    def eof_received(self) -> bool:
        """The client has closed its sending side; whether to keep the connection open.

        Its complete requests are still answered (RFC 9112, section 9.6). But a half-close cannot
        be told from a disconnect, so a long-poll ends: no job is leased to a worker that is gone.
        """
        self._half_closed = True
        current = self._current
        if current is None and (self._ending or not self._unparsed):
            self._close_half_closed()
        elif isinstance(current, PendingResponse) and current.request.long_poll:
            current.cancel()
        elif isinstance(current, EagerTask) and self._long_poll:
            return False
        return True

    def pause_writing(self) -> None:
        """The client does not read as fast as it is answered."""
        self._drained = self._loop.create_future()

    def resume_writing(self) -> None:
        """The client has read most of it."""
        if self._drained is not None and not self._drained.done():
            self._drained.set_result(None)
        self._drained = None

    def connection_lost(self, exc: Exception | None) -> None:
        """The client has gone: what it asked for is cancelled."""
        half_written = self._drained is not None
        if self._undelivered is not None and (half_written or self._was_reset(exc)):
            self._undelivered()
        self._undelivered = None
        self._lost = self._ending = True
        self._deadline.end()
        self._unparsed = b""
        self._parser = self._server.new_parser()
        if self._current is not None:
            self._current.cancel()
        else:
            self._server.forget(self)

    # --- what the server calls ---------------------------------------------------------------

    def close_if_idle(self) -> None:
        """Close unless a request is under way, were it only its first byte."""
        if self._stage == "idle" and not self._ending:
            self._close()

    def close_now(self) -> None:
        """Close, whatever is under way."""
        self._close()
        if self._current is not None:
            self._current.cancel()

    def abort(self) -> None:
        """Close without writing what the client has not taken, which it will never see."""
        if self._undelivered is not None and self._transport.get_write_buffer_size():
            self._undelivered()
            self._undelivered = None
        self._transport.abort()

    # --- reading -----------------------------------------------------------------------------

    def _parse(self, data: bytes) -> None:
        """Parse until a request is whole, and answer it; what follows waits unread."""
        parser = self._parser
        for start in range(0, len(data), SLICE_BYTES):
            end = start + SLICE_BYTES
            parser.feed(data[start:end])
            if parser.parsed:
                if end < len(data):
                    self._buffer(data[end:])
                self._start_responding()
                return
        self._continue_reading()

    def _buffer(self, data: bytes) -> None:
        """Keep what was sent ahead; only much of it stops reading, which hides that clients go."""
        self._unparsed = b"" if self._parser.closed else data
        if (
            len(data) > SLICE_BYTES
            and not self._reading_paused
            and not self._transport.is_closing()
        ):
            self._reading_paused = True
            self._transport.pause_reading()

    def _wait_for_input(self) -> None:
        """There is nothing to answer: see what has to come next, and until when.

        A deadline counts from the beginning of its stage, whatever drips in meanwhile.
        """
        parser = self._parser
        if parser.awaits_continue:
            parser.awaits_continue = False
            self._transport.write(CONTINUE)
        stage: Stage = "body" if parser.in_body else "head" if parser.in_head else "idle"
        if stage == self._stage:
            return
        self._stage = stage
        if stage == "body":
            self._deadline.set(BODY_DEADLINE_S, self._time_out_body)
        elif stage == "head":
            self._deadline.set(HEADER_DEADLINE_S, self._close)
        else:
            self._deadline.set(KEEP_ALIVE_S, self._close)

    def _time_out_body(self) -> None:
        late = bad_request("body", f"did not arrive within {BODY_DEADLINE_S:.0f} s")
        self._parser.reject(late)
        self._start_responding()

    # --- answering ---------------------------------------------------------------------------

    def _start_responding(self) -> None:
        self._stage = "answer"
        self._deadline.lift()
        self._respond_next()

    def _respond_next(self) -> None:
        """No answer is under way any more: go on with what has arrived."""
        self._current = None
        if not self._dispatching:  # else it was given at once, and that loop goes on
            self._dispatch_parsed()

    def _dispatch_parsed(self) -> None:
        self._dispatching = True
        parsed = self._parser.parsed
        try:
            while self._current is None and parsed and not self._ending:
                self._dispatch(parsed.popleft())
        finally:
            self._dispatching = False
        if self._current is None:
            self._after_responses()

    def _dispatch(self, item: ParsedRequest) -> None:
        application = self._server.application
        self._undelivered = None  # that the client asks again proves that it has that
        self._keep_alive = item.keep_alive
        pending = application.prepare(item.request)
        self._current = pending
        pending.watch(self)
        if item.error is None:
            pending.begin()
            if self._half_closed and item.request.long_poll:
                pending.cancel()
        else:
            pending.set_result(application.reject(item.request, item.error))

    def settled(self) -> None:
        """The handling under way has ended: send its response."""
        pending = self._current
        assert isinstance(pending, PendingResponse), "nothing else is watched"
        response = pending.result()
        if response is None and self._half_closed and pending.request.long_poll:
            self._keep_alive = False
            response = self._server.application.reject(pending.request, _half_close_error())
        rest: EagerTask | None = None
        if response is None:
            self._abort_response(asyncio.CancelledError())
        else:
            try:
                rest = self._send(pending.request, response)
            except Exception as error:  # noqa: BLE001 — logged there
                self._abort_response(error)
        if rest is None:
            self._respond_next()
        else:
            self._current = rest
            rest.start()

    def _send(self, request: Request, response: Response) -> EagerTask | None:
        """Write a response; what is left to do if that takes time."""
        keep_alive = self._keep_alive and not self._server.draining
        self._long_poll = request.long_poll
        if response.stream is None:
            self._write(request, response, keep_alive=keep_alive)
        if response.stream is not None or self._drained is not None:
            return EagerTask(self._send_rest(request, response, keep_alive), self._respond_next)
        if not keep_alive:
            self._finish()
        return None

    async def _send_rest(self, request: Request, response: Response, keep_alive: bool) -> None:
        try:
            if response.stream is not None:
                keep_alive &= request.accepts_chunked
                await self._stream(request, response, response.stream, keep_alive)
            if self._drained is not None:
                self._deadline.set(WRITE_DEADLINE_S, self.abort)
                await self._drained
                self._deadline.lift()
                self._responded_at = self._loop.time()
            if not keep_alive:
                self._finish()
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 — told apart there
            self._abort_response(error)

    def _abort_response(self, error: BaseException) -> None:
        """An answer will never be whole, and nobody should wait for it."""
        self._ending = True
        if isinstance(error, StreamBroken):
            self._close()
        elif isinstance(error, Exception):  # the application raises none: a defect here
            _log.error("a connection failed inside the node", exc_info=error)
            self.abort()
        elif not self._transport.is_closing():  # cancelled, and not by us
            self.abort()

    def _write(self, request: Request, response: Response, *, keep_alive: bool) -> None:
        if self._transport.is_closing():
            if response.undelivered is not None:
                response.undelivered()
            return
        # Until it asks again, nothing says that the client has read it.
        self._undelivered = response.undelivered
        self._responded_at = self._loop.time()
        head = self._head(request, response, keep_alive)
        if request.method == "HEAD" or not response.body:
            self._transport.write(head)
        elif len(response.body) <= COALESCE_BYTES:
            self._transport.write(head + response.body)
        else:
            self._transport.writelines((head, response.body))

    def _head(self, request: Request, response: Response, keep_alive: bool) -> bytes:
        connection = "" if keep_alive else "close"
        if keep_alive and request.headers.get("connection", "").lower() == "keep-alive":
            connection = "keep-alive"  # HTTP/1.0 clients need to be told
        return render_head(
            response,
            date=self._server.http_date(),
            connection=connection,
            chunked=request.accepts_chunked,
        )

    async def _stream(
        self, request: Request, response: Response, stream: Stream, keep_alive: bool
    ) -> None:
        """Write a body as it comes into being, at the pace at which the client takes it."""
        if self._transport.is_closing():
            return
        self._transport.write(self._head(request, response, keep_alive))
        if request.method == "HEAD":
            return
        async with aclosing(stream.parts) as parts:
            async for part in parts:
                self._transport.write(render_chunk(part) if request.accepts_chunked else part)
                if self._drained is not None:
                    self._deadline.set(WRITE_DEADLINE_S, lambda: self._abort_stream(stream))
                    await self._drained
                    self._deadline.lift()
        if request.accepts_chunked:
            self._transport.write(LAST_CHUNK)

    def _abort_stream(self, stream: Stream) -> None:
        stream.stalled()
        self.abort()

    def _after_responses(self) -> None:
        """What had arrived is answered, or nobody is left to take it: see what is next."""
        self._server.notify_progress()
        if self._lost:
            self._server.forget(self)
        elif self._unparsed and not self._ending:
            self._loop.call_soon(self._parse_buffered)
        elif not self._transport.is_closing():
            self._continue_reading()

    def _parse_buffered(self) -> None:
        """In a turn of its own, so that no client who sends much ahead has one to itself."""
        unparsed, self._unparsed = self._unparsed, b""
        if unparsed and not self._ending:
            self._parse(unparsed)

    def _continue_reading(self) -> None:
        parser = self._parser
        if self._reading_paused:
            self._reading_paused = False
            self._transport.resume_reading()
        if not self._ending:
            if self._half_closed:
                self._close_half_closed()
            elif self._server.draining and not parser.in_head and not parser.in_body:
                self._close()
            else:
                self._wait_for_input()

    # --- the end -----------------------------------------------------------------------------

    def _finish(self) -> None:
        """End the connection after its last answer, giving the client time to close first.

        To close while the client still sends would reset the connection, and the answer
        with it; and only as long as the connection stands does a reset tell of a lost answer.
        """
        self._ending = True
        if self._transport.is_closing():
            return
        if self._half_closed:
            self._close_half_closed()
        else:
            self._transport.write_eof()
            self._deadline.set(LINGER_S, self._close)

    def _close_half_closed(self) -> None:
        """Close, but first wait to hear whether the client missed a response that matters.

        If it went before it could see the response, its kernel replies with a reset, which is
        still on its way. Only an open connection hears of it.
        """
        if self._undelivered is None:
            self._close()
        else:
            self._ending = True
            self._deadline.set(RESET_DELAY_S, self._close)

    def _close(self) -> None:
        self._ending = True
        self._transport.close()
        self._deadline.set(WRITE_DEADLINE_S, self.abort)

    def _was_reset(self, exc: Exception | None) -> bool:
        """Whether the client had closed its end before it could read what was just written.

        Its kernel then resets the connection; a client that reads and closes never does.
        Where the client's FIN was seen first, only the socket's error tells of the reset.
        """
        if self._loop.time() - self._responded_at > RESET_WINDOW_S:
            return False
        if isinstance(exc, ConnectionError):
            return True
        raw = self._transport.get_extra_info("socket")
        return raw is not None and raw.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) != 0


def _half_close_error() -> HttpError:
    return bad_request(
        "request",
        "the client closed its sending side, which cancels a claim or another request that waits;"
        " keep the connection open until the response has arrived",
    )


def peer_key(name: object) -> str:
    """The peer of a socket's peer name: its address; a network of 64 bits is one peer, since
    hosts have such a one to themselves under IPv6."""
    host = name[0] if isinstance(name, tuple) and name else ""
    if ":" not in host:
        return str(host)
    address = ipaddress.IPv6Address(host.partition("%")[0])
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(ipaddress.IPv6Network((address, 64), strict=False))
